//! Samples the leader's view of the membership, together with the members that are really running.

use std::collections::BTreeSet;

use super::World;
use crate::{history::Council, server::Server};

impl World {
    /// Returns the member ID that the server most recently had with its current disk.
    pub(super) fn member_of(&self, server: &Server) -> Option<u64> {
        let disk = self.disk_of(server);
        let history = self.recorder.history();
        history.identities.iter().rev().find(|seen| seen.disk == disk).map(|seen| seen.member)
    }

    pub(super) fn look_at_the_council(&self) {
        let council = self.council();
        self.recorder.history().councils.extend(council);
    }

    /// Returns the leader's current view, if there is a leader.
    pub(super) fn council(&self) -> Option<Council> {
        let leading = self.servers.iter().filter_map(Server::status).filter(|status| status.leader == Some(status.id));
        let status = leading.max_by_key(|status| status.term)?;
        let ids = |members: &mut dyn Iterator<Item = &tenure_store_embedded::MemberStatus>| -> BTreeSet<u64> {
            members.map(|member| member.id).collect()
        };
        let running = self.servers.iter().filter(|server| server.is_running());
        Some(Council {
            at: self.truth.now(),
            leader: (status.term, status.id),
            has_quorum: status.has_quorum,
            members: ids(&mut status.members.iter()),
            voters: ids(&mut status.voters()),
            heard: ids(&mut status.members.iter().filter(|member| member.reachable == Some(true))),
            alive: running.filter_map(|server| self.member_of(server)).collect(),
            last_asked: self.is_somebody_asked().then(|| self.truth.now()).or(self.last_asked),
        })
    }
}
