//! The layout that a plan is worked out on: who sits where, how heavy each node is, and which node
//! is the best for a flow, each in logarithmic time.

use std::collections::{BTreeSet, HashMap};

use super::{
    input::{FlowSlot, Location, NodeSlot, PlacementInput},
    score::Score,
};

/// See the module's head. Only open nodes are ever offered; a closed one may be sat in.
pub(crate) struct Layout<'v> {
    view: &'v PlacementInput,
    /// The weight in each node.
    load: Vec<u64>,
    /// Where each flow is.
    at: Vec<Option<u32>>,
    /// By class: the open nodes that its flows may have and that are not full, lightest first. A
    /// class is one set of nodes; requirements that the same nodes satisfy share it.
    lightest: Vec<BTreeSet<(u64, u32)>>,
    /// By class: all its nodes, in order.
    nodes: Vec<Vec<u32>>,
    /// By node: the classes it is in.
    member: Vec<Vec<u32>>,
    /// By requirement: its class.
    class: Vec<u32>,
    /// By flow: its spread group, the flows of one spread value within one class.
    group: Vec<Option<u32>>,
    /// By spread group and node: how many.
    group_size: HashMap<(u32, u32), u32>,
    /// By spread group: no room that is offered to it has fewer. A lower bound, raised when a search proves
    /// it, so that most searches end early; good only for the era that it was proved in.
    floor: Vec<(u64, u32)>,
    /// Rises when a node with a limit gets lighter: it may be offered again.
    era: u64,
}

impl<'v> Layout<'v> {
    pub(crate) fn new(view: &'v PlacementInput) -> Layout<'v> {
        let mut layout = Layout {
            view,
            load: vec![0; view.nodes.len()],
            at: vec![None; view.flows.len()],
            lightest: Vec::new(),
            nodes: Vec::new(),
            member: vec![Vec::new(); view.nodes.len()],
            class: Vec::with_capacity(view.requires.len()),
            group: Vec::with_capacity(view.flows.len()),
            group_size: HashMap::new(),
            floor: Vec::new(),
            era: 0,
        };
        layout.classify();
        layout.gather();
        layout
    }

    fn classify(&mut self) {
        let mut known: HashMap<Vec<u32>, u32> = HashMap::new();
        for require in &self.view.requires {
            let nodes = self.view.nodes.iter().enumerate();
            let open: Vec<u32> =
                nodes.filter(|(_, r)| r.state.takes() && r.has(require)).map(|(i, _)| i as u32).collect();
            let class = *known.entry(open).or_insert_with_key(|open| {
                self.nodes.push(open.clone());
                self.nodes.len() as u32 - 1
            });
            self.class.push(class);
        }
        for (class, nodes) in self.nodes.iter().enumerate() {
            nodes.iter().for_each(|node| self.member[*node as usize].push(class as u32));
            let with_room = nodes.iter().filter(|node| has_room(&self.view.nodes[**node as usize], 0));
            self.lightest.push(with_room.map(|node| (0, *node)).collect());
        }
    }

    fn gather(&mut self) {
        let mut known: HashMap<(u32, u32), u32> = HashMap::new();
        for flow in &self.view.flows {
            let key = flow.spread.map(|spread| (spread, self.class[flow.require as usize]));
            let next = known.len() as u32;
            self.group.push(key.map(|key| *known.entry(key).or_insert(next)));
        }
        self.floor = vec![(0, 0); known.len()];
    }

    pub(crate) fn flow(&self, flow: u32) -> &'v FlowSlot {
        &self.view.flows[flow as usize]
    }

    pub(crate) fn at(&self, flow: u32) -> Option<u32> {
        self.at[flow as usize]
    }

    /// True if the flow is where the view has it.
    pub(crate) fn is_unmoved(&self, flow: u32) -> bool {
        let before = match self.flow(flow).location {
            Location::Nowhere(_) => None,
            Location::On { node, .. } | Location::MovingTo(node) => Some(node),
        };
        self.at(flow) == before
    }

    pub(crate) fn load(&self, node: u32) -> u64 {
        self.load[node as usize]
    }

    pub(crate) fn loads(&self) -> &[u64] {
        &self.load
    }

    pub(crate) fn class_of(&self, flow: u32) -> u32 {
        self.class[self.flow(flow).require as usize]
    }

    /// All open nodes of a class, full or not.
    pub(crate) fn nodes_of(&self, class: u32) -> &[u32] {
        &self.nodes[class as usize]
    }

    /// The open nodes of a class that are not full, lightest first. Class 0 requires nothing.
    pub(crate) fn lightest(&self, class: u32) -> impl Iterator<Item = (u64, u32)> + '_ {
        self.lightest[class as usize].iter().copied()
    }

    pub(crate) fn group_of(&self, flow: u32) -> Option<u32> {
        self.group[flow as usize]
    }

    /// How many of that spread group are in that node.
    pub(crate) fn group_size(&self, group: u32, node: u32) -> u32 {
        self.group_size.get(&(group, node)).copied().unwrap_or(0)
    }

    /// True if the node is open to the flow and has space for it.
    pub(crate) fn may_have(&self, flow: u32, node: u32) -> bool {
        self.nodes_of(self.class_of(flow)).binary_search(&node).is_ok() && self.has_space(flow, node)
    }

    pub(crate) fn has_space(&self, flow: u32, node: u32) -> bool {
        let weight = self.flow(flow).weight;
        self.view.nodes[node as usize].capacity.is_none_or(|most| self.load(node).saturating_add(weight) <= most)
    }

    /// How good a node is for a flow, as things are now.
    pub(crate) fn score(&self, flow: u32, node: u32) -> Score {
        let group = self.group_of(flow).map_or(0, |group| self.group_size(group, node));
        Score { group, load: self.load(node), node }
    }

    /// The best node for a flow that is nowhere.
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
                return best; // No node has fewer, and those that follow are heavier.
            }
        }
        // Every node was looked at: that proves the floor, unless some were passed over.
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
        for class in &self.member[node as usize] {
            let order = &mut self.lightest[*class as usize];
            order.remove(&(was, node));
            if offered {
                order.insert((load, node));
            }
        }
    }
}

/// True if at least the lightest flow has space.
fn has_room(node: &NodeSlot, load: u64) -> bool {
    node.capacity.is_none_or(|most| load < most)
}
