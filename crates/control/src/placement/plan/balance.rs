//! The planner's steps that move running flows to even out spread groups and weight.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque},
};

use tenure_document::id::FlowId;

use super::Planner;
use crate::placement::{
    input::{FlowSlot, Location},
    tables::{List, Tier},
};

/// Ranks a flow for leaving its node to balance weight; the highest rank goes first. The fields are the flow's weight,
/// whether it has yet to start, its epoch and its ID. Moving a flow that has not started interrupts nothing.
type Rank<'v> = (u64, bool, Reverse<u64>, Reverse<&'v FlowId>);

fn rank(flow: &FlowSlot) -> Rank<'_> {
    (flow.weight, !matches!(flow.location, Location::On { .. }), Reverse(flow.epoch), Reverse(&flow.id))
}

/// For each node, the flows of one spread group that could be moved off it, with their indexes. Flows that have not
/// started go first, and then flows that lose no records, whatever their weight.
type Members<'v> = BTreeMap<u32, BinaryHeap<(bool, bool, Rank<'v>, u32)>>;

impl<'v> Planner<'v> {
    /// Moves flows until every spread group is evenly distributed, so that its flow counts on any two nodes differ by
    /// at most one. The flows of a spread group have the same value for their `placement.spread` label and can run on
    /// the same nodes.
    pub(super) fn spread_out(&mut self) -> bool {
        let tables = self.tables;
        for group in tables.uneven_groups() {
            self.layout.add_group(group);
        }
        let mut groups: Vec<_> = (0..).zip(self.layout.groups()).map(|(at, key)| (at, *key, Members::new())).collect();
        for flow in self.layout.flows().filter(|flow| self.free[*flow as usize]) {
            if let Some(group) = self.layout.group_of(flow) {
                self.add_member(&mut groups[group as usize].2, flow);
            }
        }
        groups.sort_by_cached_key(|(_, key, _)| tables.first(List::Group(*key)));
        let mut moved = false;
        for (group, key, mut members) in groups {
            tables.nodes_with_movable(key).for_each(|node| self.read_member(&mut members, group, node));
            while let Some((flow, from, to)) = self.unevenness(group, &members) {
                self.layout.shift(flow, to);
                members.entry(from).or_default().pop();
                self.add_member(&mut members, flow);
                self.read_member(&mut members, group, from);
                self.read_member(&mut members, group, to);
                moved = true;
            }
        }
        moved
    }

    fn add_member(&self, members: &mut Members<'v>, flow: u32) {
        if let Some(node) = self.layout.at(flow) {
            let slot = self.layout.flow(flow);
            let rank = rank(slot);
            members.entry(node).or_default().push((rank.1, !slot.loses_records, rank, flow));
        }
    }

    /// Reads the group's next flow on a node from the tables, so that no unread flow ranks above the node's `members`.
    /// A node with fewer than two flows of the group never has to give one up.
    fn read_member(&mut self, members: &mut Members<'v>, group: u32, node: u32) {
        let list = List::Spread { group: self.layout.groups()[group as usize], node };
        if self.layout.group_size(group, node) >= 2
            && let Some(slot) = self.unread.first(list)
        {
            let flow = self.read(slot);
            self.add_member(members, flow);
        }
    }

    /// Finds a move that distributes the flows in `group` more evenly. The move is from the node with the most such
    /// flows to the node with the fewest. Returns (flow, from, to).
    fn unevenness(&mut self, group: u32, members: &Members<'v>) -> Option<(u32, u32, u32)> {
        let layout = &mut self.layout;
        let givers = members.iter().filter_map(|(node, flows)| Some((*node, flows.peek()?.3)));
        let (from, flow) = givers.max_by_key(|(node, flow)| {
            (layout.group_size(group, *node), !layout.flow(*flow).loses_records, layout.load(*node), Reverse(*node))
        })?;
        if layout.group_size(group, from) < 2 {
            return None;
        }
        let best = layout.best(flow)?;
        (best.group + 2 <= layout.group_size(group, from)).then_some((flow, from, best.node))
    }

    /// Moves flows from the most loaded nodes to the least loaded, heavy flows first. A move must reduce the difference
    /// in load between its two nodes, and must not leave the new node with more load than the old one. Each move
    /// therefore lowers the sum of the squared loads, so the loop terminates.
    ///
    /// A node gives up a flow that loses records only if no equally loaded node can give up one that does not.
    pub(super) fn even_out(&mut self, slack: u64) -> bool {
        let mut candidates = Candidates::gather(self);
        let open = (0..self.view.nodes.len() as u32).filter(|node| self.view.nodes[*node as usize].state.takes());
        let all: Vec<u32> = open.collect();
        let mut ever = false;
        loop {
            let mut moved = false;
            // The flag is set until the node's flows that lose no records have been tried.
            let mut givers: BTreeSet<(u64, bool, u32)> =
                all.iter().map(|node| (self.layout.load(*node), true, *node)).collect();
            while let Some((load, is_lossless, from)) = givers.pop_last() {
                let Some((flow, to)) = self.best_move_from(from, !is_lossless, slack, &mut candidates) else {
                    givers.extend(is_lossless.then_some((load, false, from)));
                    continue;
                };
                let was = self.layout.load(to);
                self.layout.shift(flow, to);
                candidates.put(self, to, flow);
                moved = true;
                givers.insert((self.layout.load(from), true, from));
                if givers.remove(&(was, true, to)) || givers.remove(&(was, false, to)) {
                    givers.insert((self.layout.load(to), true, to));
                }
            }
            if !moved {
                return ever;
            }
            ever = true;
        }
    }

