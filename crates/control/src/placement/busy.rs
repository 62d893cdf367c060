//! Rebalances flows by measured CPU load. Some flows carry a thousand times the traffic of others, and traffic changes
//! by the hour. A node can therefore be busy even though the flows' weights are balanced. A busy node swaps one of its
//! high-traffic flows for a low-traffic flow on a less busy node.
//!
//! A swap is made only if the placement planner would move no flows afterwards. As a result, weights and capacities are
//! still respected, no state has to be stored, and the planner never undoes a swap.
//!
//! The example `heavy_tails` compares swaps with two alternatives. Temporarily lowering a busy node's capacity makes
//! flows move back and forth. Using the measured load as each flow's weight would make `--capacity` meaningless, and a
//! new coordinator, which has no measurements, would undo every move that was based on load.

use std::cmp::Reverse;

use super::{Location, Measured, Move, PlacementInput, Policy, Processors, plan};
use crate::store_entry::Why;

/// CPU load at or above which a node tries to swap flows, in thousandths of its available CPU.
const BUSY_THRESHOLD: u64 = 700;
/// Minimum difference between two nodes' CPU loads for them to swap flows. Each load is in thousandths of the node's
/// available CPU.
const MIN_LOAD_GAP: u64 = 200;
/// Upper limit on the CPU load that a swap is required to move, in thousandths of a processor.
///
/// A swap is made only if it moves enough load, and a node with more processors requires more. The requirement is
/// capped because each flow runs as a single task. A quarter of a processor is a large load for one flow, even on a
/// large node.
const WORTHWHILE_GAIN_THRESHOLD: u64 = 250;
/// Maximum number of other nodes that a busy node considers swapping flows with. For each of those nodes, the planner
/// tests up to `MAX_TRIES_PER_PARTNER` swaps.
const MAX_PARTNERS: usize = 8;
const MAX_TRIES_PER_PARTNER: usize = 16;
/// Limits the work done by one call to `plan_swaps`, because the coordinator does nothing else while it plans. Each run
/// of the planner counts all flows towards this limit.
const MAX_PLANNED_FLOWS: usize = 1_000_000;

/// Returns true if some node is busy enough to swap flows. Otherwise [`plan_swaps`] finds nothing.
pub(crate) fn has_busy_node(measured: &Measured) -> bool {
    measured.nodes.values().any(|node| node.busy() >= BUSY_THRESHOLD)
}

/// Plans swaps of flows between busy and less busy nodes. Returns two moves per swap. Each node takes part in at most
/// one swap. Only call this when the cluster is in a steady state.
pub fn plan_swaps(input: &PlacementInput, measured: &Measured, policy: &Policy) -> Vec<Move> {
    plan_swaps_with_budget(1 + MAX_PLANNED_FLOWS / input.flows.len().max(1), input, measured, policy)
}

/// Finds swaps, running the placement planner at most `plans` times. This budget is divided between the busy nodes. Any
/// part that one node does not use is available to the remaining nodes.
fn plan_swaps_with_budget(mut plans: usize, input: &PlacementInput, measured: &Measured, policy: &Policy) -> Vec<Move> {
    let Some(mut swap_nodes) = swap_nodes(input, measured).filter(|_| policy.rebalance) else { return Vec::new() };
    swap_nodes.sort_by_key(|candidate| (candidate.busy(), Reverse(candidate.node)));
    let (mut after, mut moves) = (input.clone(), Vec::new());
    while let Some(busy) = swap_nodes.pop_if(|candidate| candidate.busy() >= BUSY_THRESHOLD) {
        let helpers = swap_nodes.iter().take_while(|helper| helper.busy() + MIN_LOAD_GAP <= busy.busy()).enumerate();
        let helpers = helpers
            .filter(|(_, helper)| helper.flows.iter().any(|it| may_run(input, it.flow, busy.node)))
            .take(MAX_PARTNERS);
        let swaps = helpers.flat_map(|(at, helper)| {
            busy.swaps(helper, input).take(MAX_TRIES_PER_PARTNER).map(move |flows| (at, flows))
        });
        let waiting = swap_nodes.iter().filter(|candidate| candidate.busy() >= BUSY_THRESHOLD).count();
        let share = (plans / (1 + waiting)).max(MAX_TRIES_PER_PARTNER).min(plans);
        let found = swaps.take(share).find(|(_, flows)| {
            plans -= 1;
            try_swap(&mut after, *flows, policy)
        });
        let Some((at, [gives, takes])) = found else { continue };
        let (busy, helper) = (&input.nodes[busy.node], &input.nodes[swap_nodes.remove(at).node]);
        moves.extend([(gives, busy, helper), (takes, helper, busy)].map(|(flow, from, to)| Move {
            flow: input.flows[flow].id.clone(),
            from: Some(from.name.clone()),
            to: to.name.clone(),
            to_session: to.session,
            why: Why::Balance { node: from.name.clone(), busy: Some(busy.name.clone()) },
        }));
    }
    moves
}

