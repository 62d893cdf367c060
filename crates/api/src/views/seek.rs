//! The API type for a change of a flow's position.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The outcome of a seek, or its preview.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct SeekView {
    /// The flow's ID.
    pub flow: String,
    /// The position from which the flow resumes.
    pub position: String,
    /// The position that the flow's node last reported; null if it is unknown. It may be a few seconds old, unless
    /// `is_previous_exact` is true.
    pub previous: Option<String>,
    /// True if `previous` is the last position that the sink committed before the seek took effect. A seek back to it
    /// then stores no earlier record twice.
    pub is_previous_exact: bool,
    /// How `position` compares with `previous`: `rewind`, `forward`, `same` or `unknown`.
    pub direction: String,
    /// What the seek may do to the flow's data.
    pub warnings: Vec<String>,
    /// True if the flow is suspended or terminated, so that the seek takes effect when the flow is resumed.
    pub waits_for_resume: bool,
    /// The revision of the flow's record; null for a dry run.
    pub revision: Option<u64>,
}
