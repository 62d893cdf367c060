//! Checks a plan against the capacity that is free right now. The planner counts a moving flow only against its target
//! node. This module also counts the flow against its current node. As a result, a full node receives no new flow until
//! one of its flows or standbys has actually left.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::id::{FlowId, NodeName};

use super::plan::Move;
use crate::{
    cluster_state::ClusterState,
    lifecycle::Records,
    store_entry::{Assignment, Phase, Purpose},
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
    let occupied = occupancy(cluster_state, &written);
    split(cluster_state, written, occupied, moves)
}

/// Returns the weight that occupies each node with a capacity limit. This function reads every flow.
pub(crate) fn occupancy<'p>(
    cluster_state: &'p ClusterState,
    written: impl Fn(&FlowId) -> Option<&'p Assignment>,
) -> BTreeMap<NodeName, u64> {
    let mut occupied: BTreeMap<NodeName, u64> = limited_nodes(cluster_state).map(|node| (node.clone(), 0)).collect();
    if !occupied.is_empty() {
        for records in Records::all(cluster_state) {
            for node in occupied_by(cluster_state, &records, written(records.id)) {
                *occupied.entry(node.clone()).or_default() += records.flow.value.weight();
            }
        }
    }
    occupied
}

/// Adds the weight that `moves` bring to their targets to `occupied`, whether or not it fits there.
pub(crate) fn with_arrivals<'p>(
    cluster_state: &'p ClusterState,
    written: impl Fn(&FlowId) -> Option<&'p Assignment>,
    mut occupied: BTreeMap<NodeName, u64>,
    moves: &[Move],
) -> BTreeMap<NodeName, u64> {
    for m in moves {
        if let Some(total) = occupied.get_mut(&m.to)
            && let Some(records) = Records::find(cluster_state, &m.flow)
            && !occupied_by(cluster_state, &records, written(&m.flow)).contains(&m.to)
        {
            *total = total.saturating_add(records.flow.value.weight());
        }
    }
    occupied
}

/// Does the work of [`fitting`], given the weight that already occupies each node with a capacity limit.
pub(super) fn split<'p, 'm>(
    cluster_state: &'p ClusterState,
    written: impl Fn(&FlowId) -> Option<&'p Assignment>,
    mut occupied: BTreeMap<NodeName, u64>,
    moves: &'m [Move],
) -> Fitting<'m> {
    let (now, later) = moves.iter().partition(|m| {
        let (Some(total), Some(most)) = (occupied.get_mut(&m.to), limit(cluster_state, &m.to)) else { return true };
        let Some(records) = Records::find(cluster_state, &m.flow) else { return true };
        if occupied_by(cluster_state, &records, written(&m.flow)).contains(&m.to) {
            return true;
        }
        let after = total.saturating_add(records.flow.value.weight());
        let fits = after <= most;
        if fits {
            *total = after;
        }
        fits
    });
    Fitting { now, later }
}

/// Returns the nodes that have a capacity limit.
pub(super) fn limited_nodes(cluster_state: &ClusterState) -> impl Iterator<Item = &NodeName> {
    cluster_state.nodes.iter().filter(|(_, node)| node.value.capacity.is_some()).map(|(name, _)| name)
}

fn limit(cluster_state: &ClusterState, node: &NodeName) -> Option<u64> {
    cluster_state.nodes.get(node)?.value.capacity
}

/// Returns the nodes with a capacity limit that a flow occupies, under its stored or its pending assignment.
pub(super) fn occupied_by<'p>(
    cluster_state: &ClusterState,
    records: &Records<'p>,
    written: Option<&'p Assignment>,
) -> BTreeSet<&'p NodeName> {
    let assignments = records.assignment.map(|a| a.value.as_ref()).into_iter().chain(written);
    let nodes = assignments.flat_map(|assignment| weighs_on(cluster_state, assignment));
    nodes.filter(|node| limit(cluster_state, node).is_some()).collect()
}

/// Returns the live nodes whose capacity an assignment uses. The holder counts, even while it stops or hands over the
/// flow. During a handover, the target node counts too. So does a standby, even after the holder has released the flow.
fn weighs_on<'p>(cluster_state: &ClusterState, assignment: &'p Assignment) -> impl Iterator<Item = &'p NodeName> {
    let reads = assignment.purpose == Purpose::Run;
    let holder = assignment.is_active().then_some((&assignment.node, assignment.session));
    let next = match &assignment.phase {
        Phase::Leaving { to, to_session, .. } => Some((to, *to_session)),
        Phase::Held | Phase::Stopping | Phase::Released => assignment.second().map(|it| (&it.node, it.session)),
    };
    let places = [holder, next].into_iter().flatten();
    places.filter(move |(node, session)| reads && cluster_state.is_live(node, *session)).map(|(node, _)| node)
}
