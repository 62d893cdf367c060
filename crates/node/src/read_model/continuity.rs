//! Keeps count of the second connections of flows with `continuity`. Other flows have no entry.

use std::collections::BTreeMap;

use tenure_control::{cluster_state::ClusterState, flow_status::continuity::ContinuityStatus, store_entry::Flow};
use tenure_document::id::{FlowId, NodeName};

/// The numbers of standbys and overlapping moves, for the cluster and for each node.
#[derive(Debug, Default)]
pub struct ContinuityCounts {
    flows: BTreeMap<FlowId, Counted>,
    nodes: BTreeMap<NodeName, ContinuityOnNode>,
    wanted: u64,
    ready: u64,
}

/// The second connections that concern one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ContinuityOnNode {
    /// The number of standbys on the node.
    pub standbys: u64,
    /// The total weight of those standbys.
    pub standby_weight: u64,
    /// The number of the node's flows that keep running until the target of their move is ready.
    pub overlapping_moves: u64,
}

/// What one flow adds to the counts.
#[derive(Debug)]
struct Counted {
    needs_standby: bool,
    is_ready: bool,
    standby: Option<NodeName>,
    overlapping_holder: Option<NodeName>,
    weight: u64,
}

impl ContinuityCounts {
    /// Returns the number of flows that should run and have the mode `standby`.
    pub fn standbys_wanted(&self) -> u64 {
        self.wanted
    }

    /// Returns how many of those flows have a second connection that could take over now.
    pub fn standbys_ready(&self) -> u64 {
        self.ready
    }

    /// Returns the counts of one node.
    pub fn on_node(&self, node: &NodeName) -> ContinuityOnNode {
        self.nodes.get(node).copied().unwrap_or_default()
    }

    /// Counts a flow again, after a change to its record, its assignment or the node of its second connection.
    pub(super) fn set(&mut self, records: &ClusterState, id: &FlowId, flow: &Flow) {
        self.remove(id);
        let Some(status) = ContinuityStatus::of(records, flow) else { return };
        let standby = status.standby().filter(|standby| records.is_live(&standby.node, standby.session));
        let counted = Counted {
            needs_standby: status.needs_standby,
            is_ready: status.needs_standby && status.is_second_ready(),
            standby: standby.map(|standby| standby.node.clone()),
            overlapping_holder: status.overlapping_holder().cloned(),
            weight: flow.weight(),
        };
        self.apply(&counted, u64::saturating_add);
        self.flows.insert(id.clone(), counted);
    }

    pub(super) fn remove(&mut self, id: &FlowId) {
        if let Some(counted) = self.flows.remove(id) {
            self.apply(&counted, u64::saturating_sub);
        }
    }

    /// Adds a flow to the totals or subtracts it, depending on `operation`.
    fn apply(&mut self, counted: &Counted, operation: fn(u64, u64) -> u64) {
        self.wanted = operation(self.wanted, u64::from(counted.needs_standby));
        self.ready = operation(self.ready, u64::from(counted.is_ready));
        let standby = counted.standby.iter().map(|node| (node, 1, counted.weight, 0));
        let holder = counted.overlapping_holder.iter().map(|node| (node, 0, 0, 1));
        for (node, standbys, weight, moves) in standby.chain(holder) {
            let totals = self.nodes.entry(node.clone()).or_default();
            totals.standbys = operation(totals.standbys, standbys);
            totals.standby_weight = operation(totals.standby_weight, weight);
            totals.overlapping_moves = operation(totals.overlapping_moves, moves);
            if *totals == ContinuityOnNode::default() {
                self.nodes.remove(node);
            }
        }
    }
}
