//! The events of a backlog that get a row in the ledger.

use tenure_document::flow::reason::Code;

use super::{GapRecords, reasons};

/// Something that happened to a live feed's records on their way through a backlog.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BacklogEvent {
    /// This many records were dropped, because the backlog was full.
    Dropped(u64),
    /// This many records were lost with a part of the spool, or had not reached the spool when the process was killed.
    Damaged(u64),
    /// This many records were discarded when the flow was terminated or removed.
    Discarded(u64),
    /// The reader was not connected for a while, for this reason.
    Interrupted(String),
    /// An earlier holder's records were stored after newer ones.
    StoredLate,
}

impl BacklogEvent {
    /// Returns the number of records that are known to be missing.
    pub fn missing(&self) -> Option<u64> {
        match self {
            BacklogEvent::Dropped(count) | BacklogEvent::Damaged(count) | BacklogEvent::Discarded(count) => {
                Some(*count)
            }
            BacklogEvent::Interrupted(_) | BacklogEvent::StoredLate => None,
        }
    }

    /// Describes the event.
    pub fn detail(&self) -> &str {
        match self {
            BacklogEvent::Dropped(_) => "the backlog was full, so new records were dropped",
            BacklogEvent::Damaged(_) => "the spool was damaged or incomplete, so at least this many records were lost",
            BacklogEvent::Discarded(_) => "the flow was terminated or removed, and its backlog was discarded",
            BacklogEvent::Interrupted(detail) => detail,
            BacklogEvent::StoredLate => {
                "the backlog of an earlier holder was stored, which fills part of an earlier gap"
            }
        }
    }

    pub(super) fn classify(&self) -> (&'static str, GapRecords) {
        match self {
            BacklogEvent::Dropped(_) => (reasons::BACKLOG_FULL, GapRecords::Missing),
            BacklogEvent::Damaged(_) => (reasons::SPOOL_DAMAGED, GapRecords::Missing),
            BacklogEvent::Discarded(_) => (reasons::BACKLOG_DISCARDED, GapRecords::Missing),
            BacklogEvent::Interrupted(_) => (Code::SourceClosed.as_str(), GapRecords::Unknown),
            BacklogEvent::StoredLate => (reasons::STORED_LATE, GapRecords::Delayed),
        }
    }
}