    /// Chooses the best flow to move off node `from` among those that do or do not lose records, and removes that flow
    /// from `candidates`. Returns the flow and its target node.
    fn best_move_from(
        &mut self,
        from: u32,
        loses_records: bool,
        slack: u64,
        candidates: &mut Candidates<'v>,
    ) -> Option<(u32, u32)> {
        let heavy = self.layout.load(from);
        // Return early if a move cannot help, because even the least loaded node has almost as much load as this one.
        // This is the case for most nodes, and returning here avoids sorting their flows.
        let widest = heavy.saturating_sub(self.layout.lightest(0).next()?.0);
        if widest < 2 || widest <= slack {
            return None;
        }
        let mut classes = self.classes.of_node(from).to_vec();
        classes.sort_by_cached_key(|class| self.tables.first(List::Class(*class)));
        let mut best: Option<(u64, u32, (Tier, usize))> = None;
        for class in classes {
            let tier = Tier { class, loses_records };
            let known = candidates.of(self, from, tier).front().map(|((weight, ..), _)| *weight);
            let unread = self.tables.movable_weights(from, tier, u64::MAX).next();
            let Some(lightest) = known.into_iter().chain(unread).min() else { continue };
            let mut target = self.layout.lightest(class).next();
            while let Some((load, to)) = target {
                let gap = heavy.saturating_sub(load);
                let worse = best.is_some_and(|(known, ..)| known <= load);
                if worse || gap <= slack || gap / 2 < lightest {
                    break;
                }
                if let Some(place) = self.choose(candidates, tier, from, to, gap / 2) {
                    best = Some((load, to, (tier, place)));
                    break;
                }
                target = self.layout.next_lightest(class, to);
            }
        }
        let (_, to, (tier, place)) = best?;
        Some((candidates.of(self, from, tier).remove(place)?.1, to))
    }

    /// Finds the highest-ranking flow of the tier that weighs at most `most` and may move from node `from` to node
    /// `to`. Returns the flow's position among the candidates. Flows are read from the tables only while they rank
    /// above the best flow that is already known.
    fn choose(&mut self, candidates: &mut Candidates<'v>, tier: Tier, from: u32, to: u32, most: u64) -> Option<usize> {
        let most = most.min(self.layout.room(to));
        let list = candidates.of(self, from, tier);
        let end = list.partition_point(|((weight, ..), _)| *weight <= most);
        let known = (0..end).rev().find(|place| self.may_go(list[*place].1, from, to));
        let to_beat = known.map(|place| list[place].0);
        while let Some(slot) = self.unread.first_movable(from, tier, most).filter(|slot| Some(rank(slot)) > to_beat) {
            let flow = self.read(slot);
            let place = insert(list, (rank(slot), flow));
            if self.may_go(flow, from, to) {
                return Some(place);
            }
        }
        // The flows that were read have been inserted after the known flow, so its position is unchanged.
        known
    }

    fn tier_of(&self, flow: u32) -> Tier {
        Tier { class: self.layout.class_of(flow), loses_records: self.layout.flow(flow).loses_records }
    }

    fn may_go(&self, flow: u32, from: u32, to: u32) -> bool {
        self.layout.score(flow, from).may_go_to(self.layout.score(flow, to))
    }
}

/// Flows with their indexes, in ascending order of rank.
type Ranked<'v> = VecDeque<(Rank<'v>, u32)>;

fn insert<'v>(list: &mut Ranked<'v>, candidate: (Rank<'v>, u32)) -> usize {
    let place = list.partition_point(|other| *other < candidate);
    list.insert(place, candidate);
    place
}

/// For each node, the flows that could be moved off it. The flows of a tier are grouped together and sorted by rank.
/// A node's flows are not sorted until one of them has to move.
struct Candidates<'v> {
    unsorted: Vec<Vec<u32>>,
    sorted: BTreeMap<u32, BTreeMap<Tier, Ranked<'v>>>,
}

impl<'v> Candidates<'v> {
    fn gather(planner: &Planner<'v>) -> Candidates<'v> {
        let mut unsorted = vec![Vec::new(); planner.view.nodes.len()];
        for flow in planner.layout.flows().filter(|flow| planner.free[*flow as usize]) {
            if let Some(node) = planner.layout.at(flow) {
                unsorted[node as usize].push(flow);
            }
        }
        Candidates { unsorted, sorted: BTreeMap::new() }
    }

    fn of(&mut self, planner: &Planner<'v>, node: u32, tier: Tier) -> &mut Ranked<'v> {
        let unsorted = &mut self.unsorted[node as usize];
        let candidates = self.sorted.entry(node).or_insert_with(|| {
            let mut candidates: BTreeMap<Tier, Ranked<'v>> = BTreeMap::new();
            for flow in unsorted.drain(..) {
                let list = candidates.entry(planner.tier_of(flow)).or_default();
                list.push_back((rank(planner.layout.flow(flow)), flow));
            }
            candidates.values_mut().for_each(|list| list.make_contiguous().sort_unstable());
            candidates
        });
        candidates.entry(tier).or_default()
    }

    fn put(&mut self, planner: &Planner<'v>, node: u32, flow: u32) {
        match self.sorted.get_mut(&node) {
            None => self.unsorted[node as usize].push(flow),
            Some(candidates) => {
                let list = candidates.entry(planner.tier_of(flow)).or_default();
                insert(list, (rank(planner.layout.flow(flow)), flow));
            }
        }
    }
}
