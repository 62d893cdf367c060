//! The exception to the rule that a write fails after a few seconds, and the flow's next attempt repeats it.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tenure_connector::sink::{BatchAdvice, Written};
use tenure_document::flow::{Document, Reason};
use tenure_flow_rules::backlog::must_keep_batch;

use crate::{cleanup::DeletedRejections, rejections::RejectionStreaks};

/// Decides for how long one flow's write is repeated, and keeps what the flow must learn about its attempts.
#[derive(Debug)]
pub(crate) struct Retries {
    keeps_batch: bool,
    is_stopping: AtomicBool,
    error: Mutex<Option<Box<Reason>>>,
    /// How the flow's next attempt can avoid the error of a write that has failed.
    pub(crate) advice: Mutex<Option<BatchAdvice>>,
    pub(crate) deleted: DeletedRejections,
    pub(crate) streaks: RejectionStreaks,
}

impl Retries {
    pub(crate) fn of(flow: &Document, streaks: RejectionStreaks) -> Retries {
        Retries {
            keeps_batch: must_keep_batch(flow),
            is_stopping: AtomicBool::new(false),
            error: Mutex::default(),
            advice: Mutex::default(),
            deleted: DeletedRejections::default(),
            streaks,
        }
    }

    /// Notes a transient error of the write in flight, and returns true if the write must be repeated. `is_late` says
    /// whether it has been failing for [`RETRY_TIMEOUT`](tenure_connector::committer::RETRY_TIMEOUT).
    pub(crate) fn continue_after(&self, error: &Reason, is_late: bool) -> bool {
        *self.error.lock() = Some(Box::new(error.clone()));
        !self.is_stopping() && (self.keeps_batch || !is_late)
    }

    /// Notes that the write has its result, and returns that result.
    pub(crate) fn end(&self, written: Written) -> Written {
        *self.error.lock() = None;
        self.deleted.end_write(matches!(written, Written::Committed { .. }));
        written
    }

    pub(crate) fn begin_stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Returns the last error of the write that is being repeated.
    pub(crate) fn error(&self) -> Option<Reason> {
        self.error.lock().as_deref().cloned()
    }
}
