//! Builds the status that a server reports from its Raft metrics.

use std::collections::BTreeSet;

use openraft::Instant as _;

use super::Core;
use crate::{
    raft::{Member, Metrics},
    status::{EngineStatus, MemberStatus},
};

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
