//! The events of a backlog that get a row in the ledger.

/// Something that happened to a live feed's records on their way through a backlog.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BacklogEvent {
    /// This many records were dropped, because the backlog was full.
    Dropped(u64),
    /// This many records were lost with a part of the spool, or had not reached the spool when the process was killed.
    Damaged(u64),
    /// The reader was not connected for a while, for this reason.
    Interrupted(String),
    /// An earlier holder's records were stored after newer ones.
    StoredLate,
}

impl BacklogEvent {
    /// Returns the number of records that are known to be missing.
    pub fn missing(&self) -> Option<u64> {
        match self {
            BacklogEvent::Dropped(count) | BacklogEvent::Damaged(count) => Some(*count),
            BacklogEvent::Interrupted(_) | BacklogEvent::StoredLate => None,
        }
    }
}
