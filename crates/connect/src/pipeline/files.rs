//! The rules for a flow whose sink collects records for minutes, and stores each batch as a file.

use std::{sync::atomic::Ordering, time::Duration};

use tenure_core::flow::{files::upload_offset, gap::STALL_THRESHOLD};
use tracing::warn;

use super::RunningPipeline;

/// The period between files while a user is waiting to see the records.
const SHORT_FILE_PERIOD: Duration = Duration::from_secs(2);

impl RunningPipeline {
    /// Returns the period between the flow's files, and the flow's offset within it. Values are only checked when their
    /// file is written, so the period is short until this run has stored a row.
    pub(super) fn file_schedule(&self) -> Option<(Duration, Duration)> {
        let (mut period, gauge, batch) = (self.parts.sink.file_period()?, &self.parts.gauge, &self.intake.pending);
        let has_first_error = !batch.rejected.is_empty() && gauge.rejected.load(Ordering::Relaxed) == 0;
        if gauge.committed.load(Ordering::Relaxed) == 0 && (!batch.rows.is_empty() || has_first_error) {
            period = period.min(SHORT_FILE_PERIOD);
        }
        Some((period, upload_offset(&self.parts.grant.flow, period)))
    }

    /// True if a file is due because `tenure flow tail` is watching, which shows records when they are written.
    pub(super) fn is_file_watched(&self) -> bool {
        self.parts.sink.file_period().is_some()
            && self.parts.gauge.tap().listener().is_some()
            && self.parts.world.now().since(self.since) >= SHORT_FILE_PERIOD
    }

    /// True if a write of this duration counts as a gap. An upload counts only if it has held up the next file.
    pub(super) fn is_stall(&self, took: Duration) -> bool {
        took >= STALL_THRESHOLD
            && self.parts.sink.file_period().is_none_or(|period| took >= period || self.intake.is_full())
    }

    pub(super) fn warn_of_dropped_records(&self, records: usize) {
        if records > 0 && self.parts.sink.file_period().is_some() {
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
