//! The planner's working data structure. It looks up a flow's node, a node's load, or the best node for a flow in
//! logarithmic time.

use std::{
    collections::{BTreeSet, HashMap},
    ops::{Bound, Range},
};

use super::{
    classes::{Classes, Group},
    input::{FlowSlot, NodeSlot, PlacementInput},
    score::Score,
    tables::Tables,
};

/// A tentative placement of flows on nodes. New placements use only the nodes that accept new flows. Other nodes can
/// keep the flows that they already have.
///
/// The loads and the sizes of spread groups include all flows in `tables`, whether or not they have been added.
pub(crate) struct Layout<'v> {
    view: &'v PlacementInput,
    classes: &'v Classes,
    tables: &'v Tables,
    /// The flows that have been added. A flow's index is its position in this list.
    flows: Vec<&'v FlowSlot>,
    /// The total weight on each node.
    load: Vec<u64>,
    /// For each flow, the index of the node that it is placed on, if any.
    at: Vec<Option<u32>>,
    /// For each class, the nodes that accept new flows and are not full, least loaded first. A class is the set of
    /// nodes that meet a flow's requirements. Different requirements share a class if the same nodes meet them.
    lightest: Vec<BTreeSet<(u64, u32)>>,
    /// The spread group of each flow. Flows share a group if they have the same value for their `placement.spread`
    /// label and the same eligible nodes.
    group: Vec<Option<u32>>,
    /// The spread groups that have been added, by index.
    groups: Vec<Group>,
    group_indexes: HashMap<Group, u32>,
    /// The number of flows for each pair of spread group and node.
    group_size: HashMap<(u32, u32), u32>,
    /// A cached lower bound for each group of flows that must be spread across nodes, as `(era, count)`. Every
    /// available node holds at least `count` of the group's flows, so a search for the best node can stop at the first
    /// node with that count.
    ///
    /// The bound is updated whenever a search visits all nodes. It is valid only while its first element equals the
    /// `era` field.
    floor: Vec<(u64, u32)>,
    /// A counter that invalidates the lower bounds cached in the `floor` field. It is incremented whenever a flow
    /// leaves a node that has a capacity limit, because that node may have room for flows again.
    era: u64,
}

impl<'v> Layout<'v> {
    pub(super) fn new(view: &'v PlacementInput, classes: &'v Classes, tables: &'v Tables) -> Layout<'v> {
        let load: Vec<u64> = (0..view.nodes.len() as u32).map(|node| tables.load(node)).collect();
        let lightest = classes.all().iter().map(|nodes| {
            let nodes = nodes.iter().map(|node| (load[*node as usize], *node));
            nodes.filter(|(load, node)| has_room(&view.nodes[*node as usize], *load)).collect()
        });
        Layout {
            view,
            classes,
            tables,
            flows: Vec::with_capacity(view.flows.len()),
            at: Vec::with_capacity(view.flows.len()),
            lightest: lightest.collect(),
            load,
            group: Vec::with_capacity(view.flows.len()),
            groups: Vec::new(),
            group_indexes: HashMap::new(),
            group_size: HashMap::new(),
            floor: Vec::new(),
            era: 0,
        }
    }

    /// Adds a flow that is not in the tables, and puts it on its current node. Returns the flow's index.
    pub(super) fn add(&mut self, slot: &'v FlowSlot) -> u32 {
        let flow = self.add_counted(slot);
        if let Some(node) = slot.location.node() {
            self.put(flow, node);
        }
        flow
    }

    /// Adds a flow from the tables, which already counts against its current node. Returns the flow's index.
    pub(super) fn add_counted(&mut self, slot: &'v FlowSlot) -> u32 {
        let group = self.classes.group(slot).map(|group| self.add_group(group));
        self.group.push(group);
        self.at.push(slot.location.node());
        self.flows.push(slot);
        self.flows.len() as u32 - 1
    }

    /// Adds a spread group, unless it has been added before. Returns the group's index.
    pub(super) fn add_group(&mut self, group: Group) -> u32 {
        *self.group_indexes.entry(group).or_insert_with(|| {
            let index = self.groups.len() as u32;
            self.groups.push(group);
            self.floor.push((0, 0));
            self.group_size.extend(self.tables.group_sizes(group).map(|(node, size)| ((index, node), size)));
            index
        })
    }

    /// Returns the indexes of the flows that have been added.
    pub(super) fn flows(&self) -> Range<u32> {
        0..self.flows.len() as u32
    }

    pub(super) fn groups(&self) -> &[Group] {
        &self.groups
    }

    pub(crate) fn flow(&self, flow: u32) -> &'v FlowSlot {
        self.flows[flow as usize]
    }

    pub(crate) fn at(&self, flow: u32) -> Option<u32> {
        self.at[flow as usize]
    }

    /// Returns true if the flow's placement is still the same as in the planner's input.
    pub(crate) fn is_unmoved(&self, flow: u32) -> bool {
        self.at(flow) == self.flow(flow).location.node()
    }

    pub(crate) fn load(&self, node: u32) -> u64 {
        self.load[node as usize]
    }

