//! Decides when a flow passes its next batch to the sink, and whether that batch may wait there for other flows.
//!
//! Without the sink option `linger`, a batch is passed on at once, and the committer decides how long it waits. With
//! the option, the flow keeps adding rows to the batch until the next multiple of `linger` on the node's clock. Flows
//! with the same value therefore write at the same time, and share their transactions. Flows that write files share
//! nothing, so their writes are spread over the period instead.
//!
//! A sink whose commits have become expensive can also ask for a minimum interval between the writes of each flow.

use std::{task::Context, time::Duration};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, maybe_done},
};
use tenure_codec::record::Batch;
use tenure_document::{
    flow::{reason::Code, spec::RecordRate},
    moment::Moment,
};
use tenure_flow_rules::fence_load::flow_interval;

use super::{FeedStage, MIN_WINDOW_RECORDS, Parts, Writer};
use crate::pipeline::parts::CompactSpan;

/// How long a record without a partition waits for later records, which can show that only this record is bad.
const LATER_RECORDS_DELAY: Duration = Duration::from_secs(2);
/// How long to wait after the previous batch before writing a batch that has a new position but no rows.
const POSITION_INTERVAL: Duration = Duration::from_secs(2);

/// The timers that hold back the next batch.
pub(super) struct Schedule {
    /// The sink option `linger`, or the sink's [period between files](tenure_connector::sink::Pacing::file_period).
    pub(super) linger: CompactSpan,
    timer: Option<BoxFuture<'static, ()>>,
    /// Timer for a batch that has a new position but no rows, or that waits for `supervision.max_rate`. It is rare, so a
    /// second box keeps the field small.
    due: Option<Box<BoxFuture<'static, ()>>>,
    /// Whether `timer` was set for a file that a user is waiting for.
    pub(super) has_short_period: bool,
    /// Whether an earlier run of this document on this node has stored a row.
    pub(super) has_stored_before: bool,
    /// Whether the sink may still delay the write in flight.
    pub(super) write_may_wait: bool,
    /// Whether the next batch waits for [`LATER_RECORDS_DELAY`].
    pub(super) awaits_more: bool,
}

impl Schedule {
    pub(super) fn of(Parts { spec, sink, .. }: &Parts) -> Schedule {
        let linger = CompactSpan::of(sink.pacing().file_period().or(spec.sink.linger()));
        Schedule {
            linger,
            timer: None,
            due: None,
            has_short_period: false,
            has_stored_before: false,
            write_may_wait: false,
            awaits_more: false,
        }
    }
}

impl Writer {
    pub(in crate::pipeline) fn may_linger(&self, parts: &Parts) -> bool {
        self.schedule.linger.get().is_some() || !parts.sink.pacing().min_write_interval().is_zero()
    }

    /// Whether a batch can be written now. Batches grow under load, because rows accumulate while the previous batch is
    /// written.
    pub(in crate::pipeline) fn may_write(&mut self, cx: &mut Context<'_>, stage: FeedStage, parts: &Parts) -> bool {
        if self.intake.pending.is_empty() {
            if self.intake.is_limited && !self.is_writing() {
                self.set_limited(None, parts);
            }
            return false;
        }
        if self.lingers(cx, stage, parts) || self.is_writing() {
            return false;
        }
        // Delay a batch that has a new position but no rows, so that filtered records do not each cost a commit. A
        // source is exempt if its upstream is waiting for acknowledgements.
        if self.intake.has_only_a_position() && stage == FeedStage::Open {
            if self.waits_until(self.since.after(POSITION_INTERVAL), cx, parts) {
                return false;
            }
            self.intake.pending.position.take_if(|position| self.writes.stored().position.as_ref() == Some(position));
        }
        if self.waits_for_rate(cx, parts) {
            return false;
        }
        self.schedule.due = None;
        self.schedule.timer = None;
        self.schedule.awaits_more = false;
        !self.intake.pending.is_empty()
    }

    /// Returns true until the previous batch has had its share of `supervision.max_rate`. A full batch is not read any
    /// further meanwhile, as with a slow sink. A stop does not wait.
    fn waits_for_rate(&mut self, cx: &mut Context<'_>, parts: &Parts) -> bool {
        let rate = self.intake.max_records.and_then(|_| parts.spec.supervision.max_rate);
        let Some(rate) = rate.filter(|_| !self.is_stopping()) else { return false };
        let is_waiting =
            self.waits_until(self.since.after(rate.time_for(self.intake.sent.records() as u32)), cx, parts);
        let is_full = self.intake.is_full();
        if is_waiting == is_full && is_waiting != self.intake.is_limited {
            self.set_limited(is_waiting.then_some(rate), parts);
        }
        is_waiting
    }

