//! What is remembered about a flow beyond one run of its pipeline: the time of its last record, its position, and the
//! start of its outage.
//!
//! | Where | Outlives | Type |
//! | --- | --- | --- |
//! | The holder | Reconnects | [`HolderMemory`] |
//! | Each server | Moves, node failures and suspension | [`FlowMemory`] |
//! | The sink's gap ledger | Restarts of the whole cluster | [`LedgerFacts`] |
//!
//! The holder passes its own facts and the ledger's to the servers, as [`HolderFacts`]. Only the servers know about
//! earlier holders, so they decide whether a silence that began before a move makes the flow `quiet`.

mod holder;
mod server;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};
use tenure_document::{id::FlowId, token::Token};

pub use self::{
    holder::{HolderMemory, LedgerFacts, RunFacts},
    server::{FlowMemory, INHERITED_SILENCE_MARGIN, RunningFlow},
};
use super::past_moment::PastMoment;

/// What a holder knows about a flow's past. It accompanies the status of a flow that is not running or has just
/// changed, and is sent once more when the flow leaves the node. All ages are measured at the time of the report.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HolderFacts {
    /// The ID of the flow.
    pub flow: FlowId,
    /// The holder's latest fencing token for the flow.
    pub token: Token,
    /// Milliseconds since the holder first started the flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_ms: Option<u64>,
    /// Whether the flow was stopped until the holder started it, so that no record was expected before.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_resumed: bool,
    /// Milliseconds since the holder last received a record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_record_ms: Option<u64>,
    /// Milliseconds since the last commit of an earlier holder, according to the gap ledger.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_commit_ms: Option<u64>,
    /// Milliseconds since the current outage began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub down_ms: Option<u64>,
    /// The code of the outage's latest failure, and the milliseconds since the flow began to fail with that code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<(Box<str>, u64)>,
    /// The [origin](crate::store_entry::Flow::origin) that `position` belongs to. `None` if the holder has not read the
    /// position from the sink yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<u64>,
    /// The position that the sink has stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<Box<str>>,
    /// The position that the latest seek has replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced: Option<Box<ReplacedPosition>>,
}

/// The position that a seek or `--from-start` has replaced. It is known once the flow's previous run has ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplacedPosition {
    /// The [origin](crate::store_entry::Flow::origin) that has replaced the position.
    pub origin: u64,
    /// The last position that the sink has committed. `None` if there was none, or if the holder is not certain of it.
    pub position: Option<Box<str>>,
}

/// Returns the earlier of two times, or the only one that is known.
fn earliest(a: Option<PastMoment>, b: Option<PastMoment>) -> Option<PastMoment> {
    a.into_iter().chain(b).min()
}
