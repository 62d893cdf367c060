//! The API type for backlogs.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tenure_document::id::NodeName;
use tenure_flow_rules::backlog::BacklogStatus;
use utoipa::ToSchema;

/// The records of live feeds that are waiting for a sink, for a flow, a node or the cluster. Nodes report a backlog
/// once it is about 3 seconds old, and then every 5 seconds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct BacklogView {
    /// The number of lines or messages that are waiting.
    pub records: u64,
    /// Their size in bytes.
    pub bytes: u64,
    /// How long the oldest one has been waiting, in milliseconds.
    pub age_ms: u64,
    /// The estimated time until the first backlog is full, in milliseconds. Null if no growth has been measured.
    pub full_in_ms: Option<u64>,
    /// The number of lines or messages that were dropped. A node reports a flow's count until an hour after the flow's
    /// latest drop. The gap ledger has the permanent record.
    pub dropped: u64,
    /// Milliseconds since the latest drop; null if there was none.
    pub last_drop_age_ms: Option<u64>,
    /// The nodes on which records are waiting. They may include earlier holders of a flow.
    pub nodes: Vec<String>,
}

impl BacklogView {
    /// Adds up the backlogs on several nodes. Returns `None` if there are none.
    pub(crate) fn sum<'a>(parts: impl IntoIterator<Item = (&'a NodeName, BacklogStatus)>) -> Option<BacklogView> {
        let parts = Vec::from_iter(parts);
        let total = parts.iter().map(|(_, backlog)| *backlog).reduce(BacklogStatus::plus)?;
        let milliseconds = |span: Duration| span.as_millis() as u64;
        Some(BacklogView {
            records: total.records,
            bytes: total.bytes,
            age_ms: milliseconds(total.age),
            full_in_ms: total.full_in.map(milliseconds),
            dropped: total.dropped,
            last_drop_age_ms: total.since_drop.map(milliseconds),
            nodes: parts.iter().filter(|(_, backlog)| backlog.records > 0).map(|(node, _)| node.to_string()).collect(),
        })
    }
}
