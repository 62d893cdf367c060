//! API types for the records and bytes that flows have stored.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::UnreadSinkView;

/// What a set of flows has stored in a range of days.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct UsageView {
    /// The first day, in UTC, such as `2027-01-01`.
    pub from: String,
    /// The last day, which is included.
    pub to: String,
    /// The total of all days.
    #[serde(flatten)]
    pub total: AmountView,
    /// The days on which records were stored, oldest first.
    pub days: Vec<DayUsageView>,
    /// The flows that have stored records, in order of ID.
    pub flows: Vec<FlowUsageView>,
    /// The sinks whose usage is unknown. The totals lack their flows.
    pub unread: Vec<UnreadSinkView>,
}

/// An amount of stored data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct AmountView {
    /// The number of stored records.
    pub records: u64,
    /// The total length of their values, as text.
    pub bytes: u64,
}

/// What the flows have stored on one day.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DayUsageView {
    /// The date in UTC.
    pub day: String,
    /// The amount.
    #[serde(flatten)]
    pub amount: AmountView,
}

/// What one flow has stored in the range of days.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FlowUsageView {
    /// The flow's ID.
    pub flow: String,
    /// The flow's labels; null if the flow has been removed.
    pub labels: Option<BTreeMap<String, String>>,
    /// The amount.
    #[serde(flatten)]
    pub amount: AmountView,
}