    pub(crate) fn loads(&self) -> &[u64] {
        &self.load
    }

    pub(crate) fn class_of(&self, flow: u32) -> u32 {
        self.classes.of_require(self.flow(flow).require)
    }

    /// Returns the nodes that are in the class and accept new flows, including full nodes. A class is the set of nodes
    /// that meet a flow's requirements.
    pub(crate) fn nodes_of(&self, class: u32) -> &[u32] {
        self.classes.nodes(class)
    }

    /// Returns the nodes of a class that can take more flows, least loaded first. A class is the set of nodes that meet
    /// a flow's requirements. Class 0 is for flows without requirements.
    pub(crate) fn lightest(&self, class: u32) -> impl Iterator<Item = (u64, u32)> + '_ {
        self.lightest[class as usize].iter().copied()
    }

    /// Returns the entry that follows `node` in [`Layout::lightest`].
    pub(super) fn next_lightest(&self, class: u32, node: u32) -> Option<(u64, u32)> {
        let after = (Bound::Excluded((self.load(node), node)), Bound::Unbounded);
        self.lightest[class as usize].range(after).next().copied()
    }

    pub(crate) fn group_of(&self, flow: u32) -> Option<u32> {
        self.group[flow as usize]
    }

    /// Returns how many flows of the spread group are on this node.
    pub(crate) fn group_size(&self, group: u32, node: u32) -> u32 {
        self.group_size.get(&(group, node)).copied().unwrap_or(0)
    }

    /// Returns true if the node accepts new flows, meets this flow's requirements, and has capacity for it.
    pub(crate) fn may_have(&self, flow: u32, node: u32) -> bool {
        self.nodes_of(self.class_of(flow)).binary_search(&node).is_ok() && self.has_space(flow, node)
    }

    pub(crate) fn has_space(&self, flow: u32, node: u32) -> bool {
        self.flow(flow).weight <= self.room(node)
    }

    /// Returns the weight that the node can still take.
    pub(super) fn room(&self, node: u32) -> u64 {
        self.view.nodes[node as usize].capacity.map_or(u64::MAX, |most| most.saturating_sub(self.load(node)))
    }

    /// Scores a node for a flow under the current layout.
    pub(crate) fn score(&self, flow: u32, node: u32) -> Score {
        let group = self.group_of(flow).map_or(0, |group| self.group_size(group, node));
        Score { group, load: self.load(node), node }
    }

    /// Returns the score of the best node that could take the flow.
    pub(crate) fn best(&mut self, flow: u32) -> Option<Score> {
        let group = self.group_of(flow);
        let floor = group.map_or(0, |group| self.floor_of(group));
        let mut best: Option<Score> = None;
        let mut full = false;
        for (_, node) in self.lightest(self.class_of(flow)) {
            if !self.has_space(flow, node) {
                full = true;
                continue;
            }
            let score = self.score(flow, node);
            if best.is_none_or(|known| score < known) {
                best = Some(score);
            }
            if score.group <= floor {
                return best; // This is the best node. No node has fewer flows of this spread group, and the remaining nodes have a higher load.
            }
        }
        // The search covered all nodes, so no node has fewer of this group's flows than the best node. Cache that count
        // as a lower bound, unless a node was skipped for lack of capacity.
        if let (Some(group), Some(best), false) = (group, best, full) {
            self.floor[group as usize] = (self.era, best.group);
        }
        best
    }

    fn floor_of(&self, group: u32) -> u32 {
        let (era, floor) = self.floor[group as usize];
        if era == self.era { floor } else { 0 }
    }

    pub(crate) fn put(&mut self, flow: u32, node: u32) {
        self.at[flow as usize] = Some(node);
        self.weigh(node, self.load(node) + self.flow(flow).weight);
        if let Some(group) = self.group_of(flow) {
            *self.group_size.entry((group, node)).or_insert(0) += 1;
        }
    }

    pub(crate) fn take(&mut self, flow: u32) {
        let Some(node) = self.at[flow as usize].take() else { return };
        self.weigh(node, self.load(node) - self.flow(flow).weight);
        if let Some(group) = self.group_of(flow) {
            let count = self.group_size.entry((group, node)).or_insert(1);
            *count -= 1;
            let (_, floor) = &mut self.floor[group as usize];
            *floor = (*floor).min(*count);
        }
    }

    pub(crate) fn shift(&mut self, flow: u32, to: u32) {
        self.take(flow);
        self.put(flow, to);
    }

    fn weigh(&mut self, node: u32, load: u64) {
        let was = std::mem::replace(&mut self.load[node as usize], load);
        let offered = has_room(&self.view.nodes[node as usize], load);
        if load < was && self.view.nodes[node as usize].capacity.is_some() {
            self.era += 1;
        }
        for class in self.classes.of_node(node) {
            let order = &mut self.lightest[*class as usize];
            order.remove(&(was, node));
            if offered {
                order.insert((load, node));
            }
        }
    }
}

/// Returns true if the node has capacity for a flow of the minimum weight.
fn has_room(node: &NodeSlot, load: u64) -> bool {
    node.capacity.is_none_or(|most| load < most)
}
