//! The deletion of a flow's oldest rejected records, as far as its writes keep track of it.

use std::sync::atomic::{AtomicU64, Ordering};

/// Which of a flow's limits a write enforces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cleanup {
    /// This needs only an index.
    Number,
    /// This reads each of the flow's rows.
    NumberAndSize,
}

/// Counts the rejected records that a flow's commits have deleted.
#[derive(Debug, Default)]
pub(crate) struct DeletedRejections {
    by_attempt: AtomicU64,
    committed: AtomicU64,
}

impl DeletedRejections {
    pub(crate) fn set_attempt(&self, records: u64) {
        self.by_attempt.store(records, Ordering::Relaxed);
    }

    pub(crate) fn end_write(&self, is_committed: bool) {
        let deleted = self.by_attempt.swap(0, Ordering::Relaxed);
        if is_committed && deleted > 0 {
            self.committed.fetch_add(deleted, Ordering::Relaxed);
        }
    }

    pub(crate) fn take(&self) -> u64 {
        self.committed.swap(0, Ordering::Relaxed)
    }
}
