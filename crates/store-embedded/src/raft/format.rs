//! The released format of Raft's values, on disk and on the wire, with conversions from and to openraft's types.
//!
//! postcard writes neither names nor lengths of structs, so the order of the fields and variants here is the format.
//! openraft's types change between its releases, and are therefore never serialised.

use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use serde::{Deserialize, Serialize};
use tenure_store::state::Command;

use crate::raft::{self, Member, Proposal};

/// The error for a decoded membership that Raft cannot use, such as one with a voter that is not a member.
#[derive(Debug, thiserror::Error)]
#[error("the membership is invalid: {0}")]
pub(crate) struct InvalidMembership(String);

/// A leader or a candidate in one term.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct LeaderId {
    term: u64,
    member: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Vote {
    leader: LeaderId,
    /// Whether a quorum has granted the vote.
    is_committed: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct LogId {
    leader: LeaderId,
    pub(crate) index: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Entry {
    id: LogId,
    payload: Payload,
}

#[derive(Serialize, Deserialize)]
enum Payload {
    Blank,
    Proposal { command: Command, measured_by: Option<LeaderId> },
    Membership(Membership),
}

#[derive(Serialize, Deserialize)]
struct Membership {
    /// One set of voters, or two sets during a joint-consensus change.
    voters: Vec<BTreeSet<u64>>,
    /// The voters and the learners.
    members: BTreeMap<u64, Member>,
}

/// A membership, with the ID of the log entry that introduced it.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredMembership {
    id: Option<LogId>,
    membership: Membership,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotMeta {
    last: Option<LogId>,
    membership: StoredMembership,
    /// Always empty, and ignored by the receiver.
    reserved: String,
}

impl From<raft::Leadership> for LeaderId {
    fn from(raft::Leadership { term, node_id }: raft::Leadership) -> LeaderId {
        LeaderId { term, member: node_id }
    }
}

impl From<LeaderId> for raft::Leadership {
    fn from(LeaderId { term, member }: LeaderId) -> raft::Leadership {
        raft::Leadership { term, node_id: member }
    }
}

impl From<raft::Vote> for Vote {
    fn from(raft::Vote { leader_id, committed }: raft::Vote) -> Vote {
        Vote { leader: leader_id.into(), is_committed: committed }
    }
}

impl From<Vote> for raft::Vote {
    fn from(Vote { leader, is_committed }: Vote) -> raft::Vote {
        raft::Vote { leader_id: leader.into(), committed: is_committed }
    }
}

impl From<raft::LogId> for LogId {
    fn from(raft::LogId { leader_id, index }: raft::LogId) -> LogId {
        LogId { leader: leader_id.into(), index }
    }
}

impl From<LogId> for raft::LogId {
    fn from(LogId { leader, index }: LogId) -> raft::LogId {
        raft::LogId { leader_id: leader.into(), index }
    }
}

impl From<raft::Entry> for Entry {
    fn from(raft::Entry { log_id, payload }: raft::Entry) -> Entry {
        let payload = match payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Normal(Proposal { command, measured_by }) => {
                Payload::Proposal { command, measured_by: measured_by.map(Into::into) }
            }
            EntryPayload::Membership(membership) => Payload::Membership(Membership::of(&membership)),
        };
        Entry { id: log_id.into(), payload }
    }
}

impl TryFrom<Entry> for raft::Entry {
    type Error = InvalidMembership;

    fn try_from(Entry { id, payload }: Entry) -> Result<raft::Entry, InvalidMembership> {
        let payload = match payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Proposal { command, measured_by } => {
                EntryPayload::Normal(Proposal { command, measured_by: measured_by.map(Into::into) })
            }
            Payload::Membership(membership) => EntryPayload::Membership(membership.validated()?),
        };
        Ok(raft::Entry { log_id: id.into(), payload })
    }
}

impl Membership {
    fn of(membership: &openraft::Membership<u64, Member>) -> Membership {
        let members = membership.nodes().map(|(id, member)| (*id, member.clone())).collect();
        Membership { voters: membership.get_joint_config().clone(), members }
    }

    fn validated(self) -> Result<openraft::Membership<u64, Member>, InvalidMembership> {
        openraft::Membership::new(self.voters, self.members).map_err(|e| InvalidMembership(e.to_string()))
    }
}

impl From<raft::Membership> for StoredMembership {
    fn from(stored: raft::Membership) -> StoredMembership {
        StoredMembership { id: stored.log_id().map(Into::into), membership: Membership::of(stored.membership()) }
    }
}

impl TryFrom<StoredMembership> for raft::Membership {
    type Error = InvalidMembership;

    fn try_from(StoredMembership { id, membership }: StoredMembership) -> Result<raft::Membership, InvalidMembership> {
        Ok(raft::Membership::new(id.map(Into::into), membership.validated()?))
    }
}

impl From<raft::SnapshotMeta> for SnapshotMeta {
    fn from(raft::SnapshotMeta { last_log_id, last_membership }: raft::SnapshotMeta) -> SnapshotMeta {
        SnapshotMeta { last: last_log_id.map(Into::into), membership: last_membership.into(), reserved: String::new() }
    }
}

impl TryFrom<SnapshotMeta> for raft::SnapshotMeta {
    type Error = InvalidMembership;

    fn try_from(meta: SnapshotMeta) -> Result<raft::SnapshotMeta, InvalidMembership> {
        Ok(raft::SnapshotMeta { last_log_id: meta.last.map(Into::into), last_membership: meta.membership.try_into()? })
    }
}
