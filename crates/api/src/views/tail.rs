//! The lines of a flow's live records.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The response header that confirms a request for raw records.
pub const TAIL_RAW_HEADER: &str = "tenure-tail-raw";

/// One line of a flow's live records. It has either `record` or `detail`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TailLine {
    /// `record` (passed to the sink), `rejected` (by the codec or the table), `skipped` (records that the viewer was too
    /// slow for), `attached` (to a holder), `interrupted` (the holder cannot be watched at the moment), `connecting` (to
    /// the source), `state` (the flow's state has changed) or `ended` (the last line). With `raw=true`, there are also
    /// `filtered`, `repeated` (a dropped duplicate), `header` (the line that names the fields) and `message` (the
    /// message around the records that `each` selects, with `...` in their place). More kinds may be added.
    pub kind: String,
    /// When the line was sent, in milliseconds since the Unix epoch.
    pub at: u64,
    /// The record as text. If the flow has `columns`, this is a JSON object of the columns, except with `raw=true` and
    /// for a record that the codec rejected. A byte that is not valid text is written as `\xNN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub record: Option<String>,
    /// Whether `record` is only the start of a long record.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub truncated: bool,
    /// The reason why the record was rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The number of records that were skipped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// The holder that the following records come from. Only an `attached` line has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// A human-readable description of a line that is not a record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}
