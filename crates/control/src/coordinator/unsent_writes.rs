//! The writes that the coordinator has decided on but not sent yet. There is at most one for each flow.

use std::collections::BTreeMap;

use tenure_document::id::{FlowId, NodeName};

use super::write::{Action, Write};
use crate::store_entry::{Phase, Why};

/// Deferred moves are planned again once users have made one change to a flow for every this many moves. This keeps
/// the moves close to what a new plan would choose, at a constant cost for each change.
const MAX_MOVES_PER_EDIT: usize = 8;

/// The writes that are waiting for a commit, most urgent first and otherwise in the order in which they were added.
#[derive(Debug, Default)]
pub(super) struct Queue {
    writes: BTreeMap<(Action, u64), Write>,
    positions: BTreeMap<FlowId, (Action, u64)>,
    pushed: u64,
}

impl Queue {
    pub(super) fn push(&mut self, write: Write) {
        self.pushed += 1;
        self.positions.insert(write.flow.clone(), (write.action, self.pushed));
        self.writes.insert((write.action, self.pushed), write);
    }

    pub(super) fn front(&self) -> Option<&Write> {
        self.writes.values().next()
    }

    pub(super) fn pop_front(&mut self) -> Option<Write> {
        let (_, write) = self.writes.pop_first()?;
        self.positions.remove(&write.flow);
        Some(write)
    }

    pub(super) fn get(&self, id: &FlowId) -> Option<&Write> {
        self.writes.get(self.positions.get(id)?)
    }

    pub(super) fn remove(&mut self, id: &FlowId) {
        if let Some(position) = self.positions.remove(id) {
            self.writes.remove(&position);
        }
    }

    pub(super) fn has(&self, action: Action) -> bool {
        self.writes.range((action, 0)..=(action, u64::MAX)).next().is_some()
    }

    /// Returns true if some write moves a flow to or from a node.
    pub(super) fn has_move(&self) -> bool {
        Action::MOVES.into_iter().any(|action| self.has(action))
    }

    pub(super) fn flows(&self) -> impl Iterator<Item = &FlowId> {
        self.positions.keys()
    }

    pub(super) fn len(&self) -> usize {
        self.writes.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }
}

/// The writes that start planned moves, and that are waiting because of the limits on concurrent moves.
#[derive(Debug, Default)]
pub(super) struct Deferred {
    /// Contains no route without writes.
    writes: BTreeMap<Route, BTreeMap<FlowId, Write>>,
    routes: BTreeMap<FlowId, Route>,
    /// The number of changes to flow records since the oldest of these moves was planned.
    edits: usize,
}

/// The properties of a move that determine when it may start.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Route {
    /// Whether the move only rebalances load.
    pub(super) balances: bool,
    pub(super) from: NodeName,
    pub(super) to: NodeName,
    /// Whether the target connects before the holder disconnects.
    pub(super) overlaps: bool,
}

impl Deferred {
    /// Adds a write that starts a move. Any other write is ignored.
    pub(super) fn insert(&mut self, write: Write) {
        let Some(assignment) = write.assignment() else { return };
        let Phase::Leaving { to, why, .. } = &assignment.phase else { return };
        let (balances, overlaps) = (matches!(why, Why::Balance { .. }), assignment.second().is_some());
        let route = Route { balances, from: assignment.node.clone(), to: to.clone(), overlaps };
        self.routes.insert(write.flow.clone(), route.clone());
        self.writes.entry(route).or_default().insert(write.flow.clone(), write);
    }

    pub(super) fn get(&self, id: &FlowId) -> Option<&Write> {
        self.writes.get(self.routes.get(id)?)?.get(id)
    }

    pub(super) fn remove(&mut self, id: &FlowId) {
        let Some(route) = self.routes.remove(id) else { return };
        let writes = self.writes.entry(route.clone()).or_default();
        writes.remove(id);
        if writes.is_empty() {
            self.writes.remove(&route);
        }
    }

    /// Returns each route with its writes, in order of flow ID.
    pub(super) fn routes(&self) -> impl Iterator<Item = (&Route, impl Iterator<Item = &Write>)> {
        self.writes.iter().map(|(route, writes)| (route, writes.values()))
    }

    /// Returns true if some move has this node as its target.
    pub(super) fn has_move_to(&self, node: &NodeName) -> bool {
        self.writes.keys().any(|route| route.to == *node)
    }

    /// Records that some flow's record has changed, which may make another move the better choice.
    pub(super) fn note_edit(&mut self) {
        self.edits += 1;
    }

    /// Returns true if so many flows have changed that the moves should be planned again.
    pub(super) fn is_outdated(&self) -> bool {
        self.edits * MAX_MOVES_PER_EDIT > self.len()
    }

    pub(super) fn flows(&self) -> impl Iterator<Item = &FlowId> {
        self.routes.keys()
    }

    pub(super) fn len(&self) -> usize {
        self.routes.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.routes.is_empty()
    }
}
