//! The planner, which computes a [`Plan`] from a [`PlacementInput`].

mod balance;
mod last_resort;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use tenure_document::id::{FlowId, NodeName, SessionId};

use super::{
    classes::Classes,
    explain::NoPlace,
    input::{FlowSlot, Location, PlacementInput},
    layout::Layout,
    policy::Policy,
    tables::{List, Tables, Unread},
};
use crate::{cluster_state::ClusterState, store_entry::Why};

/// The output of the planner.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    /// The moves, most important first: unassigned flows, then flows that must leave their node, then rebalancing.
    /// However, a move comes after any moves that free capacity for it. Applying only the first part of the list
    /// therefore overloads no node, unless flows swap places between full nodes.
    pub moves: Vec<Move>,
    /// The flows that need a node, or a different node, but cannot get one. Sorted by ID.
    pub unplaced: Vec<Unplaced>,
    /// The weight on each node before and after the plan, sorted by node name.
    pub loads: Vec<Load>,
}

/// A planned assignment of one flow to a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    /// The flow to move.
    pub flow: FlowId,
    /// The live node that currently holds the flow, or `None` if the flow is unassigned.
    pub from: Option<NodeName>,
    /// The target node.
    pub to: NodeName,
    /// The target node's session at the time of planning.
    pub to_session: SessionId,
    /// The reason for the move.
    pub why: Why,
}

/// A flow for which no node was found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unplaced {
    /// The flow's ID.
    pub flow: FlowId,
    /// The node on which the flow keeps running because it cannot be moved. `None` if the flow is not running.
    pub stays: Option<NodeName>,
    /// The reason why no node was found.
    pub why: NoPlace,
}

/// The total weight of the flows on one node, before and after the plan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Load {
    /// The node's name.
    pub node: NodeName,
    /// The total weight of the node's flows now.
    pub before: u64,
    /// The total weight of the node's flows once the plan has been carried out.
    pub after: u64,
}

/// Returns the plan for a cluster state, without changing anything.
pub fn preview(cluster_state: &ClusterState, policy: &Policy) -> Plan {
    plan(&PlacementInput::build(cluster_state), policy)
}

/// Checks whether a flow could be moved to a node now.
///
/// # Errors
///
/// Returns the reason why the node cannot take the flow. If the flow is not supposed to be running, the error is the
/// generic [`NoPlace::NoNodes`].
pub fn can_have(cluster_state: &ClusterState, flow: &FlowId, node: &NodeName) -> Result<(), NoPlace> {
    let view = PlacementInput::for_request(cluster_state);
    match (view.node(node), view.flows.binary_search_by(|slot| slot.id.cmp(flow))) {
        (Some(node), Ok(flow)) => has_room(view, node, flow),
        (None, _) | (_, Err(_)) => Err(NoPlace::NoNodes),
    }
}

fn has_room(mut view: PlacementInput, node: u32, flow: usize) -> Result<(), NoPlace> {
    let id = &view.flows[flow].id;
    // Run the planner with only this node and this flow, so that the error cannot mention any other node.
    let own = |place: &Location| matches!(place, Location::On { node: at, .. } | Location::MovingTo(at) if *at == node);
    let load: u64 = view.flows.iter().filter(|s| own(&s.location) && s.id != *id).map(|s| s.weight).sum();
    let mut only = view.nodes.swap_remove(node as usize);
    only.capacity = only.capacity.map(|most| most.saturating_sub(load));
    let mut flow = view.flows.swap_remove(flow);
    (flow.location, flow.requested, flow.second) = (Location::Nowhere(Why::New), None, None);
    (view.nodes, view.flows) = (vec![only], vec![flow]);
    match plan_on_open_nodes(&view, &Policy::default()).unplaced.pop() {
        Some(unplaced) => Err(unplaced.why),
        None => Ok(()),
    }
}

/// Computes a plan. See [`crate::placement`] for its goals.
pub fn plan(view: &PlacementInput, policy: &Policy) -> Plan {
    last_resort::complete(view, plan_on_open_nodes(view, policy), policy)
}

/// Computes a plan that assigns no flows to unfit nodes. [`plan`] uses those nodes afterwards, as a last resort.
pub(super) fn plan_on_open_nodes(view: &PlacementInput, policy: &Policy) -> Plan {
    plan_from_tables(view, &Classes::of(view), &Tables::default(), policy, Detail::AllUnplaced).0
}

/// How much of [`Plan::unplaced`] a caller needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Detail {
    /// The plan lists every unplaced flow.
    AllUnplaced,
    /// The plan may list as little as one flow of those that have the same requirements and weight.
    SomeUnplaced,
}

