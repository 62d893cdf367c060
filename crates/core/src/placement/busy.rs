//! Some flows have a thousand times as much to say as others, and it changes by the hour. A node that is
//! busy although weights are even trades one of its loudest flows for a quiet one of a less busy node.
//!
//! A trade is made only if the plan after it is empty. So weights and capacities mean what they meant, nothing has to be
//! remembered, and nobody takes it back.

use std::cmp::Reverse;

use super::{Location, Measured, Move, PlacementInput, Policy, Processors, plan};
use crate::record::Why;

/// From here on a node is too busy, in thousandths.
const BUSY: u64 = 700;
/// Who helps is less busy by at least that.
const GAP: u64 = 200;
/// A flow is one task, so a quarter of a processor is worth a trade on the largest node.
const STEP: u64 = 250;
/// For each busy node so many others are asked, and so many trades with each are tried on the planner.
const ASKED: usize = 8;
const TRIES: usize = 16;
/// The coordinator does nothing else meanwhile, so a round has the planner look at so many flows in all.
const PLANNED_MAX: usize = 1_000_000;

/// The trades of this round: at most one for each node, two moves each. Only for a cluster at rest.
pub fn relieve(input: &PlacementInput, measured: &Measured, policy: &Policy) -> Vec<Move> {
    relieve_within(1 + PLANNED_MAX / input.flows.len().max(1), input, measured, policy)
}

/// The busy nodes share so many runs of the planner; what one does not use is left to the next.
fn relieve_within(mut plans: usize, input: &PlacementInput, measured: &Measured, policy: &Policy) -> Vec<Move> {
    let Some(mut traders) = traders(input, measured).filter(|_| policy.rebalance) else { return Vec::new() };
    traders.sort_by_key(|trader| (trader.busy(), Reverse(trader.node)));
    let (mut after, mut moves) = (input.clone(), Vec::new());
    while let Some(busy) = traders.pop_if(|trader| trader.busy() >= BUSY) {
        let helpers = traders.iter().take_while(|helper| helper.busy() + GAP <= busy.busy()).enumerate();
        let helpers =
            helpers.filter(|(_, helper)| helper.flows.iter().any(|it| may_run(input, it.flow, busy.node))).take(ASKED);
        let trades =
            helpers.flat_map(|(at, helper)| busy.trades(helper, input).take(TRIES).map(move |flows| (at, flows)));
        let waiting = traders.iter().filter(|trader| trader.busy() >= BUSY).count();
        let share = (plans / (1 + waiting)).max(TRIES).min(plans);
        let found = trades.take(share).find(|(_, flows)| {
            plans -= 1;
            leaves_nothing_to_do(&mut after, *flows, policy)
        });
        let Some((at, [gives, takes])) = found else { continue };
        let (busy, helper) = (&input.nodes[busy.node], &input.nodes[traders.remove(at).node]);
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

/// Lets two flows trade places, unless the planner would then have something to do.
fn leaves_nothing_to_do(input: &mut PlacementInput, flows: [usize; 2], policy: &Policy) -> bool {
    let swap = |input: &mut PlacementInput| {
        let [one, other] = input.flows.get_disjoint_mut(flows).expect("they are on two nodes");
        std::mem::swap(&mut one.location, &mut other.location);
    };
    swap(input);
    let rests = plan(input, policy).moves.is_empty();
    if !rests {
        swap(input);
    }
    rests
}

/// A node that may take part.
struct Trader {
    node: usize,
    processors: Processors,
    /// Those that may go, the loudest last.
    flows: Vec<Share>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Share {
    work: u64,
    /// Its part of what its node wants of the processors.
    wants: u64,
    flow: usize,
}

impl Trader {
    fn busy(&self) -> u64 {
        self.processors.busy()
    }

    /// What it could give and take so that the two come nearer without overshooting, the loudest first.
    fn trades(&self, helper: &Trader, input: &PlacementInput) -> impl Iterator<Item = [usize; 2]> {
        let (mine, theirs) = (self.processors.allowed, helper.processors.allowed);
        let most = (self.busy() - helper.busy()) * mine * theirs / (1000 * (mine + theirs).max(1));
        let least = (most / 4).min(mine / 40).min(STEP);
        let offered = self.flows.iter().rev().filter(move |gives| may_run(input, gives.flow, helper.node));
        offered.filter_map(move |gives| {
            // A small step is not worth two interruptions. And on a crowded host every flow seems to want much, so equal
            // ones would be traded for ever.
            let is_worth_it =
                |takes: &&Share| gives.wants > takes.wants + least && gives.work > takes.work + takes.work / 2;
            let given = &input.flows[gives.flow];
            let fitting = helper.flows.iter().take_while(is_worth_it).filter(|takes| {
                gives.wants - takes.wants <= most
                    && input.flows[takes.flow].weight == given.weight
                    && may_run(input, takes.flow, self.node)
            });
            // Within one spread value no count changes.
            Some([gives.flow, fitting.min_by_key(|takes| input.flows[takes.flow].spread != given.spread)?.flow])
        })
    }
}

/// The open nodes; none unless every node says how busy it is, and no flow is on its way.
fn traders(input: &PlacementInput, measured: &Measured) -> Option<Vec<Trader>> {
    let mut held = vec![Vec::new(); input.nodes.len()];
    for (number, flow) in input.flows.iter().enumerate() {
        match flow.location {
            Location::On { node, asked } => held[node as usize].push((number, flow, asked)),
            Location::MovingTo(_) => return None,
            Location::Nowhere(_) => (),
        }
    }
    let mut traders = Vec::new();
    for (node, (slot, held)) in input.nodes.iter().zip(held).enumerate() {
        let processors = *measured.nodes.get(&slot.name)?;
        let all: u64 = held.iter().filter_map(|(_, flow, _)| measured.flows.get(&flow.id)).sum();
        // The other flow comes before this one has left.
        let room = slot.capacity.unwrap_or(u64::MAX).saturating_sub(held.iter().map(|(_, flow, _)| flow.weight).sum());
        let free = held.iter().filter(|(_, flow, asked)| !asked && flow.requested.is_none() && flow.weight <= room);
        let mut flows = Vec::from_iter(free.filter_map(|(number, flow, _)| {
            let work = *measured.flows.get(&flow.id).filter(|_| !measured.started.contains(&flow.id))?;
            let wants = u128::from(work) * u128::from(processors.wanted) / u128::from(all.max(1));
            Some(Share { work, wants: wants as u64, flow: *number })
        }));
        flows.sort_unstable();
        traders.extend(slot.state.takes().then_some(Trader { node, processors, flows }));
    }
    Some(traders)
}

#[cfg(test)]
mod tests;
