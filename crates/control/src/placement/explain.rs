//! Explains why a flow cannot be placed on any node.

use std::fmt;

use tenure_document::{
    features::Features,
    flow::{Reason, reason::Code},
    id::NodeName,
    release::Release,
};

use super::{
    input::{Labels, PlacementInput, SlotState},
    layout::Layout,
};

/// The reason why a flow cannot be placed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NoPlace {
    /// The cluster has no live node with a role that runs flows.
    NoNodes,
    /// No node has all of the required labels.
    Labels {
        /// The labels that no node has, or all required labels if `together` is set.
        missing: Labels,
        /// True if every label exists on some node, but no single node has them all.
        together: bool,
    },
    /// The nodes with the required labels run a release that is too old to read the flow's record.
    Older {
        /// The oldest release that can read the record.
        needs: Release,
    },
    /// The nodes with the required labels and release were built without a feature that the flow needs.
    NotBuilt {
        /// The features that the flow needs.
        needs: Features,
    },
    /// The nodes that meet the flow's requirements are not accepting flows.
    Closed {
        /// The first few eligible nodes, with their states.
        nodes: Vec<(NodeName, SlotState)>,
        /// The total number of eligible nodes.
        count: usize,
    },
    /// No eligible node has enough free capacity.
    Full {
        /// The flow's weight.
        weight: u64,
        /// The number of eligible nodes.
        count: usize,
        /// The eligible node with the most free capacity.
        node: NodeName,
        /// The free capacity of `node`.
        left: u64,
    },
}

/// Maximum number of nodes that an explanation lists by name.
const MAX_NAMED_NODES: usize = 3;

impl NoPlace {
    /// Converts this into the reason shown for a flow that should be running but is not.
    pub fn reason(&self) -> Reason {
        Reason::new(Code::NoNode, self.to_string())
    }

    /// Works out why no node can take this flow, given the planned placement in `layout`.
    pub(crate) fn find(view: &PlacementInput, layout: &Layout<'_>, flow: u32) -> NoPlace {
        let require = &view.requires[layout.flow(flow).require as usize];
        if view.nodes.is_empty() {
            return NoPlace::NoNodes;
        }
        let open = layout.nodes_of(layout.class_of(flow));
        if !open.is_empty() {
            return full(view, layout, flow, open);
        }
        let eligible = || view.nodes.iter().filter(|node| node.has(require));
        let count = eligible().count();
        if count > 0 {
            let nodes = eligible().take(MAX_NAMED_NODES).map(|node| (node.name.clone(), node.state)).collect();
            return NoPlace::Closed { nodes, count };
        }
        // This happens only for an operator's request, where the view contains just the requested node.
        if let Some(node) = view.nodes.iter().find(|node| require.excluded.contains(&node.name)) {
            return NoPlace::Closed { nodes: vec![(node.name.clone(), SlotState::Unfit)], count: 1 };
        }
        if view.nodes.iter().any(|node| node.is_labelled(&require.labels) && node.release >= require.release) {
            return NoPlace::NotBuilt { needs: require.features };
        }
        match view.nodes.iter().any(|node| node.is_labelled(&require.labels)) {
            true => NoPlace::Older { needs: require.release },
            false => labels(view, &require.labels),
        }
    }
}

fn full(view: &PlacementInput, layout: &Layout<'_>, flow: u32, open: &[u32]) -> NoPlace {
    let left = |node: u32| layout.room(node);
    let widest = open.iter().copied().max_by_key(|node| (left(*node), std::cmp::Reverse(*node))).unwrap_or(0);
    NoPlace::Full {
        weight: layout.flow(flow).weight,
        count: open.len(),
        node: view.nodes[widest as usize].name.clone(),
        left: left(widest),
    }
}

fn labels(view: &PlacementInput, require: &Labels) -> NoPlace {
    let nowhere =
        |(key, value): &(&String, &String)| !view.nodes.iter().any(|node| node.labels.get(*key) == Some(*value));
    let missing: Labels = require.iter().filter(nowhere).map(|(k, v)| (k.clone(), v.clone())).collect();
    let together = missing.is_empty();
    NoPlace::Labels { missing: if together { require.clone() } else { missing }, together }
}

impl fmt::Display for NoPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NoPlace::NoNodes => f.write_str("no live node runs flows; start one with --role all or --role worker"),
            NoPlace::Labels { missing, together } => {
                let list: Vec<String> = missing.iter().map(|(key, value)| format!("{key}={value}")).collect();
                let (of, list) = (if *together { "all of " } else { "" }, list.join(", "));
                write!(f, "no live node has {of}the label {list}")
            }
            NoPlace::Older { needs } => {
                write!(
                    f,
                    "the flow's document needs release {needs} or later, but all otherwise eligible nodes \
                     run an older release"
                )
            }
            NoPlace::NotBuilt { needs } => write!(
                f,
                "the flow needs the feature {needs}, but no otherwise eligible node was built with it; {}",
                needs.remedy()
            ),
            NoPlace::Closed { nodes, count } => {
                let list: Vec<String> = nodes.iter().map(|(node, state)| format!("{node} is {state}")).collect();
                write!(f, "no eligible node is accepting flows: {}", list.join(", "))?;
                if *count > nodes.len() { write!(f, " and {} more", count - nodes.len()) } else { Ok(()) }
            }
            NoPlace::Full { weight, count, node, left } => write!(
                f,
                "no eligible node has enough free capacity for the flow's weight of {weight} (eligible \
                 nodes: {count}; most free capacity: {left}, on {node})"
            ),
        }
    }
}

impl fmt::Display for SlotState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SlotState::Open => "open",
            SlotState::Cordoned => "cordoned",
            SlotState::Unfit => "failing its checks",
            SlotState::Probation => "waiting after a lost session",
            SlotState::Draining => "draining",
            SlotState::Leaving => "leaving",
        })
    }
}
