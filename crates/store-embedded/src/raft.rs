//! The type configuration for openraft: commands, their results, and members.

pub(crate) mod format;
pub(crate) mod messages;

use std::fmt;

use serde::{Deserialize, Serialize};
use tenure_store::state::{Command, Reply};

openraft::declare_raft_types!(
    /// The openraft type configuration of the embedded store.
    pub(crate) Types:
        D = Proposal,
        R = Outcome,
        NodeId = u64,
        Node = Member,
);

// `Entry`, `Vote` and `Leadership` avoid openraft's aliases, which the compiler cannot resolve in an `impl From`.
pub(crate) type Entry = openraft::Entry<Leadership, openraft::alias::EntryPayloadOf<Types>>;
pub(crate) type LogId = openraft::alias::LogIdOf<Types>;
pub(crate) type Vote = openraft::impls::Vote<Leadership>;
pub(crate) type Membership = openraft::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<Types>;
/// Identifies one period in which one server is the leader, by its term and the server's ID. A server that is
/// re-elected gets a different value.
pub(crate) type Leadership = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
pub(crate) type Metrics = openraft::RaftMetrics<Types>;

/// A server of the cluster, as recorded in the log. The order of the fields is part of the released format.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Member {
    /// The server's human-readable name.
    pub(crate) name: String,
    /// The address at which other servers and store clients reach the server, as `host:port`.
    pub(crate) addr: String,
}

/// The payload of one log entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Proposal {
    pub(crate) command: Command,
    /// If set, the log entry takes effect only if it was written by the given leader in the given term. This is set for
    /// entries that expire a lease, because only the leader that tracked the lease knows that its deadline has passed.
    pub(crate) measured_by: Option<Leadership>,
}

/// The result of applying a log entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// The state machine's reply to the command.
    Reply(Reply),
    /// The command was skipped, because it was written to the log by a different leader, or in a different term, than
    /// `Proposal::measured_by` requires.
    Stale,
    /// The entry had no command: it was a blank or membership entry.
    Nothing,
}

impl From<Command> for Proposal {
    fn from(command: Command) -> Proposal {
        Proposal { command, measured_by: None }
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.command)
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.addr)
    }
}
