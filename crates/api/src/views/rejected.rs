//! API types for a flow's rejected records and their replay.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// The flows whose rejected records await a replay.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct RejectedFlowsView {
    /// The flows that have such records, starting with the flow that has the most.
    pub flows: Vec<RejectedFlowView>,
    /// The total number of records in `flows`.
    pub records: u64,
    /// The sinks that could not be read. Their flows may have rejected records too.
    pub unread: Vec<UnreadSinkView>,
    /// The number of flows that have the requested labels.
    pub flows_selected: usize,
    /// The number of selected flows that keep their rejected records in a file, which is not read.
    pub flows_without_database: usize,
}

/// A flow whose rejected records await a replay.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RejectedFlowView {
    /// The flow's ID.
    pub flow: String,
    /// The number of records that await a replay.
    pub records: u64,
    /// The flow's labels.
    pub labels: BTreeMap<String, String>,
}

/// A sink that could not be read. It may be listed once for each node that writes to it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct UnreadSinkView {
    /// The type of the sink, such as `postgres`.
    pub sink: String,
    /// The IDs of the affected flows.
    pub flows: Vec<String>,
    /// The reason why the sink could not be read.
    pub error: String,
}

/// A page of a flow's rejected records.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RejectedPage {
    /// The flow's ID.
    pub flow: String,
    /// The number of rejected records that the sink keeps for the flow.
    pub total: u64,
    /// The replay that is in progress, if any.
    pub replay: Option<PendingReplayView>,
    /// The records, newest first.
    pub records: Vec<RejectedView>,
    /// Pass this value as `before` to get older records; null on the last page.
    pub next: Option<String>,
}

/// A replay that has not finished.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PendingReplayView {
    /// The number of records that have not been replayed yet.
    pub remaining: u64,
}

/// A record that could not be stored as a row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RejectedView {
    /// The record's ID in `tenure_rejected`.
    pub id: String,
    /// When the record was rejected, in RFC 3339.
    pub at: String,
    /// `at` in Unix milliseconds.
    pub at_ms: i64,
    /// The reason why the record was rejected.
    pub error: String,
    /// The record as text, or its row if the table rejected it. A byte that is not valid UTF-8 is written as `\xNN`.
    pub record: String,
    /// The full length of the record in bytes.
    pub length: u64,
    /// False if the sink kept only the start of a long record.
    pub is_complete: bool,
    /// The number of identical records that this entry stands for. Missing if there was only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// The part of the flow that rejected the record: `source`, `codec` or `table`. The value `cut_off` marks a record
    /// that a disconnect has cut off, and `loss` a notice of messages that a broker has lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stage: Option<String>,
    /// The record from which a row that the table rejected was made, if it was stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<String>,
    /// What a replay needs besides the record, such as its CSV `header` or its `index` in an `each` array.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub context: Option<Value>,
}

/// A replay that was requested.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ReplayView {
    /// The flow's ID.
    pub flow: String,
    /// The number of records to replay. If it is 0, nothing was changed.
    pub records: u64,
    /// The fencing token of the newest record to replay. Pass it as `through` to follow the replay. Null if there is
    /// nothing to replay.
    pub through: Option<String>,
}

/// The progress of a replay.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ReplayProgressView {
    /// The flow's ID.
    pub flow: String,
    /// Whether the flow has a replay that has neither finished nor been cancelled.
    pub is_pending: bool,
    /// The number of records that have not been replayed.
    pub remaining: u64,
    /// The number of the flow's rejected records, including those that were rejected again or for the first time since
    /// the replay began.
    pub total: u64,
}