    /// Notes the limit that the feed exceeds, if any.
    fn set_limited(&mut self, rate: Option<RecordRate>, parts: &Parts) {
        self.intake.is_limited = rate.is_some();
        let detail = rate.map(|rate| format!("the feed sends more than {rate}, so its records are delayed"));
        parts.gauge.set_problem(Code::RateLimited, detail.as_deref());
    }

    /// True while the flow's records wait for `supervision.max_rate`.
    pub(in crate::pipeline) fn is_limited(&self) -> bool {
        self.intake.is_limited && !self.is_stopping()
    }

    fn waits_until(&mut self, due: Moment, cx: &mut Context<'_>, parts: &Parts) -> bool {
        loop {
            let wait = due.since(parts.world.now());
            if wait.is_zero() {
                return false;
            }
            if self.schedule.due.get_or_insert_with(|| Box::new(parts.world.sleep(wait))).poll_unpin(cx).is_pending() {
                return true;
            }
            self.schedule.due = None;
        }
    }

    /// Returns true while the next batch, which is not empty, must be held back.
    fn lingers(&mut self, cx: &mut Context<'_>, stage: FeedStage, parts: &Parts) -> bool {
        // A broker's loss is reported only once it is committed.
        if self.is_urgent(stage) || self.ending.is_some() || self.has_losses() {
            return false;
        }
        let is_awaited = self.is_file_awaited(parts);
        if self.schedule.timer.is_none() || is_awaited && !self.schedule.has_short_period {
            self.schedule.has_short_period = is_awaited;
            let Some(delay) = self.delay(parts) else { return false };
            // Fuse the timer, because it may fire while the previous batch is still being written.
            self.schedule.timer = Some(Box::pin(maybe_done(parts.world.sleep(delay))));
        }
        self.schedule.timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_pending())
    }

    /// Returns how long a batch that starts now is held back, if at all.
    fn delay(&self, parts: &Parts) -> Option<Duration> {
        if self.schedule.awaits_more {
            return Some(LATER_RECORDS_DELAY);
        }
        let (linger, interval) =
            (self.schedule.linger.get().unwrap_or_default(), parts.sink.pacing().min_write_interval());
        if interval > linger {
            let now = parts.world.now();
            let interval = flow_interval(&parts.spec, interval, now.since(self.started_at));
            if interval > linger {
                // Flows with `linger` must still write at the same time, because their batches do not wait in the sink.
                // They use the last such time within the interval, because a standby may keep its records no longer.
                let earliest = self.since.after(interval - linger).max(now);
                let due = if linger.is_zero() { earliest } else { next_multiple(earliest, linger) };
                return Some(due.since(now)).filter(|delay| !delay.is_zero());
            }
        }
        (!linger.is_zero()).then(|| {
            let (period, offset) = self.file_schedule(parts).unwrap_or((linger, Duration::ZERO));
            let now = parts.world.now().after(offset);
            next_multiple(now, period).since(now)
        })
    }

    /// Removes the next batch, and decides whether the sink may delay it to commit it with other flows' batches.
    pub(in crate::pipeline) fn take_batch(&mut self, stage: FeedStage, parts: &Parts) -> Batch {
        self.intake.pending.may_wait = self.schedule.linger.get().is_none() && !self.is_urgent(stage);
        self.writes.change().losses.iter_mut().for_each(|(is_submitted, _)| *is_submitted = true);
        self.intake.take_batch(parts)
    }

    /// Tells the sink if the write in flight was allowed to wait, but has become urgent.
    pub(in crate::pipeline) fn hurry(&mut self, stage: FeedStage, parts: &Parts) {
        if self.schedule.write_may_wait && self.is_writing() && self.is_urgent(stage) {
            self.schedule.write_may_wait = false;
            parts.sink.pacing().hurry(&parts.grant.flow);
        }
    }

    /// Whether a delay would hold up anything other than the rows themselves: a sender that is waiting for its
    /// acknowledgement, a feed that is not read because the next batch is full, a stop or a reconnect.
    fn is_urgent(&self, stage: FeedStage) -> bool {
        stage.awaits_commit() || self.intake.is_full() || self.ending.is_some() && !self.is_idle_poll(stage)
    }

    /// Whether an HTTP source has received a complete response with only a few records. A larger response suggests that
    /// the flow is catching up, in which case its next request should not be delayed.
    fn is_idle_poll(&self, stage: FeedStage) -> bool {
        stage == FeedStage::ResponseComplete
            && !self.is_stopping()
            && self.intake.decoder.has_more() != Some(true)
            && self.intake.pending.rows.len().max(self.intake.sent.records()) < MIN_WINDOW_RECORDS
    }
}

/// Returns the first multiple of `period` that is later than `now`.
fn next_multiple(now: Moment, period: Duration) -> Moment {
    let period = (period.as_millis() as u64).max(1);
    Moment((now.0 / period + 1) * period)
}
