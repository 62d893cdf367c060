//! Checks a plan against the capacity that is free right now. The planner counts a moving flow only against its target
//! node. This module also counts the flow against its current node. As a result, a full node receives no new flow until
//! one of its flows or standbys has actually left. An unassigned flow does not wait for that if another node has
//! room.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::id::{FlowId, NodeName};

use super::{
    input::{FlowSlot, PlacementInput},
    plan::{Move, Plan},
};
use crate::{
    cluster_state::ClusterState,
    lifecycle::Records,
    store_entry::{Assignment, Phase, Purpose, Why},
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
    let (now, later) = moves.iter().partition(|m| reserve(cluster_state, &written, &mut occupied, &m.flow, &m.to));
    Fitting { now, later }
}

/// Adds a flow's weight to a node in `occupied`. Returns false, and changes nothing, if the flow does not fit there.
fn reserve<'p>(
    cluster_state: &'p ClusterState,
    written: impl Fn(&FlowId) -> Option<&'p Assignment>,
    occupied: &mut BTreeMap<NodeName, u64>,
    flow: &FlowId,
    node: &NodeName,
) -> bool {
    let (Some(total), Some(most)) = (occupied.get_mut(node), limit(cluster_state, node)) else { return true };
    let Some(records) = Records::find(cluster_state, flow) else { return true };
    if occupied_by(cluster_state, &records, written(flow)).contains(node) {
        return true;
    }
    let after = total.saturating_add(records.flow.value.weight());
    let fits = after <= most;
    if fits {
        *total = after;
    }
    fits
}

/// Finds another target for each unassigned flow whose planned target has no capacity until another flow has left it.
/// That can take as long as an overlap or a flush. The new target must have room both now and after the plan, so that no
/// other move is delayed. Balance and `placement.spread` are left to later plans. Returns true if the plan has changed.
///
/// A flow does wait for a node in `vacated`, because removing a standby takes only one write. `slot` looks up a flow
/// whose requirements are in `view`.
pub(crate) fn divert<'p, 'v>(
    cluster_state: &'p ClusterState,
    written: impl Fn(&FlowId) -> Option<&'p Assignment>,
    mut occupied: BTreeMap<NodeName, u64>,
    (view, slot): (&PlacementInput, impl Fn(&FlowId) -> Option<&'v FlowSlot>),
    vacated: &BTreeSet<NodeName>,
    Plan { moves, loads, .. }: &mut Plan,
) -> bool {
    let mut fits = |flow: &FlowId, node: &NodeName| reserve(cluster_state, &written, &mut occupied, flow, node);
    let waiting: Vec<&mut Move> = moves.iter_mut().filter(|m| !fits(&m.flow, &m.to)).collect();
    let mut has_changed = false;
    for m in waiting {
        let is_urgent = m.from.is_none() && m.why != Why::Requested && !vacated.contains(&m.to);
        let (true, Some(flow), Some(planned)) = (is_urgent, slot(&m.flow), view.node(&m.to)) else { continue };
        let mut others: Vec<_> = view.nodes.iter().enumerate().collect();
        others.retain(|(index, node)| {
            node.state.takes()
                && node.has(&view.requires[flow.require as usize])
                && node.capacity.is_none_or(|most| loads[*index].after.saturating_add(flow.weight) <= most)
        });
        others.sort_by_key(|(index, _)| loads[*index].after);
        if let Some((index, node)) = others.into_iter().find(|(_, node)| fits(&m.flow, &node.name)) {
            loads[planned as usize].after -= flow.weight;
            loads[index].after += flow.weight;
            (m.to, m.to_session, has_changed) = (node.name.clone(), node.session, true);
        }
    }
    // The moves for balance have counted the diverted flows against their planned targets.
    moves.retain(|m| !has_changed || !matches!(m.why, Why::Balance { .. }));
    has_changed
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
