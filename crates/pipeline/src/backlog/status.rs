//! The measurements that a node reports about its backlogs.

use std::collections::BTreeMap;

use tenure_document::id::FlowId;
use tenure_flow_rules::backlog::BacklogStatus;

/// The state of a node's backlogs.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct NodeBacklogs {
    /// The flows whose records are delayed or were recently dropped, including flows that the node no longer holds.
    pub flows: BTreeMap<FlowId, BacklogStatus>,
    /// The number of records that this process has dropped.
    pub dropped: u64,
    /// The size of the entries in memory.
    pub memory_bytes: u64,
    /// The size of the spool's files.
    pub spool_bytes: u64,
    /// The room that is left in memory and in the spool.
    pub free_bytes: u64,
    /// The size of the damaged parts that this process has found in the spool.
    pub damaged_bytes: u64,
    /// Why the spool cannot be written.
    pub spool_error: Option<String>,
}

impl NodeBacklogs {
    /// Returns the sum of the flows' backlogs, with the highest age and the shortest time until one is full.
    pub fn total(&self) -> BacklogStatus {
        let sum = self.flows.values().copied().fold(BacklogStatus::default(), BacklogStatus::plus);
        BacklogStatus { dropped: self.dropped, ..sum }
    }
}
