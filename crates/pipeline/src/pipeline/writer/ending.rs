//! Ends a writer: explains its result, and saves what the flow's next run can reuse.

use std::sync::{Arc, atomic::Ordering};

use tenure_connector::sink::Claimed;
use tenure_document::flow::{Reason, reason::Code, spec::Sink};
use tenure_flow_rules::{
    attempts::NextRequest,
    backlog::is_live,
    supervisor::{Exit, made_progress},
};

use super::{Parts, Writer};
use crate::pipeline::{
    previous_run::{PreviousRun, RESTART_TIMEOUT},
    wait_for_ledger,
};

impl Writer {
    /// Ends this run of the flow. `request` applies to the first HTTP request of the next run.
    pub(in crate::pipeline) async fn finish(&mut self, request: Option<NextRequest>, parts: &Parts) {
        self.report_remaining_skips(parts);
        self.report_remaining_drops(parts);
        self.report_lasting_silence(parts);
        self.leave_for_next_attempt(request, parts);
        self.writes.change().in_flight = None;
        if let Some(rest) = parts.sink.finish() {
            rest.await;
        }
        // The ledger ignores this run's events once a later run has written a gap.
        let Some(ledger) = parts.sink.ledger() else { return };
        ledger.keep_open(&parts.grant.flow, &parts.sink);
        // After a stop, that run may be on another node. `run_buffered` waits for a flow with `continuity`. Any other
        // live feed loses records while it waits, so it does that only to record a loss.
        let must_wait = !is_live(&parts.spec) || ledger.has_unwritten_loss(&parts.grant.flow);
        if parts.stop.get().is_some() && parts.spec.continuity.is_none() && must_wait {
            wait_for_ledger(parts).await;
        }
    }

    /// Ends a writer that has stored everything, and returns the point from which the next one continues under its claim.
    pub(in crate::pipeline) fn into_claim(mut self, parts: &Parts) -> Claimed {
        self.report_remaining_skips(parts);
        self.leave_for_next_attempt(None, parts);
        let tag = self.last_record.zip(self.position()).map(|(record, position)| record.at(position));
        Claimed { seq: self.seq, position: self.writes.stored().position.clone(), tag: tag.unwrap_or_default() }
    }

    /// Keeps the next run from recognising repeats by the latest records, because another reader has read those.
    pub(in crate::pipeline) fn forget_repeats(&mut self) {
        drop(self.intake.decoder.take_repeats());
    }

    /// Counts the rejected records of a flow that has completed. The sink also has those of earlier runs. If it cannot
    /// be read, only this run counts.
    pub(in crate::pipeline) async fn count_left_rejected(&mut self, parts: &Parts) {
        let (flow, mut count) = (&parts.grant.flow, self.writes.stored().rejected);
        if let Some(archive) = parts.sink.archive()
            && let Ok(Ok(counts)) = parts.unless_stopped(archive.rejected_counts(vec![flow.clone()])).await
        {
            count = counts.get(flow).copied().unwrap_or(0);
        }
        parts.gauge.set_left_rejected(count);
    }

    /// Adds context to the pipeline's result. If the flow failed, appends the upstream's last message to the reason. If
    /// the feed finished but some records were not delivered to an HTTP sink, turns the result into a failure.
    pub(in crate::pipeline) fn explained(&self, exit: Exit, unfinished: &[u8], parts: &Parts) -> Exit {
        let Parts { spec, gauge, .. } = parts;
        let rejected = self.writes.stored().rejected;
        // A broker reports errors in its protocol, so its last message is only data.
        let last_message =
            self.intake.decoder.last_message(unfinished).filter(|_| !spec.source.capabilities().keeps_position);
        match (exit, last_message) {
            (Exit::Failed(Reason { code, detail, .. }), Some(message)) => {
                let message = self.intake.without_secrets(message);
                Exit::Failed(Reason::new(code, format!("{detail}; its last message was: {message}")))
            }
            (Exit::Finished, _) if rejected > 0 && spec.source.finite && matches!(spec.sink, Sink::Http(_)) => {
                let last = gauge.last_rejected().unwrap_or_default();
                let detail = format!(
                    "the feed has ended, but {rejected} of its records were not delivered; the last rejected \
                     record was: {last}"
                );
                Exit::Failed(Reason::new(Code::Incomplete, detail))
            }
            (exit, _) => exit,
        }
    }

    fn leave_for_next_attempt(&mut self, request: Option<NextRequest>, parts: &Parts) {
        let Parts { spec, grant, world, gauge, memory, .. } = parts;
        let (position, ended) = (self.writes.stored().position.clone(), world.now());
        let has_moved =
            position.as_ref() != self.start_position.as_deref() && position.as_ref().is_some_and(|it| !it.0.is_empty());
        let progress = made_progress(spec, has_moved, self.writes.stored().rows.into(), ended.since(self.started_at));
        gauge.made_progress.store(progress, Ordering::Relaxed);

        let repeats = self.intake.decoder.take_repeats();
        let monitor = self.intake.decoder.monitor();
        let monitor = monitor.columns.has_rows().then(|| Box::new(std::mem::take(monitor)));
        let has_stored_rows = self.intake.is_for_files() && self.has_stored_rows();
        let window = self.writes.change().has_failed.then(|| self.window_after_failure(parts));
        if repeats.is_some() || request.is_some() || monitor.is_some() || has_stored_rows || window.is_some() {
            let is_all_stored = !self.intake.has_discarded && self.is_idle();
            let run = PreviousRun {
                spec: Arc::clone(spec),
                origin: grant.origin,
                ended,
                stored: is_all_stored.then_some((self.seq, position)),
                request: request.unwrap_or_default(),
                repeats,
                monitor,
                has_stored_rows,
                window,
            };
            let mut all = memory.previous_runs();
            if all.len() == all.capacity() {
                all.retain(|_, other| ended.since(other.ended) < RESTART_TIMEOUT);
            }
            all.insert(spec.id.clone(), run);
        }
    }
}
