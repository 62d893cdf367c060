//! The size of a backlog, and the warnings that follow from one measurement of it.

use std::time::Duration;

use tenure_document::flow::{Reason, reason::Code};

use crate::{gap::LeftBacklog, symptom::STALL_REPORT_DELAY};

/// How long dropped records and damage to the spool cause a warning.
pub const LOSS_WARNING_PERIOD: Duration = Duration::from_secs(600);
/// A backlog is nearly full if its room lasts for less than this.
const NEARLY_FULL_THRESHOLD: Duration = Duration::from_secs(900);

const DROPPING: &str = "the backlog is full, so new records are dropped";
const DROPPED: &str = "records were dropped from the backlog in the last ten minutes";

/// The size of one flow's backlog on one node, or the sum for several flows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BacklogStatus {
    /// The number of lines or messages that are waiting.
    pub records: u64,
    /// Their size.
    pub bytes: u64,
    /// How long the oldest one has been waiting.
    pub age: Duration,
    /// The time until records are dropped, at the current rate of growth. `None` if the backlog is not growing.
    pub full_in: Option<Duration>,
    /// The number of lines or messages that were dropped.
    pub dropped: u64,
    /// The time since the latest drop.
    pub since_drop: Option<Duration>,
    /// What the flow's next holder must expect if this node, which holds the flow, dies. A sum has no value.
    pub left: Option<LeftBacklog>,
}

impl BacklogStatus {
    /// Returns the sum of two backlogs, with the higher age and the shorter time until one is full.
    #[must_use]
    pub fn plus(self, other: BacklogStatus) -> BacklogStatus {
        BacklogStatus {
            records: self.records.saturating_add(other.records),
            bytes: self.bytes.saturating_add(other.bytes),
            age: self.age.max(other.age),
            full_in: self.full_in.into_iter().chain(other.full_in).min(),
            dropped: self.dropped.saturating_add(other.dropped),
            since_drop: self.since_drop.into_iter().chain(other.since_drop).min(),
            left: None,
        }
    }

    /// True if records were dropped within the last [`LOSS_WARNING_PERIOD`].
    pub fn has_recent_drop(&self) -> bool {
        self.since_drop.is_some_and(|since| since < LOSS_WARNING_PERIOD)
    }

    /// True if the backlog will soon be full. The growth of a young backlog may be only a burst, and does not count.
    pub fn is_nearly_full(&self) -> bool {
        self.age >= STALL_REPORT_DELAY && self.full_in.is_some_and(|left| left < NEARLY_FULL_THRESHOLD)
    }

    /// Returns the warning about recently dropped records.
    pub fn drop_warning(&self) -> Option<Reason> {
        self.drop_note().map(|note| Reason::new(Code::RecordsDropped, note))
    }

    /// Returns the text of that warning.
    pub fn drop_note(&self) -> Option<&'static str> {
        self.has_recent_drop().then_some(if self.full_in == Some(Duration::ZERO) { DROPPING } else { DROPPED })
    }
}
