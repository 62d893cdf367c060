//! The API type for events.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ReasonView, WhyView};

/// The response header that gives the event ID after which an event stream starts. A client that is disconnected before
/// the first event can resume from that ID.
pub const EVENTS_AFTER_HEADER: &str = "tenure-events-after";

/// An event about a flow, a catalog, a node or the coordinator.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct EventView {
    /// The event's ID. To resume after a disconnect, send it as `after` or in the `Last-Event-ID` header.
    pub id: String,
    /// The kind of event, such as `flow.assigned`. The kind `events.lost` reports that the server cannot send some of
    /// the requested events.
    pub kind: String,
    /// The store revision at which the event happened; null for events that come from a node's status report.
    pub revision: Option<u64>,
    /// The ID of the flow that the event concerns, if any.
    pub flow: Option<String>,
    /// The name of the node that the event concerns, if any.
    pub node: Option<String>,
    /// A human-readable description of the event.
    pub detail: String,
    /// The time at which this server observed the event, in Unix milliseconds. For display only.
    pub at: u64,
    /// The flow's new state, in a `flow.state` event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// The flow's condition after the event. The values are those of `condition` in the list of flows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    /// The reason for the flow's state after the event. In a `flow.data_problem` event, the data problem that has
    /// appeared, and in a `flow.data_cleared` event, the one that has cleared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ReasonView>,
    /// The labels that the flow has after the event, or had before its removal.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The reason why the flow was assigned to the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<WhyView>,
}
