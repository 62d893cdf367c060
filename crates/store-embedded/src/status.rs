//! The cluster status that a server reports.

use serde::{Deserialize, Serialize};

/// The status of the cluster, as seen by one server.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EngineStatus {
    /// The cluster's random ID, generated when it was bootstrapped.
    pub cluster: u128,
    /// This server's Raft member ID. It is 0 if the server is not a Raft member, because it serves an external store
    /// through a [`Gate`](crate::Gate).
    pub id: u64,
    /// The member ID of the leader, as far as this server knows.
    pub leader: Option<u64>,
    /// The term of the last election this server knows of.
    pub term: u64,
    /// All servers, ordered by ID.
    pub members: Vec<MemberStatus>,
    /// The last log index that this server knows to be committed.
    pub committed: Option<u64>,
    /// The last log index that this server has applied.
    pub applied: Option<u64>,
    /// Whether a quorum has recently responded to the leader. A follower copies this value from the leader's latest
    /// status report, provided that the report is recent.
    pub has_quorum: bool,
}

/// One server of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The member ID, which is never reused. It is 0 if the cluster uses an external store.
    pub id: u64,
    /// The server's human-readable name.
    pub name: String,
    /// The address on which the server listens for other servers and store clients.
    pub addr: String,
    /// Whether the server is a voter rather than a learner.
    pub voter: bool,
    /// Whether the server has recently responded to the leader. `None` if no leader has reported on it.
    pub reachable: Option<bool>,
}

impl EngineStatus {
    /// Returns the voters.
    pub fn voters(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| member.voter)
    }

    /// Returns the learners, which replicate the log but do not vote.
    pub fn learners(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| !member.voter)
    }

    /// Returns the leader, if it is known.
    pub fn leading(&self) -> Option<&MemberStatus> {
        self.members.iter().find(|member| Some(member.id) == self.leader)
    }
}
