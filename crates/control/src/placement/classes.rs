//! Groups requirements into classes. A class is the set of nodes that accept new flows and meet a flow's requirements.
//! Different requirements share a class if the same nodes meet them.

use std::collections::HashMap;

use super::input::{FlowSlot, PlacementInput};

/// Identifies a spread group: the flows that have the same value for their `placement.spread` label and the same class.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct Group {
    pub(super) spread: u32,
    pub(super) class: u32,
}

/// The classes of one [`PlacementInput`], numbered in the order of its requirements. Class 0 is for flows without
/// requirements.
#[derive(Debug, Default)]
pub(super) struct Classes {
    /// For each class, its nodes in ascending order.
    nodes: Vec<Vec<u32>>,
    /// For each node, the classes that it belongs to, in ascending order.
    by_node: Vec<Vec<u32>>,
    /// For each set of requirements, its class.
    by_require: Vec<u32>,
    by_nodes: HashMap<Vec<u32>, u32>,
}

impl Classes {
    pub(super) fn of(view: &PlacementInput) -> Classes {
        let mut classes = Classes { by_node: vec![Vec::new(); view.nodes.len()], ..Classes::default() };
        classes.extend(view);
        classes
    }

    /// Classifies the requirements that were appended to `view` since the last call.
    pub(super) fn extend(&mut self, view: &PlacementInput) {
        for require in &view.requires[self.by_require.len()..] {
            let open = (0..).zip(&view.nodes).filter(|(_, node)| node.state.takes() && node.has(require));
            let class = *self.by_nodes.entry(open.map(|(node, _)| node).collect()).or_insert_with_key(|open| {
                let class = self.nodes.len() as u32;
                open.iter().for_each(|node| self.by_node[*node as usize].push(class));
                self.nodes.push(open.clone());
                class
            });
            self.by_require.push(class);
        }
    }

    /// Returns the nodes of every class.
    pub(super) fn all(&self) -> &[Vec<u32>] {
        &self.nodes
    }

    pub(super) fn nodes(&self, class: u32) -> &[u32] {
        &self.nodes[class as usize]
    }

    pub(super) fn of_node(&self, node: u32) -> &[u32] {
        &self.by_node[node as usize]
    }

    pub(super) fn of_require(&self, require: u32) -> u32 {
        self.by_require[require as usize]
    }

    pub(super) fn group(&self, flow: &FlowSlot) -> Option<Group> {
        flow.spread.map(|spread| Group { spread, class: self.of_require(flow.require) })
    }
}
