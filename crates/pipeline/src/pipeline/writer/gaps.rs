//! Reports to the gap ledger when a flow is reading its feed again, when its sink has stalled, when its feed has been
//! silent, and when its broker has lost messages.

use std::task::Context;

use futures_util::future::BoxFuture;
use tenure_codec::record::Position;
use tenure_core::{
    flow::{
        broker::BrokerLoss,
        gap::{GapEvent, ResumeEvidence, SAMPLED_POSITIONS},
        guarantees::sends_position,
    },
    flow_status::health::RECOVERY_PERIOD,
    moment::Moment,
};
use tracing::warn;

use super::{Parts, ReaderState, Writer};

/// The state of a flow that has reconnected, until the ledger has all the evidence about the gap.
pub(in crate::pipeline) struct Recovery {
    opened: Moment,
    first_commit: Option<Moment>,
    /// Fires when the source has stayed open long enough to end the gap without a record.
    timer: Option<BoxFuture<'static, ()>>,
    /// The number of positions that the ledger has received.
    reported: usize,
}

impl Writer {
    /// Starts to watch for the end of the gap, after the source was opened.
    pub(in crate::pipeline) fn begin_recovery(&mut self, parts: &Parts) {
        if parts.sink.ledger().is_none() {
            return;
        }
        let (sends_position, resumed_from) = (sends_position(&parts.spec), text(self.started.position.clone()));
        self.intake.decoder.collect_evidence(Some(ResumeEvidence {
            sends_position,
            resumed_from,
            ..Default::default()
        }));
        let timer = Some(parts.world.sleep(RECOVERY_PERIOD));
        self.recovery = Some(Box::new(Recovery { opened: self.since, first_commit: None, timer, reported: 0 }));
    }

    /// Ends the gap of a slow feed once its source has stayed open for a while.
    pub(in crate::pipeline) fn poll_recovery(&mut self, cx: &mut Context<'_>, reader: ReaderState, parts: &Parts) {
        let timer = self.recovery.as_mut().and_then(|recovery| recovery.timer.as_mut());
        if timer.is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
            self.confirm_connection(reader, parts);
        }
    }

    /// Stops waiting for the source to stay open, and ends the gap if the source is known to work.
    pub(in crate::pipeline) fn confirm_connection(&mut self, reader: ReaderState, parts: &Parts) {
        let works = reader.is_open || reader.is_response_complete;
        if self.recovery.as_mut().and_then(|recovery| recovery.timer.take()).is_some() && works {
            self.report_recovery(reader, parts);
        }
    }

    /// Ends the gap after a commit that stored rows or a position.
    pub(in crate::pipeline) fn note_progress(&mut self, now: Moment, reader: ReaderState, parts: &Parts) {
        let Some(recovery) = &mut self.recovery else { return };
        let positions = self.intake.decoder.evidence().map_or(0, |evidence| evidence.positions.len());
        if recovery.first_commit.is_some() && positions == recovery.reported {
            return;
        }
        recovery.first_commit.get_or_insert(now);
        (recovery.timer, recovery.reported) = (None, positions);
        self.report_recovery(reader, parts);
        if parts.spec.codec.position().is_none() || positions >= SAMPLED_POSITIONS {
            self.recovery = None;
            self.intake.decoder.collect_evidence(None);
        }
    }

    /// Reports a loss in the batch that the sink has just confirmed.
    pub(in crate::pipeline) fn report_loss(&self, loss: BrokerLoss, parts: &Parts) {
        let (reason, now) = (loss.reason(), parts.world.now());
        warn!(flow = %parts.grant.flow, %reason, "messages were lost at the broker; the flow continues");
        parts.gauge.set_loss(now, reason);
        if let Some(ledger) = parts.sink.ledger() {
            ledger.record(&parts.grant, GapEvent::Lost { seq: self.seq, at: now, loss });
        }
    }

    /// Records a write that began at `self.since`, and that the sink has just confirmed.
    pub(in crate::pipeline) fn report_stall(&self, now: Moment, before: Option<Position>, parts: &Parts) {
        let Some(ledger) = parts.sink.ledger() else { return };
        let (position_before, position_after) = (text(before), text(parts.gauge.position()));
        let stall = GapEvent::Stalled { seq: self.seq, from: self.since, to: now, position_before, position_after };
        ledger.record(&parts.grant, stall);
    }

    /// Records the silence that a record has ended, if there was one. `position` was stored during the silence.
    pub(in crate::pipeline) fn report_ended_silence(&mut self, position: Option<Position>, parts: &Parts) {
        if let Some((from, to)) = self.intake.silence.take().map(|silence| *silence) {
            self.report_silence(from, to, true, position, parts);
        }
    }

    /// Records a silence that lasts until the end of this run, because the flow's next run cannot see its start.
    pub(in crate::pipeline) fn report_lasting_silence(&mut self, parts: &Parts) {
        self.report_ended_silence(parts.gauge.position(), parts);
        // A flow that stopped reading because its sink failed says nothing about its feed.
        if !self.intake.has_discarded {
            let (gauge, now) = (&parts.gauge, parts.world.now());
            self.report_silence(gauge.silent_since(), now, false, gauge.position(), parts);
        }
    }

    fn report_silence(&self, from: Moment, to: Moment, has_recovered: bool, position: Option<Position>, parts: &Parts) {
        let Some(ledger) = parts.sink.ledger() else { return };
        let from = from.max(self.started.at);
        if self.intake.freshness.get().is_some_and(|limit| to.since(from) >= limit) {
            let silent = GapEvent::Silent { seq: self.seq, from, to, has_recovered, position: text(position) };
            ledger.record(&parts.grant, silent);
        }
    }

    fn report_recovery(&self, reader: ReaderState, parts: &Parts) {
        let (Some(recovery), Some(ledger)) = (&self.recovery, parts.sink.ledger()) else { return };
        // After a loss, the records of the gap do not count as replayed, although the flow has sent its position.
        let evidence = self.intake.decoder.evidence().filter(|_| !reader.has_losses).cloned().unwrap_or_default();
        let resumed = GapEvent::Resumed { opened: recovery.opened, committed: recovery.first_commit, evidence };
        ledger.record(&parts.grant, resumed);
    }
}

fn text(position: Option<Position>) -> Option<String> {
    position.map(|position| position.0.into()).filter(|text: &String| !text.is_empty())
}
