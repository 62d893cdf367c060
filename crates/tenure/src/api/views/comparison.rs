//! Tenure's placement beside hashing.

use serde::{Deserialize, Serialize};
use tenure_core::placement::{
    PlacementInput,
    hashing::{Compared, PlacementMethod, compare},
};
use utoipa::ToSchema;

/// What a plan can be compared with.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize, ToSchema, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum CompareWith {
    /// Three ways to hash flows to nodes.
    Hashing,
}

/// What each method makes of the same flows and nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ComparisonView {
    /// How many flows are to run.
    pub flows: usize,
    /// The nodes that run flows.
    pub nodes: Vec<String>,
    /// Tenure first.
    pub methods: Vec<MethodView>,
}

/// One way to place flows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct MethodView {
    /// Its name.
    pub name: String,
    /// Of each node.
    pub weights: Vec<u64>,
    /// Of each node, by its flows' last seconds; all 0 if nothing was measured.
    pub bytes_per_second: Vec<u64>,
    /// When the last node goes.
    pub node_goes: ChurnView,
    /// When one like it comes.
    pub node_comes: ChurnView,
    /// Flows on nodes that lack what they require.
    pub misplaced: usize,
    /// Nodes above their capacity.
    pub overfull: usize,
    /// Flows that fit on no node.
    pub unplaced: usize,
}

/// What a change of the nodes costs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ChurnView {
    /// So many flows move.
    pub moved: usize,
    /// So many had to: those of the node that goes, or an even share for the one that comes.
    pub needed: usize,
}

impl ComparisonView {
    /// `rates` has the bytes a second of each flow, or nothing.
    pub fn of(input: &PlacementInput, rates: &[u64]) -> ComparisonView {
        let methods =
            compare(input, |flow| rates.get(flow).copied().unwrap_or(0)).into_iter().map(MethodView::from).collect();
        ComparisonView {
            flows: input.flows.len(),
            nodes: input.nodes.iter().map(|node| node.name.to_string()).collect(),
            methods,
        }
    }

    /// True if any data flows.
    pub fn is_measured(&self) -> bool {
        self.methods.iter().flat_map(|method| &method.bytes_per_second).any(|rate| *rate > 0)
    }
}

impl From<Compared> for MethodView {
    fn from(Compared { method, weights, loads, goes, comes, misplaced, overfull, unplaced }: Compared) -> MethodView {
        let name = match method {
            PlacementMethod::Planner => "Tenure",
            PlacementMethod::Consistent => "consistent hashing",
            PlacementMethod::Bounded => "bounded loads, 1.1",
            PlacementMethod::Modulo => "hash modulo nodes",
        };
        let [node_goes, node_comes] = [goes, comes].map(|(moved, needed)| ChurnView { moved, needed });
        MethodView {
            name: name.to_owned(),
            weights,
            bytes_per_second: loads,
            node_goes,
            node_comes,
            misplaced,
            overfull,
            unplaced,
        }
    }
}