/// Computes a plan for the flows in `view` or those in `tables`, without using unfit nodes. Returns the plan and the
/// number of flows that were read. The flows in `tables` must not overload any node.
pub(super) fn plan_from_tables(
    view: &PlacementInput,
    classes: &Classes,
    tables: &Tables,
    policy: &Policy,
    detail: Detail,
) -> (Plan, usize) {
    let mut planner = Planner::new(view, classes, tables);
    planner.place_as_recorded();
    planner.give_to_seconds();
    planner.grant_requests();
    loop {
        planner.read_waiting(detail);
        let waiting = planner.unplaced.len();
        planner.place_the_unplaced();
        let mut moved = planner.unplaced.len() < waiting;
        // The three steps below are in order of priority. The loop terminates because each step only makes moves that
        // improve its own goal, and never undoes the progress of a higher-priority step.
        while planner.evict_from_overloaded()
            || policy.rebalance && planner.spread_out()
            || policy.rebalance && planner.even_out(policy.slack)
        {
            moved = true;
        }
        // The moves may have freed capacity for a flow that is still unplaced; if so, try again.
        if planner.unplaced.is_empty() || !moved {
            let read = planner.layout.flows().len();
            return (planner.plan(), read);
        }
    }
}

/// The state of a plan in progress.
struct Planner<'v> {
    view: &'v PlacementInput,
    classes: &'v Classes,
    tables: &'v Tables,
    unread: Unread<'v>,
    layout: Layout<'v>,
    /// For each flow, the reason for its move. `None` for a flow that is only moved for rebalancing, or not at all.
    why: Vec<Option<Why>>,
    /// For each flow, whether it may be moved for rebalancing.
    free: Vec<bool>,
    /// The flows that need a node, or a different node.
    unplaced: Vec<u32>,
    /// Maps each overloaded node to a flow that should be moved off it, but that no other node can take.
    stuck: BTreeMap<u32, u32>,
    before: Vec<u64>,
}

