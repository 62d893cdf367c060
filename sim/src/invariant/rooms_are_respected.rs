//! No node is assigned more flows than its capacity allows. A flow that the node was ordered to stop or to hand over
//! counts until the node has done so.

use std::collections::BTreeMap;

use tenure_control::store_entry::Purpose;
use tenure_document::id::{FlowId, NodeName, Revision, SessionId};

use super::Invariant;
use crate::{event::Event, time::Time};

/// One session of a node.
type Life = (NodeName, SessionId);

/// See the module's documentation.
#[derive(Default)]
pub(super) struct RoomsAreRespected {
    rooms: BTreeMap<NodeName, u64>,
    /// The session that holds each flow. The flows of a node's earlier session do not count towards its capacity.
    holders: BTreeMap<FlowId, Option<Life>>,
    /// The revision whose events are arriving, and the flow that each session was assigned in that revision. One commit
    /// may free capacity and use it again, in either order.
    telling: Option<(Revision, BTreeMap<Life, FlowId>)>,
}

impl RoomsAreRespected {
    fn told(&mut self) -> Result<(), String> {
        let Some((_, given)) = self.telling.take() else { return Ok(()) };
        for (holder, flow) in given {
            let Some(room) = self.rooms.get(&holder.0) else { continue };
            let has = self.holders.values().flatten().filter(|other| **other == holder).count() as u64;
            if has > *room {
                let node = holder.0;
                return Err(format!("{node} takes {room} and is given {flow} as number {has}"));
            }
        }
        Ok(())
    }
}

impl Invariant for RoomsAreRespected {
    fn rule(&self) -> &'static str {
        "rooms_are_respected"
    }

    fn sentence(&self) -> &'static str {
        "No node is given more than it takes; what it was told to stop or to hand over counts until it has done so."
    }

    fn check(&mut self, _: Time, event: &Event) -> Result<(), String> {
        let same = |telling: &(Revision, _)| match event {
            Event::Assigned { at, .. } | Event::Judged { at, .. } => *at == telling.0,
            Event::Stored { at, .. } => *at == telling.0.0,
            _ => false,
        };
        if !self.telling.as_ref().is_some_and(same) {
            self.told()?;
        }
        match event {
            Event::Up { node, capacity: Some(capacity), .. } => drop(self.rooms.insert(node.clone(), *capacity)),
            Event::Assigned { flow, at, assignment } => {
                // An assignment that only raises a fence uses no capacity.
                let has_it = assignment.is_active() && assignment.purpose == Purpose::Run;
                let holder = has_it.then(|| (assignment.node.clone(), assignment.session));
                let before = self.holders.insert(flow.clone(), holder.clone()).flatten();
                let (_, given) = self.telling.get_or_insert_with(|| (*at, BTreeMap::new()));
                if let Some(holder) = holder.filter(|holder| before.as_ref() != Some(holder)) {
                    given.insert(holder, flow.clone());
                }
            }
            _ => (),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenure_control::store_entry::{Assignment, Phase, Why};

    use crate::invariant::test_events::{accuses, acquits, assignment, named, node, pid, up};

    fn small() -> Event {
        let Event::Up { holder, pace, .. } = up(1) else { unreachable!("a process comes up") };
        Event::Up { pid: pid(1), node: node(1), holder, capacity: Some(1), pace }
    }

    fn at(revision: u64, flow: &str, assignment: Assignment) -> Event {
        Event::Assigned { flow: named(flow), at: Revision(revision), assignment: Box::new(assignment) }
    }

    /// Returns an unrelated event. A commit is checked only when a later event shows that all of its events have
    /// arrived.
    fn told() -> Event {
        Event::Note("later".to_owned())
    }

    #[test]
    fn assigning_a_flow_to_a_node_at_full_capacity_is_a_violation() {
        let one = [small(), at(1, "a", assignment(1, 1, 7))];
        acquits::<RoomsAreRespected>(one.clone().into_iter().chain([at(2, "b", assignment(1, 2, 8)), told()]));
        accuses::<RoomsAreRespected>(one.into_iter().chain([at(2, "b", assignment(1, 1, 7)), told()]));
    }

    #[test]
    fn a_flow_in_handover_still_counts_towards_the_capacity_of_its_holder() {
        let phase = Phase::Leaving { to: node(2), to_session: SessionId(8), why: Why::New };
        let leaving = || [small(), at(1, "a", Assignment { phase: phase.clone(), ..assignment(1, 1, 7) })];
        let given = |session| [at(2, "b", assignment(1, 1, session)), told()];
        accuses::<RoomsAreRespected>(leaving().into_iter().chain(given(7)));
        acquits::<RoomsAreRespected>(leaving().into_iter().chain(given(9)));
    }

    #[test]
    fn a_node_at_full_capacity_may_swap_flows_only_in_a_single_transaction() {
        let trade = |second| {
            let (comes, goes) = (at(2, "b", assignment(1, 1, 7)), at(second, "a", assignment(2, 2, 8)));
            let key = Event::Stored { key: "assign/a".into(), modified: Some(second), at: second };
            [small(), at(1, "a", assignment(1, 1, 7)), comes, key, goes]
        };
        acquits::<RoomsAreRespected>(trade(2).into_iter().chain([told()]));
        accuses::<RoomsAreRespected>(trade(3).into_iter().take(4));
    }
}
