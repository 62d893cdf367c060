//! Records that are known to be lost, and the row that each loss gets in the ledger.

use std::time::Duration;

use tenure_document::{
    flow::{Reason, reason::Code},
    moment::Moment,
};

use super::{BacklogOutcome, GapEvent, GapRecords, LostCommits, SinkTime, reasons};
use crate::broker::BrokerLoss;

/// Records that are known to be lost.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordLoss {
    /// Why the records are lost.
    pub cause: LossCause,
    /// The number of records, if it is known.
    pub count: Option<u64>,
    /// Describes the loss to the user.
    pub detail: String,
    /// The position before the records, if all records up to `position_after` are lost.
    pub position_before: Option<String>,
    /// The position after the records.
    pub position_after: Option<String>,
}

/// Why records are lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LossCause {
    /// A broker no longer had the messages.
    Broker,
    /// A feed with `order: consecutive` has skipped numbers.
    SkippedNumbers,
    /// The backlog was full.
    BacklogFull,
    /// The records were in a damaged part of the spool, or had not reached the spool when the process ended.
    SpoolDamaged,
    /// The flow was terminated or removed while it had a backlog.
    BacklogDiscarded,
    /// An earlier holder's backlog has not arrived. It follows the batch that the loss is reported with.
    BacklogLost {
        /// When its oldest record arrived.
        since: SinkTime,
    },
    /// The sink has lost commits that cannot be repeated.
    SinkRewound {
        /// When the last of those commits was submitted.
        until: Moment,
    },
    /// The sink has deleted the oldest rejected records, because the flow had too many.
    RejectedDeleted,
    /// A committed file is not in the object store.
    MissingFile,
}

/// A gap without a duration. Any time without a writer has a gap of its own.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InstantGap {
    pub(super) reason: &'static str,
    pub(super) records: GapRecords,
    pub(super) detail: String,
    pub(super) count: Option<u64>,
    pub(super) position_before: Option<String>,
    pub(super) position_after: Option<String>,
    pub(super) preceding: Option<Box<PrecedingRecord>>,
}

/// A stored record that arrived before those of an [`InstantGap`], and at which a backfill can therefore start.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PrecedingRecord {
    /// The record's position.
    pub position: Option<String>,
    /// How long before the gap's time it arrived.
    pub age: Duration,
}

impl GapEvent {
    /// Notes where the backfill of an [`InstantGap`] starts. Such a gap is not merged with an earlier one.
    #[must_use]
    pub fn preceded_by(mut self, record: Option<PrecedingRecord>) -> GapEvent {
        if let GapEvent::Instant { gap, .. } = &mut self
            && gap.reason != reasons::REJECTED_DELETED
        {
            gap.preceding = record.map(Box::new);
        }
        self
    }
}

impl LossCause {
    fn description(self) -> &'static str {
        match self {
            LossCause::Broker => "the broker no longer has the messages",
            LossCause::SkippedNumbers => "the feed skipped numbers",
            LossCause::BacklogFull => "the backlog was full, so new records were dropped",
            LossCause::SpoolDamaged => "the spool was damaged or incomplete, so at least this many records were lost",
            LossCause::BacklogDiscarded => "the flow was terminated or removed, and its backlog was discarded",
            LossCause::BacklogLost { .. } => "the backlog of an earlier holder has not arrived",
            LossCause::SinkRewound { .. } => "the sink has lost commits, whose records cannot be stored again",
            LossCause::RejectedDeleted => {
                "the flow's rejected records have reached their limit, so the oldest were deleted"
            }
            LossCause::MissingFile => "a committed file is missing",
        }
    }
}

impl RecordLoss {
    /// Creates a loss without positions, which has the standard description of its cause.
    pub fn new(cause: LossCause, count: Option<u64>) -> RecordLoss {
        RecordLoss { cause, count, detail: cause.description().to_owned(), position_before: None, position_after: None }
    }

    /// Adds to the description that the records arrived `age` before the loss is recorded.
    #[must_use]
    pub fn aged(self, age: Duration) -> RecordLoss {
        RecordLoss { detail: with_age(&self.detail, age), ..self }
    }

    /// Returns the warning that the flow shows at once. Every loss also causes `records_missing`, once it is recorded.
    pub fn warning(&self) -> Option<Reason> {
        matches!(self.cause, LossCause::Broker).then(|| Reason::new(Code::Gap, self.detail.as_str()))
    }

    /// Returns the event that records the loss at the time `at`, after the flow's batch `seq`.
    pub fn into_event(self, seq: u64, at: Moment) -> GapEvent {
        let RecordLoss { cause, count, detail, position_before, position_after } = self;
        let reason = match cause {
            LossCause::SinkRewound { until } => {
                return GapEvent::Rewound { seq, lost: LostCommits { records: count, until } };
            }
            LossCause::BacklogLost { since } => {
                return GapEvent::EarlierBacklog(BacklogOutcome::Lost { seq, since, count });
            }
            LossCause::Broker | LossCause::MissingFile => Code::Gap.as_str(),
            LossCause::SkippedNumbers => Code::NumbersSkipped.as_str(),
            LossCause::BacklogFull => reasons::BACKLOG_FULL,
            LossCause::SpoolDamaged => reasons::SPOOL_DAMAGED,
            LossCause::BacklogDiscarded => reasons::BACKLOG_DISCARDED,
            LossCause::RejectedDeleted => reasons::REJECTED_DELETED,
        };
        // A lost session may have had no messages, and a missing file may have been loaded.
        let records = if count.is_some() { GapRecords::Missing } else { GapRecords::Unknown };
        let gap = InstantGap { reason, records, detail, count, position_before, position_after, preceding: None };
        GapEvent::Instant { seq, at, gap }
    }
}

impl From<BrokerLoss> for RecordLoss {
    fn from(BrokerLoss { detail, count, position_before, position_after }: BrokerLoss) -> RecordLoss {
        RecordLoss { cause: LossCause::Broker, count, detail, position_before, position_after }
    }
}

impl InstantGap {
    /// Describes a time in which a live feed's reader was not connected, and which ended `age` ago.
    pub fn interrupted(detail: &str, age: Duration) -> InstantGap {
        InstantGap::without_loss(Code::SourceClosed.as_str(), GapRecords::Unknown, with_age(detail, age))
    }

    /// Describes records of an earlier holder that arrived `age` ago, and were stored after newer ones.
    pub fn stored_late(age: Duration) -> InstantGap {
        let detail = "the backlog of an earlier holder was stored, which fills part of an earlier gap";
        InstantGap::without_loss(reasons::STORED_LATE, GapRecords::Delayed, with_age(detail, age))
    }

    fn without_loss(reason: &'static str, records: GapRecords, detail: String) -> InstantGap {
        InstantGap {
            reason,
            records,
            detail,
            count: None,
            position_before: None,
            position_after: None,
            preceding: None,
        }
    }
}

fn with_age(detail: &str, age: Duration) -> String {
    match age.as_secs() {
        0 => detail.to_owned(),
        seconds => format!("{detail}; this concerns the feed from about {seconds} s earlier"),
    }
}
