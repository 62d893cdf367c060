//! Checks a plan against the capacity that is free right now. The planner counts a moving flow only against its target
//! node. This module also counts the flow against its current node. As a result, a full node receives no new flow until
//! one of its flows has actually left.

use std::collections::{HashMap, HashSet};

use super::plan::Move;
use crate::{
    cluster_state::ClusterState,
    id::{FlowId, NodeName},
    lifecycle::Records,
    record::{Assignment, Phase, Purpose},
};

/// The moves of a plan, split by whether their target has capacity now. Both lists keep the plan's order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fitting<'m> {
    /// The moves that can be made now. Their target nodes have enough capacity without waiting for any flow to leave.
    pub now: Vec<&'m Move>,
    /// The moves that must wait for another flow to leave their target node.
    pub later: Vec<&'m Move>,
}

impl<'m> Fitting<'m> {
    /// Allows a move to proceed without waiting for capacity.
    pub(crate) fn go_now(&mut self, first: &'m Move) {
        self.later.retain(|m| m.flow != first.flow);
        self.now.push(first);
    }
}

/// Splits `moves` into those whose target node has capacity now and those that must wait. `written` looks up a flow's
/// pending assignment: one that was sent to the store but is not in `cluster_state` yet.
pub fn fitting<'p, 'm>(
    cluster_state: &'p ClusterState,
    written: impl Fn(&FlowId) -> Option<&'p Assignment>,
    moves: &'m [Move],
) -> Fitting<'m> {
    let mut nodes = Capacity::of(cluster_state, written);
    let (now, later) = moves.iter().partition(|m| nodes.take(cluster_state, m));
    Fitting { now, later }
}

struct Capacity<'p> {
    /// The remaining capacity of each node that has a limit.
    free: HashMap<&'p NodeName, u64>,
    /// The (node, flow) pairs whose weight has already been counted.
    counted: HashSet<(&'p NodeName, &'p FlowId)>,
}

impl<'p> Capacity<'p> {
    fn of(cluster_state: &'p ClusterState, written: impl Fn(&FlowId) -> Option<&'p Assignment>) -> Capacity<'p> {
        let limited = cluster_state.nodes.iter().filter_map(|(name, node)| Some((name, node.value.capacity?)));
        let mut nodes = Capacity { free: limited.collect(), counted: HashSet::new() };
        if nodes.free.is_empty() {
            return nodes;
        }
        for records in Records::all(cluster_state) {
            let recorded = records.assignment.map(|a| a.value.as_ref());
            for assignment in recorded.into_iter().chain(written(records.id)) {
                for node in weighs_on(cluster_state, assignment) {
                    nodes.count(node, &records);
                }
            }
        }
        nodes
    }

    fn count(&mut self, node: &'p NodeName, records: &Records<'p>) {
        if let Some(free) = self.free.get_mut(node)
            && self.counted.insert((node, records.id))
        {
            *free = free.saturating_sub(records.flow.value.weight());
        }
    }

    fn take(&mut self, cluster_state: &ClusterState, m: &Move) -> bool {
        let Some(free) = self.free.get_mut(&m.to) else { return true };
        let Some(flow) = cluster_state.flows.get(&m.flow).filter(|_| !self.counted.contains(&(&m.to, &m.flow))) else {
            return true;
        };
        let left = free.checked_sub(flow.value.weight());
        *free = left.unwrap_or(*free);
        left.is_some()
    }
}

/// Returns the live nodes whose capacity an assignment uses. The holder counts, even while it stops or hands over the
/// flow. During a handover, the target node counts too.
fn weighs_on<'p>(cluster_state: &ClusterState, assignment: &'p Assignment) -> impl Iterator<Item = &'p NodeName> {
    let reads = assignment.is_active() && assignment.purpose == Purpose::Run;
    let next = match &assignment.phase {
        Phase::Leaving { to, to_session, .. } => Some((to, *to_session)),
        Phase::Held | Phase::Stopping | Phase::Released => None,
    };
    let places = [Some((&assignment.node, assignment.session)), next].into_iter().flatten();
    places.filter(move |(node, session)| reads && cluster_state.is_live(node, *session)).map(|(node, _)| node)
}
