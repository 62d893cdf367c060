//! The rules for a flow whose sink collects records for minutes, and stores each batch as a file.

use std::{sync::atomic::Ordering, time::Duration};

use tenure_core::flow::{
    files::{FileContents, SHORT_FILE_PERIOD, is_store_saturated, is_upload_stalled, upload_offset},
    gap::STALL_THRESHOLD,
};
use tracing::warn;

use super::RunningPipeline;

impl RunningPipeline {
    fn file_period(&self) -> Option<Duration> {
        self.settings.linger.get().filter(|_| self.intake.is_for_files())
    }

    /// Returns the period between the flow's files, and the flow's offset within it.
    pub(super) fn file_schedule(&self) -> Option<(Duration, Duration)> {
        let every = self.file_period()?;
        let period = if self.has_short_period { every.min(SHORT_FILE_PERIOD) } else { every };
        Some((period, upload_offset(&self.parts.grant.flow, period)))
    }

    /// True if a user is waiting to see the records of the next file. `tenure flow tail` shows records only when they
    /// are written. Also true while the sink counts as slow, because only a commit can end that warning.
    pub(super) fn is_file_awaited(&self) -> bool {
        if !self.intake.is_for_files() {
            return false;
        }
        let (gauge, batch) = (&self.parts.gauge, &self.intake.pending);
        let next = FileContents { has_rows: !batch.rows.is_empty(), has_rejected: !batch.rejected.is_empty() };
        let [has_rows, has_rejected] =
            [&gauge.committed, &gauge.rejected].map(|count| count.load(Ordering::Relaxed) > 0);
        next.is_awaited(FileContents { has_rows, has_rejected })
            || gauge.tap().listener().is_some()
            || gauge.slow.is_started()
    }

    /// True if the write that has just been committed, and lasted for `took`, has held back the feed.
    pub(super) fn outpaces_sink(&self, took: Duration) -> bool {
        self.intake.is_full()
            && (!self.intake.is_for_files() || is_store_saturated(took, self.since.since(self.idle_since)))
    }

    /// True if a write of this duration counts as a gap.
    pub(super) fn is_stall(&self, took: Duration) -> bool {
        match self.file_period() {
            Some(period) => is_upload_stalled(took, period, self.intake.is_full()),
            None => took >= STALL_THRESHOLD,
        }
    }

    pub(super) fn warn_of_dropped_records(&self, records: usize) {
        if records > 0 && self.intake.is_for_files() {
            warn!(
                flow = %self.parts.grant.flow, records,
                "the flow ended before these records were confirmed in a file; they are lost \
                 unless the feed sends them again"
            );
        }
    }
}

impl Drop for RunningPipeline {
    fn drop(&mut self) {
        self.warn_of_dropped_records(self.intake.waiting() + self.intake.unconfirmed());
    }
}
