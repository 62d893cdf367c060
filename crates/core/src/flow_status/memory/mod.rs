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

use std::{num::NonZeroU64, time::Duration};

use serde::{Deserialize, Serialize};

pub use self::{
    holder::{HolderMemory, LedgerFacts, RunFacts},
    server::{FlowMemory, INHERITED_SILENCE_MARGIN, RunningFlow},
};
use crate::{id::FlowId, moment::Moment, token::Token};

/// The value that represents `Moment(0)`.
const CLOCK_START: u64 = 1 << 62;

/// A point in time that, unlike a [`Moment`], may be earlier than the start of the machine's clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PastMoment(NonZeroU64);

impl PastMoment {
    /// Returns the time that is `age` before `now`.
    pub fn before(now: Moment, age: Duration) -> PastMoment {
        let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        PastMoment(NonZeroU64::new(now.0.saturating_add(CLOCK_START).saturating_sub(age)).unwrap_or(NonZeroU64::MIN))
    }

    /// Returns the time elapsed until `now`, or zero if `now` is earlier.
    pub fn age(self, now: Moment) -> Duration {
        Duration::from_millis(now.0.saturating_add(CLOCK_START).saturating_sub(self.0.get()))
    }
}

impl From<Moment> for PastMoment {
    fn from(moment: Moment) -> PastMoment {
        PastMoment::before(moment, Duration::ZERO)
    }
}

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
    /// The [origin](crate::record::Flow::origin) that `position` belongs to. `None` if the holder has not read the
    /// position from the sink yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<u64>,
    /// The position that the sink has stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<Box<str>>,
}

/// Returns the earlier of two times, or the only one that is known.
fn earliest(a: Option<PastMoment>, b: Option<PastMoment>) -> Option<PastMoment> {
    a.into_iter().chain(b).min()
}
