//! Places a flow on an unfit node (one that fails a health check) if no other node can take it. The flow may still work
//! there, because the node might only lack something that other flows need. Without this fallback, a failed check could
//! leave a cluster with nowhere to run its flows.

use std::collections::BTreeMap;

use super::{Plan, plan_on_open_nodes};
use crate::placement::{
    input::{Location, PlacementInput, SlotState},
    policy::Policy,
};

/// Extends `plan` by placing its unassigned flows on unfit nodes.
pub(super) fn complete(view: &PlacementInput, mut plan: Plan, policy: &Policy) -> Plan {
    let has_unfit_nodes = view.nodes.iter().any(|node| node.state.is_last_resort());
    if !has_unfit_nodes || plan.unplaced.iter().all(|flow| flow.stays.is_some()) {
        return plan;
    }
    let mut rest = view.clone();
    rest.nodes.iter_mut().filter(|node| node.state.is_last_resort()).for_each(|node| node.state = SlotState::Open);
    // Pin every flow that already has a node, so that the second planning pass only places unassigned flows.
    let targets: BTreeMap<_, _> = plan.moves.iter().map(|it| (&it.flow, view.node(&it.to))).collect();
    for flow in &mut rest.flows {
        let holder = if let Location::On { node, .. } = flow.location { Some(node) } else { None };
        if let Some(node) = targets.get(&flow.id).copied().flatten().or(holder) {
            flow.location = Location::MovingTo(node);
        }
    }
    let more = plan_on_open_nodes(&rest, policy);
    plan.moves.extend(more.moves);
    plan.unplaced.retain(|flow| flow.stays.is_some());
    plan.unplaced.extend(more.unplaced);
    plan.unplaced.sort_by(|one, other| one.flow.cmp(&other.flow));
    plan.loads.iter_mut().zip(more.loads).for_each(|(load, more)| load.after = more.after);
    plan
}
