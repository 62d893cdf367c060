//! What the readers of a flow with `continuity` report to their node, and when.
//!
//! A *warm reader* is a second connection to a live feed. It keeps what it reads in memory and writes nothing, until its
//! node adopts it as the flow's reader. `node::connections` decides when warm readers open, close and are adopted.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tenure_document::{flow::Reason, moment::Moment};

/// How much later one connection may deliver a record than another. This also covers the time between an upstream's
/// greeting and the start of the subscription.
pub const DELIVERY_ALLOWANCE: Duration = Duration::from_millis(1500);
/// A connection that has delivered nothing counts as subscribed after this time.
pub const QUIET_SUBSCRIPTION_PERIOD: Duration = Duration::from_secs(2);
/// An established connection without a record replaces another once that one has had no record for this long either.
pub const QUIET_FEED_PERIOD: Duration = Duration::from_millis(3500);
/// Records that arrive this soon after a connection opens may be a snapshot that only this connection receives.
pub const SNAPSHOT_PERIOD: Duration = Duration::from_secs(1);

/// Returns the time from which a connection is assumed to be subscribed. Only a record proves that, so a planned change
/// also waits for [`ReaderEvent::HasRecords`]. `first_frame` is when its first line or message arrived.
pub fn established_at(opened: Moment, first_frame: Option<Moment>) -> Moment {
    let quiet = opened.after(QUIET_SUBSCRIPTION_PERIOD);
    first_frame.map_or(quiet, |first| first.min(quiet)).after(DELIVERY_ALLOWANCE)
}

/// Identifies a reader within one process. It stays the same when the reader reconnects or is adopted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReaderId(pub u64);

/// An event that a reader of a flow with `continuity` reports at once, whatever the state of the flow's sink.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReaderEvent {
    /// A connection has opened.
    Opened,
    /// The connection has reached [`established_at`].
    Established,
    /// The connection has ended, or an attempt to connect has failed.
    Ended(Reason),
    /// The connection has delivered a message that matches `renew_on`. This is reported once per connection.
    RenewalAnnounced,
    /// A warm reader has a record that would become a row. The record arrived after
    /// [`SNAPSHOT_PERIOD`] and at least [`DELIVERY_ALLOWANCE`] ago. This is reported once per connection.
    HasRecords,
    /// The flow's reader has had no such record for [`QUIET_FEED_PERIOD`]. This is reported only in response to
    /// `Effect::CheckSilence`.
    Quiet,
    /// The writer has compared an adopted reader's records with the sink. The value is `None` if that showed nothing.
    Compared(Option<Delivery>),
}

/// How an upstream delivers its records to two connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Delivery {
    /// Each connection receives every record.
    Mirrored,
    /// Each record goes to only one connection.
    Split,
}

/// A property of an upstream that restricts a flow's second connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UpstreamFinding {
    /// The upstream allows only one connection.
    Limit(ConnectionLimit),
    /// See [`Delivery::Split`].
    Split,
}

/// How an upstream enforces a single connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConnectionLimit {
    /// The upstream refuses or closes the second connection.
    RefusesSecond,
    /// The upstream closes the first connection when a second one opens.
    DropsFirst,
}

/// What a node knows about the time before an adopted reader took over.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Coverage {
    /// Only the records can show whether the two connections overlapped.
    #[default]
    Unknown,
    /// The previous holder was lost, and the connection was established while that holder was certainly alive.
    Outlived,
    /// The connection was established while the previous one was still open.
    Overlapped,
    /// Like `Overlapped`. In addition, the previous connection stayed open until after [`ReaderEvent::HasRecords`], and
    /// its records are stored. If none of the adopted reader's records is a repeat, the upstream splits its records.
    Trial,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_counts_as_established_shortly_after_its_first_message() {
        let at = |first_frame: Option<u64>| established_at(Moment(1_000), first_frame.map(Moment)).0;
        assert_eq!([at(Some(1_200)), at(None), at(Some(4_000))], [2_700, 4_500, 4_500]);
    }
}
