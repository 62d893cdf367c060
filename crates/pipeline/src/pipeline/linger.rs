//! Decides when a flow passes its next batch to the sink, and whether that batch may wait there for other flows.
//!
//! Without the sink option `linger`, a batch is passed on at once, and the committer decides how long it waits. With
//! the option, the flow keeps adding rows to the batch until the next multiple of `linger` on the node's clock. Flows
//! with the same value therefore write at the same time, and share their transactions. Flows that write files share
//! nothing, so their writes are spread over the period instead.

use std::{task::Context, time::Duration};

use futures_util::future::maybe_done;
use tenure_core::{flow::Exit, moment::Moment};

use super::{MIN_WINDOW_RECORDS, RunningPipeline};

impl RunningPipeline {
    /// Returns true while the next batch, which is not empty, must be held back because of the option `linger`.
    pub(super) fn lingers(&mut self, cx: &mut Context<'_>) -> bool {
        let world = &self.parts.world;
        let Some(linger) = self.settings.linger.get().filter(|linger| !linger.is_zero()) else { return false };
        // A broker's loss is reported only once it is committed.
        if self.is_urgent() || self.ending.is_some() || self.has_losses() {
            return false;
        }
        let is_awaited = self.is_file_awaited();
        if self.linger_timer.is_none() || is_awaited && !self.has_short_period {
            self.has_short_period = is_awaited;
            let (period, offset) = self.file_schedule().unwrap_or((linger, Duration::ZERO));
            let now = world.now().after(offset);
            // Fuse the timer, because it may fire while the previous batch is still being written.
            self.linger_timer = Some(Box::pin(maybe_done(world.sleep(next_multiple(now, period).since(now)))));
        }
        self.linger_timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_pending())
    }

    /// Whether the sink may delay the next batch to commit it together with other flows' batches.
    pub(super) fn may_wait(&self) -> bool {
        self.settings.linger.get().is_none() && !self.is_urgent()
    }

    /// Tells the sink if the write in flight was allowed to wait, but has become urgent.
    pub(super) fn hurry(&mut self) {
        if self.write_may_wait && self.writing.is_some() && self.is_urgent() {
            self.write_may_wait = false;
            self.parts.sink.hurry(&self.parts.grant.flow);
        }
    }

    /// Whether a delay would hold up anything other than the rows themselves: a sender that is waiting for its
    /// acknowledgement, a feed that is not read because the next batch is full, a stop or a reconnect.
    fn is_urgent(&self) -> bool {
        self.settings.acknowledges || self.intake.is_full() || self.ending.is_some() && !self.is_idle_poll()
    }

    /// Whether an HTTP source has received a complete response with only a few records. A larger response suggests that
    /// the flow is catching up, in which case its next request should not be delayed.
    fn is_idle_poll(&self) -> bool {
        self.requests.as_ref().is_some_and(|requests| requests.is_complete)
            && self.ending != Some(Exit::Stopped)
            && self.intake.decoder.has_more() != Some(true)
            && self.intake.pending.rows.len().max(self.intake.sent_records) < MIN_WINDOW_RECORDS
    }
}

/// Returns the first multiple of `period` that is later than `now`.
fn next_multiple(now: Moment, period: Duration) -> Moment {
    let period = (period.as_millis() as u64).max(1);
    Moment((now.0 / period + 1) * period)
}