fn may_run(input: &PlacementInput, flow: usize, node: usize) -> bool {
    input.nodes[node].has(&input.requires[input.flows[flow].require as usize])
}

/// Swaps two flows in `input` and returns true. If the planner would then move any flow, undoes the swap and returns
/// false.
fn try_swap(input: &mut PlacementInput, flows: [usize; 2], policy: &Policy) -> bool {
    let swap = |input: &mut PlacementInput| {
        let [one, other] = input
            .flows
            .get_disjoint_mut(flows)
            .expect("the flows of a swap are on different nodes, so their indexes differ");
        std::mem::swap(&mut one.location, &mut other.location);
    };
    swap(input);
    let is_stable = plan(input, policy).moves.is_empty();
    if !is_stable {
        swap(input);
    }
    is_stable
}

/// A node that can take part in a swap.
struct SwapNode {
    node: usize,
    processors: Processors,
    /// The node's movable flows, in ascending order of traffic.
    flows: Vec<Share>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Share {
    work: u64,
    /// The flow's share of its node's CPU demand, in thousandths of a processor.
    cpu: u64,
    flow: usize,
}

impl SwapNode {
    fn busy(&self) -> u64 {
        self.processors.busy()
    }

    /// Returns the pairs of flows that this node could swap with the less busy node `helper`. Each pair has this node's
    /// flow first. Flows that lose no records are offered first, and among equals those with the most traffic. Each
    /// swap narrows the difference in load without making `helper` the busier node.
    fn swaps(&self, helper: &SwapNode, input: &PlacementInput) -> impl Iterator<Item = [usize; 2]> {
        let (mine, theirs) = (self.processors.allowed, helper.processors.allowed);
        let most = (self.busy() - helper.busy()) * mine * theirs / (1000 * (mine + theirs).max(1));
        let least = (most / 4).min(mine / 40).min(WORTHWHILE_GAIN_THRESHOLD);
        let offered = [false, true].into_iter().flat_map(move |loses_records| {
            self.flows.iter().rev().filter(move |gives| input.flows[gives.flow].loses_records == loses_records)
        });
        let offered = offered.filter(move |gives| may_run(input, gives.flow, helper.node));
        offered.filter_map(move |gives| {
            // A swap interrupts two flows, so it must move a minimum amount of CPU load. The two flows must also differ
            // in traffic. On an overloaded host every flow appears to need a lot of CPU, so comparing CPU alone would
            // swap equal flows forever.
            let is_worth_it =
                |takes: &&Share| gives.cpu > takes.cpu + least && gives.work > takes.work + takes.work / 2;
            let given = &input.flows[gives.flow];
            let fitting = helper.flows.iter().take_while(is_worth_it).filter(|takes| {
                gives.cpu - takes.cpu <= most
                    && input.flows[takes.flow].weight == given.weight
                    && may_run(input, takes.flow, self.node)
            });
            // Prefer to swap two flows that have the same value for their `placement.spread` label. Flows with that
            // value then stay evenly spread over the nodes.
            let takes = fitting.min_by_key(|takes| {
                let taken = &input.flows[takes.flow];
                (taken.spread != given.spread, taken.loses_records)
            })?;
            Some([gives.flow, takes.flow])
        })
    }
}

/// Returns the nodes that accept flows, or `None` if any node has not reported its load or any flow is moving.
fn swap_nodes(input: &PlacementInput, measured: &Measured) -> Option<Vec<SwapNode>> {
    let mut held = vec![Vec::new(); input.nodes.len()];
    for (number, flow) in input.flows.iter().enumerate() {
        match flow.location {
            Location::On { node, pinned } => held[node as usize].push((number, flow, pinned)),
            Location::MovingTo(_) => return None,
            Location::Nowhere(_) => (),
        }
    }
    let mut swap_nodes = Vec::new();
    for (node, (slot, held)) in input.nodes.iter().zip(held).enumerate() {
        let processors = *measured.nodes.get(&slot.name)?;
        let all: u64 = held.iter().filter_map(|(_, flow, _)| measured.flows.get(&flow.id)).sum();
        // During a swap, the node briefly holds both flows, so it needs spare capacity for the incoming flow.
        let room = slot.capacity.unwrap_or(u64::MAX).saturating_sub(held.iter().map(|(_, flow, _)| flow.weight).sum());
        let free = held.iter().filter(|(_, flow, pinned)| !pinned && flow.requested.is_none() && flow.weight <= room);
        let mut flows = Vec::from_iter(free.filter_map(|(number, flow, _)| {
            let work = *measured.flows.get(&flow.id).filter(|_| !measured.started.contains(&flow.id))?;
            let cpu = u128::from(work) * u128::from(processors.wanted) / u128::from(all.max(1));
            Some(Share { work, cpu: cpu as u64, flow: *number })
        }));
        flows.sort_unstable();
        swap_nodes.extend(slot.state.takes().then_some(SwapNode { node, processors, flows }));
    }
    Some(swap_nodes)
}

#[cfg(test)]
mod tests;