impl<'v> Planner<'v> {
    fn new(view: &'v PlacementInput, classes: &'v Classes, tables: &'v Tables) -> Planner<'v> {
        Planner {
            view,
            classes,
            tables,
            unread: Unread::new(tables),
            layout: Layout::new(view, classes, tables),
            why: Vec::with_capacity(view.flows.len()),
            free: Vec::with_capacity(view.flows.len()),
            unplaced: Vec::new(),
            stuck: BTreeMap::new(),
            before: Vec::new(),
        }
    }

    /// Puts every flow on its current node, and marks the flows that cannot stay there as unplaced.
    fn place_as_recorded(&mut self) {
        for slot in &self.view.flows {
            let flow = self.layout.add(slot);
            self.classify(flow);
        }
        self.read_list(List::Always, u64::MAX);
        self.before = self.layout.loads().to_vec();
    }

    /// Records whether a flow that was just added to the layout must move or may move. A flow that needs another node
    /// still counts against its current node until it gets one.
    fn classify(&mut self, flow: u32) {
        let slot = self.layout.flow(flow);
        let why = self.view.must_move(slot);
        self.free.push(why.is_none() && self.view.may_rebalance(slot));
        self.unplaced.extend(why.is_some().then_some(flow));
        self.why.push(why);
    }

    /// Adds an unread flow from the tables to the plan, and returns its index.
    fn read(&mut self, slot: &'v FlowSlot) -> u32 {
        self.unread.mark_read(slot);
        let flow = self.layout.add_counted(slot);
        self.classify(flow);
        flow
    }

    /// Reads up to `count` more flows of a list.
    fn read_list(&mut self, list: List, count: u64) {
        for _ in 0..count {
            let Some(slot) = self.unread.first(list) else { return };
            self.read(slot);
        }
    }

    /// Reads as many waiting flows as there is capacity for, and one more of each kind. That flow stays unplaced, and
    /// represents the flows that were not read.
    fn read_waiting(&mut self, detail: Detail) {
        // If placing one flow can free capacity for another, the capacity is not known in advance.
        let frees_capacity = |flow: &u32| self.layout.at(*flow).is_some_and(|node| self.view.offers_capacity(node));
        let reads_all = detail == Detail::AllUnplaced || self.unplaced.iter().any(frees_capacity);
        for (list, require, weight) in self.tables.waiting() {
            let nodes = self.layout.lightest(self.classes.of_require(require));
            let count = nodes.map(|(_, node)| self.layout.room(node) / weight).fold(1, u64::saturating_add);
            self.read_list(list, if reads_all { u64::MAX } else { count });
        }
    }

    /// Moves as few flows as necessary off nodes that are over capacity, provided that other nodes can take them. A
    /// node can be over capacity after its limit or a flow's weight was changed.
    fn evict_from_overloaded(&mut self) -> bool {
        let overloaded: BTreeSet<u32> =
            (0..self.view.nodes.len() as u32).filter(|node| self.excess(*node) > 0).collect();
        self.stuck.clear();
        if overloaded.is_empty() {
            return false;
        }
        // A node's flows that lose records come after its other flows.
        let mut flows_by_node: BTreeMap<(u32, bool), BTreeSet<_>> = BTreeMap::new();
        for flow in self.layout.flows() {
            let held = !matches!(self.layout.flow(flow).location, Location::MovingTo(_));
            if let Some(node) = self.layout.at(flow).filter(|node| held && overloaded.contains(node)) {
                let slot = self.layout.flow(flow);
                flows_by_node.entry((node, slot.loses_records)).or_default().insert((slot.weight, Reverse(flow)));
            }
        }
        let mut moved = false;
        for ((node, _), mut flows) in flows_by_node {
            while let excess @ 1.. = self.excess(node) {
                // Pick the lightest flow whose removal brings the node within its capacity. If there is none, pick the
                // heaviest flow.
                let enough = flows.range((excess, Reverse(u32::MAX))..).next().copied();
                let Some(first) = enough.or_else(|| flows.last().copied()) else { break };
                flows.remove(&first);
                moved |= self.evict(node, first.1.0);
            }
        }
        moved
    }

    fn excess(&self, node: u32) -> u64 {
        self.view.nodes[node as usize].capacity.map_or(0, |most| self.layout.load(node).saturating_sub(most))
    }

    fn evict(&mut self, node: u32, flow: u32) -> bool {
        self.layout.take(flow);
        let second = self.second_with_space(flow);
        let best = second.or_else(|| self.layout.best(flow).map(|best| best.node)).filter(|best| *best != node);
        self.layout.put(flow, best.unwrap_or(node));
        if best.is_some() {
            let node = self.view.nodes[node as usize].name.clone();
            self.why[flow as usize] = Some(Why::Requirement { node });
            self.free[flow as usize] = second.is_none();
        } else {
            self.stuck.entry(node).or_insert(flow);
        }
        best.is_some()
    }

    fn second_with_space(&self, flow: u32) -> Option<u32> {
        self.view.successor(self.layout.flow(flow)).filter(|node| self.layout.has_space(flow, *node))
    }

    /// Gives each flow that needs a node to its second reader, before other flows can use that node's capacity. The
    /// rest of the plan does not move these flows again.
    fn give_to_seconds(&mut self) {
        let mut flows = self.unplaced.clone();
        flows.retain(|flow| self.layout.flow(*flow).second.is_some());
        flows.sort_by_key(|flow| (self.layout.at(*flow).is_some(), &self.layout.flow(*flow).id));
        for flow in flows {
            if let Some(node) = self.second_with_space(flow) {
                self.layout.shift(flow, node);
            }
        }
        self.unplaced.retain(|flow| self.layout.is_unmoved(*flow));
    }

    /// Applies the moves that operators have requested, which take priority over balance. A request that cannot be met
    /// is ignored.
    fn grant_requests(&mut self) {
        for flow in self.layout.flows() {
            let Some(request) = self.layout.flow(flow).requested else { continue };
            let is_moving =
                matches!(self.layout.flow(flow).location, Location::MovingTo(_)) || !self.layout.is_unmoved(flow);
            if is_moving || self.layout.at(flow) == Some(request) || !self.layout.may_have(flow, request) {
                continue;
            }
            self.layout.shift(flow, request);
            self.why[flow as usize] = Some(Why::Requested);
            self.free[flow as usize] = false;
        }
        let why = &self.why;
        self.unplaced.retain(|flow| why[*flow as usize] != Some(Why::Requested));
    }

    /// Finds nodes for the flows that need one. Flows with the fewest eligible nodes go first. Among those, heavier
    /// flows go first, so that light flows can use the leftover capacity.
    fn place_the_unplaced(&mut self) {
        let layout = &mut self.layout;
        let mut unplaced = std::mem::take(&mut self.unplaced);
        unplaced.retain(|flow| layout.is_unmoved(*flow));
        unplaced.sort_by_key(|flow| {
            (layout.nodes_of(layout.class_of(*flow)).len(), Reverse(layout.flow(*flow).weight), &layout.flow(*flow).id)
        });
        for flow in unplaced {
            match layout.best(flow) {
                Some(best) => {
                    layout.shift(flow, best.node);
                    self.free[flow as usize] = true;
                }
                // The flow stays on its current node, if it has one, until a better node is available.
                None => self.unplaced.push(flow),
            }
        }
    }

    fn plan(mut self) -> Plan {
        let mut unplaced = std::mem::take(&mut self.unplaced);
        unplaced.retain(|flow| self.layout.is_unmoved(*flow));
        unplaced.extend(self.stuck.values());
        unplaced.sort_unstable_by_key(|flow| &self.layout.flow(*flow).id);
        unplaced.dedup();
        let mut plan = Plan::default();
        let mut moves: Vec<(u32, Move)> =
            self.layout.flows().filter_map(|flow| Some((flow, self.move_of(flow)?))).collect();
        let urgency = |m: &Move| match (&m.from, &m.why) {
            (None, _) => 0,
            (Some(_), Why::Balance { .. }) => 2,
            (Some(_), _) => 1,
        };
        moves.sort_by(|(_, one), (_, other)| (urgency(one), &one.flow).cmp(&(urgency(other), &other.flow)));
        plan.moves = self.order_by_capacity(moves);
        for flow in unplaced {
            let at = self.layout.at(flow);
            plan.unplaced.push(Unplaced {
                flow: self.layout.flow(flow).id.clone(),
                stays: at.map(|node| self.view.nodes[node as usize].name.clone()),
                why: NoPlace::find(self.view, &self.layout, flow),
            });
        }
        for (node, before) in self.view.nodes.iter().zip(&self.before) {
            let after = self.layout.loads()[plan.loads.len()];
            plan.loads.push(Load { node: node.name.clone(), before: *before, after });
        }
        plan
    }

    /// Sorts the moves so that each one comes after any moves that free the capacity it needs. A flow's capacity on its
    /// old node counts as free as soon as the flow's move is in the sorted list.
    fn order_by_capacity(&self, moves: Vec<(u32, Move)>) -> Vec<Move> {
        let mut loads = self.before.clone();
        let (mut ordered, mut waiting) = (Vec::with_capacity(moves.len()), moves);
        loop {
            let before = waiting.len();
            waiting.retain(|(flow, m)| {
                let fits = self.carry_out(*flow, &mut loads);
                if fits {
                    ordered.push(m.clone());
                }
                !fits
            });
            // Stop when all moves are sorted, or when no remaining move has a target node with enough capacity. Moves
            // remain if flows swap places between full nodes, because each move needs the other to happen first. Those
            // moves are appended unsorted.
            if waiting.is_empty() || waiting.len() == before {
                ordered.extend(waiting.into_iter().map(|(_, m)| m));
                return ordered;
            }
        }
    }

    /// If the flow's planned node has capacity for it, applies the flow's move to `loads` and returns true.
    fn carry_out(&self, flow: u32, loads: &mut [u64]) -> bool {
        let Some(to) = self.layout.at(flow).map(|node| node as usize) else { return true };
        let slot = self.layout.flow(flow);
        let weight = slot.weight;
        if self.view.nodes[to].capacity.is_some_and(|most| loads[to].saturating_add(weight) > most) {
            return false;
        }
        loads[to] += weight;
        if let Some(from) = slot.location.node() {
            loads[from as usize] -= weight;
        }
        true
    }

    fn move_of(&mut self, flow: u32) -> Option<Move> {
        let from = match self.layout.flow(flow).location {
            Location::Nowhere(_) => None,
            Location::On { node, .. } => Some(node),
            Location::MovingTo(_) => return None,
        };
        let to = self.layout.at(flow).filter(|to| Some(*to) != from)?;
        let name = |node: u32| self.view.nodes[node as usize].name.clone();
        let balance = from.map(|node| Why::Balance { node: name(node), busy: None });
        Some(Move {
            flow: self.layout.flow(flow).id.clone(),
            from: from.map(name),
            to: name(to),
            to_session: self.view.nodes[to as usize].session,
            why: self.why[flow as usize].take().or(balance)?,
        })
    }
}

/// Formats the plan as a one-line summary for the log and the test transcripts.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.moves.is_empty() && self.unplaced.is_empty() {
            return f.write_str("nothing to do");
        }
        let given = self.moves.iter().filter(|m| m.from.is_none()).count();
        let (moved, unplaced) = (self.moves.len() - given, self.unplaced.len());
        write!(f, "flows: {given} to assign, {moved} to move, {unplaced} without a suitable node")
    }
}

/// Formats the move as one line for the log and the test transcripts.
impl fmt::Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.from {
            Some(from) => write!(f, "{}: {from} -> {} ({})", self.flow, self.to, self.why),
            None => write!(f, "{}: -> {} ({})", self.flow, self.to, self.why),
        }
    }
}

/// Formats the flow and its reason as one line for the log and the test transcripts.
impl fmt::Display for Unplaced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.stays {
            Some(node) => write!(f, "{}: stays on {node}: {}", self.flow, self.why),
            None => write!(f, "{}: no place: {}", self.flow, self.why),
        }
    }
}

#[cfg(test)]
mod tests;
