//! The cluster status that a server reports.

use std::collections::BTreeSet;

use openraft::Instant as _;
use serde::{Deserialize, Serialize};

use crate::{
    core::Core,
    raft::{Member, Metrics},
};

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

impl Core {
    pub(crate) fn status(&self) -> EngineStatus {
        let metrics = self.metrics();
        let is_leader = metrics.state.is_leader();
        let fresh = self.timing.membership + self.timing.election_max * 2;
        let report = self.leader_status().filter(|(at, _)| at.elapsed() < fresh);
        // Accept a recent status report even if it came from the previous leader. A new leader can only have been
        // elected if there is still a quorum.
        let reported = metrics.current_leader.is_some() && report.as_ref().is_some_and(|(_, s)| s.has_quorum);
        let has_quorum = if is_leader { self.has_quorum(&metrics) } else { reported };
        let report = report.filter(|(_, status)| Some(status.id) == metrics.current_leader);
        let reachable = |id: u64| match (&report, is_leader) {
            _ if id == self.me => Some(true),
            (_, true) => Some(self.is_reachable(&metrics, id)),
            (Some((_, reported)), false) => reported.members.iter().find(|m| m.id == id).and_then(|m| m.reachable),
            (None, false) => None,
        };
        let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
        let member = |(id, node): (&u64, &Member)| MemberStatus {
            id: *id,
            name: node.name.clone(),
            addr: node.addr.clone(),
            voter: voters.contains(id),
            reachable: reachable(*id),
        };
        EngineStatus {
            cluster: self.cluster,
            id: self.me,
            leader: metrics.current_leader,
            term: metrics.current_term,
            members: metrics.membership_config.nodes().map(member).collect(),
            committed: metrics.local_committed.map(|id| id.index),
            applied: metrics.last_applied.map(|id| id.index),
            has_quorum,
        }
    }

    fn has_quorum(&self, metrics: &Metrics) -> bool {
        if metrics.membership_config.voter_ids().all(|id| id == self.me) {
            return true;
        }
        let acked = metrics.last_quorum_acked.map(|at| at.elapsed());
        acked.is_some_and(|ago| ago < self.timing.election_max)
    }
}
