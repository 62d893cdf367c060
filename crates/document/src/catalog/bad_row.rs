//! The rows of a list that yield no flow.

use serde::{Deserialize, Serialize};

use crate::id::FlowId;

/// A row that cannot be converted to a flow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BadRow {
    /// The ID of the row's flow, or `None` if the row has no valid ID.
    pub flow: Option<FlowId>,
    /// A description of the problem, for the user.
    pub why: String,
    /// Set if the row has an ID that is not a valid flow ID. Holds that ID, trimmed and in lower case. `flow` is `None`
    /// in this case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invalid_id: Option<String>,
}

impl BadRow {
    /// Creates a bad row that has a valid ID.
    pub fn of(flow: FlowId, why: String) -> BadRow {
        BadRow { flow: Some(flow), why, invalid_id: None }
    }

    /// True if the row has no ID, not even an invalid one. Such a row could belong to any of the catalog's flows.
    pub fn lacks_id(&self) -> bool {
        self.flow.is_none() && self.invalid_id.is_none()
    }
}
