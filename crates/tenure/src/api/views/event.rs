//! What happens.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ReasonView, WhyView};

/// Something that happened.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct EventView {
    /// Where to go on after a break: give it as `after`, or in `Last-Event-ID`.
    pub id: String,
    /// What kind, such as `flow.assigned`.
    pub kind: String,
    /// The revision it happened at; null for what a node reported.
    pub revision: Option<u64>,
    /// The flow it is about.
    pub flow: Option<String>,
    /// The node it is about.
    pub node: Option<String>,
    /// For people.
    pub detail: String,
    /// When this server heard of it, in milliseconds since 1970, for people.
    #[serde(default)]
    pub at: u64,
    /// How the flow is doing since; see the list of flows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    /// Why it is doing so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ReasonView>,
    /// Why it came to the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<WhyView>,
}
