//! Reports the numbers that a feed with `order: consecutive` has skipped.

use std::task::Context;

use futures_util::future::BoxFuture;
use tenure_connector::loss::LossReport;
use tenure_document::moment::Moment;
use tenure_flow_rules::vitals::SkippedNumbers;

use super::{Parts, Writer};

/// Fires when the oldest holes in the feed's numbers stop waiting for late records.
pub(super) struct SkipTimer {
    deadline: Moment,
    timer: BoxFuture<'static, ()>,
}

impl Writer {
    /// Reports the skipped numbers that are due, and sets the timer for the others.
    pub(super) fn report_due_skips(&mut self, parts: &Parts) {
        let Some(numbers) = self.intake.decoder.numbers() else { return };
        let now = parts.world.now();
        let skipped = numbers.take_due(now);
        // A polled source can deliver a late record only with a later response, so it is checked after each response.
        let deadline = numbers.deadline().filter(|_| parts.spec.source.capabilities().poll_interval.is_none());
        if self.skip_timer.as_ref().map(|timer| timer.deadline) != deadline {
            let timer = |deadline: Moment| SkipTimer { deadline, timer: parts.world.sleep(deadline.since(now)) };
            self.skip_timer = deadline.map(timer).map(Box::new);
        }
        self.report_skips(skipped, parts);
    }

    pub(super) fn poll_skips(&mut self, cx: &mut Context<'_>, parts: &Parts) {
        if self.skip_timer.take_if(|skip| skip.timer.as_mut().poll(cx).is_ready()).is_some() {
            self.report_due_skips(parts);
            // The next timer has not been polled yet.
            cx.waker().wake_by_ref();
        }
    }

    /// Reports the skipped numbers without waiting for late records, because the decoder gets no more records.
    pub(super) fn report_remaining_skips(&mut self, parts: &Parts) {
        let skipped = self.intake.decoder.numbers().and_then(|numbers| numbers.take_committed());
        self.skip_timer = None;
        self.report_skips(skipped, parts);
    }

    fn report_skips(&mut self, skipped: Option<SkippedNumbers>, parts: &Parts) {
        let Some(skipped) = skipped else { return };
        self.intake.decoder.monitor().note_skipped(parts.world.now(), skipped);
        parts.gauge.set_findings(self.intake.decoder.findings());
        let loss = skipped.loss(parts.spec.codec.position().is_some_and(|position| position.session().is_some()));
        // A row with a later time would hide a silence that began with the latest record.
        LossReport {
            at: self.last_record(),
            preceding: self.record_before_skips(parts),
            ..parts.loss_report(self.seq)
        }
        .send(loss);
    }
}
