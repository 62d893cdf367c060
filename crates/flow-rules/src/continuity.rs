//! The rules for the two connections of a flow with `continuity`.
//!
//! A *warm reader* is a second connection to a live feed. It keeps what it reads in memory and writes nothing, until its
//! node adopts it as the flow's reader. `node::connections` decides when warm readers open, close and are adopted.
//!
//! The holder keeps the identities of its committed records in a [`CommitLog`], and announces them to the warm reader,
//! whose [`Follower`] compares the two connections. After an adoption, the writer uses the same log and a [`Matcher`] to
//! drop the records that are already stored.

mod follower;
mod log;
mod matcher;
#[cfg(test)]
mod tests;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tenure_document::{
    flow::{Document, Reason, spec::DEFAULT_SETTLE},
    moment::{Moment, Rng},
};

pub use self::{
    follower::{Announcement, Compared, Comparison, Follower, Handover},
    log::{BacklogPart, CommitLog, ComparisonBasis, LoggedBatch, MAX_LOG_RECORDS, Seen},
    matcher::{Alignment, Matcher, Sameness},
};

/// A time on a node's wall clock, in milliseconds since 1970.
pub type WallTime = i64;

/// How much later one connection may deliver a record than another, before the record counts as missed.
pub const MAX_LAG_MS: i64 = 3_000;
/// A connection need not deliver the records of its first moments, because it may not have subscribed yet.
const SUBSCRIPTION_MS: i64 = 2_000;
/// How much of the past a [`CommitLog`] keeps, before the oldest record that may still need it.
pub const LOG_PERIOD_MS: i64 = 30_000;
/// How often a holder announces its commits.
pub const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(500);
/// The time from an upstream's greeting until the subscription is assumed to have started.
pub const DELIVERY_ALLOWANCE: Duration = Duration::from_millis(1500);
/// A connection that has delivered nothing counts as subscribed after this time.
const QUIET_SUBSCRIPTION_PERIOD: Duration = Duration::from_secs(2);

/// Returns the time from which a connection is assumed to be subscribed, so that it can take over after a failure. A
/// planned change waits for the comparison. `first_frame` is when its first line or message arrived.
pub fn established_at(opened: Moment, first_frame: Option<Moment>) -> Moment {
    let quiet = opened.after(QUIET_SUBSCRIPTION_PERIOD);
    first_frame.map_or(quiet, |first| first.min(quiet)).after(DELIVERY_ALLOWANCE)
}

/// Returns the flow's `continuity.settle`.
pub fn settle(flow: &Document) -> Duration {
    flow.continuity.as_ref().and_then(|settings| settings.settle).map_or(DEFAULT_SETTLE, |span| span.0)
}

/// How a flow recognises the records that another connection has stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RepeatRule {
    /// Every record is written, and the table's unique key or `newer_by` skips the repeats.
    UniqueKey,
    /// The writer drops the records that are in the log. Without a log, it uses their positions.
    Position,
    /// The writer drops the records that are in the log. Identical records may be different ones.
    Sequence,
}

impl RepeatRule {
    /// Prefers the key, because it also works if the upstream splits its records between connections.
    pub fn of(flow: &Document) -> RepeatRule {
        match flow.drops_repeats_by_position() {
            _ if flow.sink.skips_conflicts() => RepeatRule::UniqueKey,
            true => RepeatRule::Position,
            false if flow.sink.keeps_newest() => RepeatRule::UniqueKey,
            false => RepeatRule::Sequence,
        }
    }
}

impl ComparisonBasis {
    /// Returns the values for a document.
    pub fn of(flow: &Document) -> ComparisonBasis {
        let checksum = |json: serde_json::Result<String>| Rng::from_seed(1).fork(&json.unwrap_or_default()).next_u64();
        let columns = Vec::from_iter(flow.sink.columns().map(|it| (it.label(), it.column, it.empty_as_null)));
        let tables = (Vec::from_iter(flow.sink.table_names()), flow.sink.skips_conflicts(), flow.declared_keys());
        ComparisonBasis {
            rows: checksum(serde_json::to_string(&(&flow.codec, columns, tables))),
            subscription: checksum(serde_json::to_string(&(&flow.source, &flow.params))),
        }
    }
}

/// Provides a recent time after which a node's readers have certainly run. Right after a pause of the process, they have
/// not yet read what their connections have delivered.
#[derive(Clone, Copy, Debug, Default)]
pub struct SettledClock([WallTime; 2]);

impl SettledClock {
    /// Notes the current time.
    pub fn tick(&mut self, now: WallTime) {
        if now.abs_diff(self.0[1]) >= ANNOUNCEMENT_INTERVAL.as_millis() as u64 / 2 {
            self.0 = [self.0[1].min(now), now];
        }
    }

    /// Returns the time of the tick before the latest one.
    pub fn settled(self) -> WallTime {
        self.0[0]
    }

    fn latest(self) -> WallTime {
        self.0[1]
    }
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
    /// A warm reader has had a record after its greeting, at least [`DELIVERY_ALLOWANCE`] ago. This is reported once per
    /// connection.
    HasRecords,
    /// The comparison of a warm reader with the holder's commits has a new result.
    Compared(Compared),
}

/// How an upstream delivers its records to two connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Delivery {
    /// Each connection receives every record.
    Mirrored,
    /// Each record goes to only one connection, or differs by connection.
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

/// What a holder knew about the second connection when it handed the flow over. The next holder relies on it only if the
/// two could not compare their records, for example because one node could not reach the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Coverage {
    /// Only the records can show whether the two connections overlapped.
    #[default]
    Unknown,
    /// The second connection had caught up while the holder's was still open.
    #[serde(alias = "trial")]
    Overlapped,
}
