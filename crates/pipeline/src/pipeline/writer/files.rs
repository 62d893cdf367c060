//! The rules for a flow whose sink collects records for minutes, and stores each batch as a file.

use std::time::Duration;

use tenure_flow_rules::{
    file_pace::{FileContents, SHORT_FILE_PERIOD, is_store_saturated, is_upload_stalled, upload_offset},
    gap::STALL_THRESHOLD,
};
use tracing::warn;

use super::{Parts, Writer};

impl Writer {
    fn file_period(&self) -> Option<Duration> {
        self.schedule.linger.get().filter(|_| self.intake.is_for_files())
    }

    /// Returns the period between the flow's files, and the flow's offset within it.
    pub(in crate::pipeline) fn file_schedule(&self, parts: &Parts) -> Option<(Duration, Duration)> {
        let every = self.file_period()?;
        let period = if self.schedule.has_short_period { every.min(SHORT_FILE_PERIOD) } else { every };
        Some((period, upload_offset(&parts.grant.flow, period)))
    }

    /// True if a user is waiting to see the records of the next file. `tenure flow tail` shows records only when they
    /// are written. Also true while the sink counts as slow, because only a commit can end that warning.
    pub(in crate::pipeline) fn is_file_awaited(&self, parts: &Parts) -> bool {
        if !self.intake.is_for_files() {
            return false;
        }
        let (gauge, batch) = (&parts.gauge, &self.intake.pending);
        let next = FileContents { has_rows: !batch.rows.is_empty(), has_rejected: !batch.rejected.is_empty() };
        let (has_rows, has_rejected) = (self.has_stored_rows(), self.writes.stored().rejected > 0);
        next.is_awaited(FileContents { has_rows, has_rejected })
            || gauge.tap().listener().is_some()
            || gauge.slow.is_started()
    }

    /// True if the flow has stored a row since it started on this node with its current document.
    pub(super) fn has_stored_rows(&self) -> bool {
        self.schedule.has_stored_before || self.writes.stored().rows > 0
    }

    /// True if a live feed's records keep waiting for their file while the feed reconnects. A flow with `continuity` may
    /// be handed to its second connection instead.
    pub(in crate::pipeline) fn collects_across_reconnects(&self, parts: &Parts) -> bool {
        self.intake.is_for_files() && parts.spec.continuity.is_none()
    }

    /// True if the next file is full, and the node has no memory to spare for a copy of further entries.
    pub(in crate::pipeline) fn is_short_of_memory(&self) -> bool {
        self.intake.is_full() && self.intake.is_short_of_memory_for_files()
    }

    /// True if the write that has just been committed, and lasted for `took`, has held back the feed.
    pub(in crate::pipeline) fn outpaces_sink(&self, took: Duration) -> bool {
        self.intake.is_full()
            && (!self.intake.is_for_files()
                || is_store_saturated(took, self.since.since(self.intake.activity.idle_since)))
    }

    /// True if a write of this duration counts as a gap.
    pub(in crate::pipeline) fn is_stall(&self, took: Duration) -> bool {
        match self.file_period() {
            Some(period) => is_upload_stalled(took, period, self.intake.is_full()),
            None => took >= STALL_THRESHOLD,
        }
    }

    pub(in crate::pipeline) fn warn_of_dropped_records(&self, records: usize, parts: &Parts) {
        if records > 0 && self.intake.is_for_files() {
            warn!(
                flow = %parts.grant.flow, records,
                "the flow ended before these records were confirmed by the sink; they are lost \
                 unless the feed sends them again"
            );
        }
    }
}
