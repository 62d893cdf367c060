//! The planner, which computes a [`Plan`] from a [`PlacementInput`].

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use super::{
    explain::NoPlace,
    input::{FlowSlot, Location, PlacementInput, SlotState},
    last_resort,
    layout::Layout,
    policy::Policy,
};
use crate::{
    cluster_state::ClusterState,
    id::{FlowId, NodeName, SessionId},
    record::Why,
};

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
    let view = PlacementInput::build(cluster_state);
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
    (flow.location, flow.requested) = (Location::Nowhere(Why::New), None);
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
    let mut planner = Planner::new(view);
    planner.place_as_recorded();
    planner.grant_requests();
    loop {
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
            return planner.plan();
        }
    }
}

/// The state of a plan in progress.
struct Planner<'v> {
    view: &'v PlacementInput,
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
    fn new(view: &'v PlacementInput) -> Planner<'v> {
        let flows = view.flows.len();
        Planner {
            view,
            layout: Layout::new(view),
            why: vec![None; flows],
            free: vec![false; flows],
            unplaced: Vec::new(),
            stuck: BTreeMap::new(),
            before: Vec::new(),
        }
    }

    /// Puts every flow on its current node, then marks the flows that cannot stay there as unplaced.
    fn place_as_recorded(&mut self) {
        for flow in 0..self.view.flows.len() as u32 {
            match &self.layout.flow(flow).location {
                Location::Nowhere(why) => self.unplace(flow, why.clone()),
                Location::MovingTo(node) => self.layout.put(flow, *node),
                Location::On { node, pinned } => {
                    self.layout.put(flow, *node);
                    self.free[flow as usize] = !pinned && self.view.nodes[*node as usize].state == SlotState::Open;
                }
            }
        }
        self.before = self.layout.loads().to_vec();
        for flow in 0..self.view.flows.len() as u32 {
            let Location::On { node, .. } = self.layout.flow(flow).location else { continue };
            let here = &self.view.nodes[node as usize];
            let node = here.name.clone();
            if !here.state.keeps() {
                self.unplace(flow, Why::Draining { node });
            } else if !here.has(&self.view.requires[self.layout.flow(flow).require as usize])
                || self.view.given_back.contains(&self.layout.flow(flow).id)
            {
                self.unplace(flow, Why::Requirement { node });
            }
        }
    }

    /// Marks a flow as needing another node. Until it gets one, it still counts against its current node.
    fn unplace(&mut self, flow: u32, why: Why) {
        self.why[flow as usize] = Some(why);
        self.free[flow as usize] = false;
        self.unplaced.push(flow);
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
        let mut flows_by_node: BTreeMap<u32, BTreeSet<(u64, Reverse<u32>)>> = BTreeMap::new();
        for flow in 0..self.view.flows.len() as u32 {
            let held = !matches!(self.layout.flow(flow).location, Location::MovingTo(_));
            if let Some(node) = self.layout.at(flow).filter(|node| held && overloaded.contains(node)) {
                flows_by_node.entry(node).or_default().insert((self.layout.flow(flow).weight, Reverse(flow)));
            }
        }
        let mut moved = false;
        for (node, mut flows) in flows_by_node {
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
        let best = self.layout.best(flow).filter(|best| best.node != node);
        self.layout.put(flow, best.map_or(node, |best| best.node));
        if best.is_some() {
            let node = self.view.nodes[node as usize].name.clone();
            self.why[flow as usize] = Some(Why::Requirement { node });
            self.free[flow as usize] = true;
        } else {
            self.stuck.entry(node).or_insert(flow);
        }
        best.is_some()
    }

    /// Applies the moves that operators have requested, which take priority over balance. A request that cannot be met
    /// is ignored.
    fn grant_requests(&mut self) {
        for flow in 0..self.view.flows.len() as u32 {
            let Some(request) = self.layout.flow(flow).requested else { continue };
            let is_moving = matches!(self.layout.flow(flow).location, Location::MovingTo(_));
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
            (layout.nodes_of(layout.class_of(*flow)).len(), Reverse(layout.flow(*flow).weight), *flow)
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

    /// Moves flows until every spread group is evenly distributed, so that its flow counts on any two nodes differ by
    /// at most one. The flows of a spread group have the same value for their `placement.spread` label and can run on
    /// the same nodes.
    fn spread_out(&mut self) -> bool {
        let mut moved = false;
        let mut groups: BTreeMap<u32, BTreeMap<u32, Vec<u32>>> = BTreeMap::new();
        for flow in (0..self.view.flows.len() as u32).filter(|flow| self.free[*flow as usize]) {
            if let (Some(group), Some(node)) = (self.layout.group_of(flow), self.layout.at(flow)) {
                groups.entry(group).or_default().entry(node).or_default().push(flow);
            }
        }
        for (group, mut nodes) in groups {
            while let Some((flow, from, to)) = self.unevenness(group, &nodes) {
                self.layout.shift(flow, to);
                nodes.entry(from).or_default().retain(|other| *other != flow);
                nodes.entry(to).or_default().push(flow);
                moved = true;
            }
        }
        moved
    }

    /// Finds a move that distributes the flows in `group` more evenly. The flows of a group have the same value for
    /// their `placement.spread` label. The move is from the node with the most such flows to the node with the fewest.
    /// Returns (flow, from, to).
    fn unevenness(&mut self, group: u32, nodes: &BTreeMap<u32, Vec<u32>>) -> Option<(u32, u32, u32)> {
        let layout = &mut self.layout;
        let givers = nodes.iter().filter(|(_, flows)| !flows.is_empty());
        let (from, flows) =
            givers.max_by_key(|(node, _)| (layout.group_size(group, **node), layout.load(**node), Reverse(**node)))?;
        if layout.group_size(group, *from) < 2 {
            return None;
        }
        let flow = flows.iter().copied().max_by_key(|flow| {
            let FlowSlot { weight, epoch, .. } = &self.view.flows[*flow as usize];
            (!self.is_assigned(*flow), *weight, Reverse(*epoch), Reverse(*flow))
        })?;
        let best = self.layout.best(flow)?;
        (best.group + 2 <= self.layout.group_size(group, *from)).then_some((flow, *from, best.node))
    }

    fn is_assigned(&self, flow: u32) -> bool {
        matches!(self.view.flows[flow as usize].location, Location::On { .. })
    }

    /// Moves flows from the most loaded nodes to the least loaded, heavy flows first. A move must reduce the difference
    /// in load between its two nodes, and must not leave the new node with more load than the old one. Each move
    /// therefore lowers the sum of the squared loads, so the loop terminates.
    fn even_out(&mut self, slack: u64) -> bool {
        let mut candidates = Candidates::gather(self);
        let open = (0..self.view.nodes.len() as u32).filter(|node| self.view.nodes[*node as usize].state.takes());
        let all: Vec<u32> = open.collect();
        let mut ever = false;
        loop {
            let mut moved = false;
            let mut givers: BTreeSet<(u64, u32)> = all.iter().map(|node| (self.layout.load(*node), *node)).collect();
            while let Some((_, from)) = givers.pop_last() {
                let Some((flow, to)) = self.best_move_from(from, slack, &mut candidates) else { continue };
                let was = self.layout.load(to);
                self.layout.shift(flow, to);
                candidates.put(self, to, flow);
                moved = true;
                givers.insert((self.layout.load(from), from));
                if givers.remove(&(was, to)) {
                    givers.insert((self.layout.load(to), to));
                }
            }
            if !moved {
                return ever;
            }
            ever = true;
        }
    }

    /// Chooses the best flow to move off node `from`, and removes that flow from `candidates`. Returns the flow and its
    /// target node.
    fn best_move_from(&self, from: u32, slack: u64, candidates: &mut Candidates) -> Option<(u32, u32)> {
        let heavy = self.layout.load(from);
        // Return early if a move cannot help, because even the least loaded node has almost as much load as this one.
        // This is the case for most nodes, and returning here avoids sorting their flows.
        let widest = heavy.saturating_sub(self.layout.lightest(0).next()?.0);
        if widest < 2 || widest <= slack {
            return None;
        }
        let mut best: Option<(u64, u32, (u32, usize))> = None;
        for (class, list) in candidates.of(self, from) {
            let Some(lightest) = list.first().map(|(weight, ..)| *weight) else { continue };
            for (load, to) in self.layout.lightest(class) {
                let gap = heavy.saturating_sub(load);
                let worse = best.is_some_and(|(known, ..)| known <= load);
                if worse || gap <= slack || gap / 2 < lightest {
                    break;
                }
                if let Some(place) = self.fitting(list, from, to, gap / 2) {
                    best = Some((load, to, (class, place)));
                    break;
                }
            }
        }
        let (_, to, (class, place)) = best?;
        Some((candidates.take(from, class, place), to))
    }

    /// Returns the index in `list` of the heaviest flow that weighs at most `most` and may move to node `to`.
    fn fitting(&self, list: &[Candidate], from: u32, to: u32, most: u64) -> Option<usize> {
        let end = list.partition_point(|(weight, ..)| *weight <= most);
        (0..end).rev().find(|place| {
            let (.., Reverse(flow)) = list[*place];
            let layout = &self.layout;
            layout.score(flow, from).may_go_to(layout.score(flow, to)) && layout.has_space(flow, to)
        })
    }

    fn plan(mut self) -> Plan {
        let mut unplaced = std::mem::take(&mut self.unplaced);
        unplaced.retain(|flow| self.layout.is_unmoved(*flow));
        unplaced.extend(self.stuck.values());
        unplaced.sort_unstable();
        unplaced.dedup();
        let mut plan = Plan::default();
        for flow in 0..self.view.flows.len() as u32 {
            plan.moves.extend(self.move_of(flow));
        }
        plan.moves.sort_by_key(|m| match (&m.from, &m.why) {
            (None, _) => 0,
            (Some(_), Why::Balance { .. }) => 2,
            (Some(_), _) => 1,
        });
        plan.moves = self.order_by_capacity(plan.moves);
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
    fn order_by_capacity(&self, moves: Vec<Move>) -> Vec<Move> {
        let mut loads = self.before.clone();
        let (mut ordered, mut waiting) = (Vec::with_capacity(moves.len()), moves);
        loop {
            let before = waiting.len();
            waiting.retain(|m| {
                let fits = self.carry_out(m, &mut loads);
                if fits {
                    ordered.push(m.clone());
                }
                !fits
            });
            // Stop when all moves are sorted, or when no remaining move has a target node with enough capacity. Moves
            // remain if flows swap places between full nodes, because each move needs the other to happen first. Those
            // moves are appended unsorted.
            if waiting.is_empty() || waiting.len() == before {
                ordered.append(&mut waiting);
                return ordered;
            }
        }
    }

    /// If the move's target node has capacity for the flow, applies the move to `loads` and returns true.
    fn carry_out(&self, m: &Move, loads: &mut [u64]) -> bool {
        let node = |name: &NodeName| self.view.node(name).map(|node| node as usize);
        let flow = self.view.flows.binary_search_by(|flow| flow.id.cmp(&m.flow));
        let (Some(to), Ok(flow)) = (node(&m.to), flow) else { return true };
        let weight = self.view.flows[flow].weight;
        if self.view.nodes[to].capacity.is_some_and(|most| loads[to].saturating_add(weight) > most) {
            return false;
        }
        loads[to] += weight;
        if let Some(from) = m.from.as_ref().and_then(node) {
            loads[from] -= weight;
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

/// A flow that could be moved. The fields are its weight, whether it has yet to start, its epoch and its index. Moving
/// a flow that has not started interrupts nothing.
type Candidate = (u64, bool, Reverse<u64>, Reverse<u32>);

/// For each node, the flows that could be moved off it. Flows that can run on the same set of nodes are grouped
/// together and sorted by weight. A node's flows are not sorted until one of them has to move.
struct Candidates {
    unsorted: Vec<Vec<u32>>,
    sorted: BTreeMap<u32, BTreeMap<u32, Vec<Candidate>>>,
}

impl Candidates {
    fn gather(planner: &Planner<'_>) -> Candidates {
        let mut unsorted = vec![Vec::new(); planner.view.nodes.len()];
        for flow in (0..planner.view.flows.len() as u32).filter(|flow| planner.free[*flow as usize]) {
            if let Some(node) = planner.layout.at(flow) {
                unsorted[node as usize].push(flow);
            }
        }
        Candidates { unsorted, sorted: BTreeMap::new() }
    }

    fn of(&mut self, planner: &Planner<'_>, node: u32) -> impl Iterator<Item = (u32, &[Candidate])> {
        let unsorted = &mut self.unsorted[node as usize];
        let candidates = self.sorted.entry(node).or_insert_with(|| {
            let mut candidates: BTreeMap<u32, Vec<Candidate>> = BTreeMap::new();
            for flow in unsorted.drain(..) {
                candidates.entry(planner.layout.class_of(flow)).or_default().push(candidate(planner, flow));
            }
            candidates.values_mut().for_each(|list| list.sort_unstable());
            candidates
        });
        candidates.iter().map(|(class, list)| (*class, list.as_slice()))
    }

    fn put(&mut self, planner: &Planner<'_>, node: u32, flow: u32) {
        match self.sorted.get_mut(&node) {
            None => self.unsorted[node as usize].push(flow),
            Some(candidates) => {
                let list = candidates.entry(planner.layout.class_of(flow)).or_default();
                let candidate = candidate(planner, flow);
                let place = list.partition_point(|other| *other < candidate);
                list.insert(place, candidate);
            }
        }
    }

    fn take(&mut self, node: u32, class: u32, place: usize) -> u32 {
        let list = self.sorted.entry(node).or_default().entry(class).or_default();
        list.remove(place).3.0
    }
}

fn candidate(planner: &Planner<'_>, flow: u32) -> Candidate {
    let FlowSlot { weight, epoch, .. } = planner.layout.flow(flow);
    (*weight, !planner.is_assigned(flow), Reverse(*epoch), Reverse(flow))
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
