//! The result of pruning a catalog. The types are also part of the HTTP API, so they must stay stable.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The result of pruning a catalog.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct PruneView {
    /// The catalog's name.
    pub name: String,
    /// True if nothing was removed, because the request was a dry run.
    pub dry_run: bool,
    /// The IDs of the flows that are being removed, or that would be removed. Each flow is deleted once it has stopped.
    pub flows: Vec<String>,
    /// The selected flows that are not removed.
    pub kept: Vec<KeptFlowView>,
    /// The number of further flows without a row. One request examines only the first 1,000.
    pub unexamined: usize,
}

/// A flow that was selected for pruning, but is not removed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct KeptFlowView {
    /// The flow's ID.
    pub flow: String,
    /// The reason why the flow is not removed.
    pub why: String,
}
