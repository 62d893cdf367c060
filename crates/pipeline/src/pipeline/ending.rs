//! Handles the end of a source, either by sending the next HTTP request or by ending this run of the flow.

use std::sync::{Arc, atomic::Ordering};

use tenure_core::{
    flow::{
        Exit, Reason,
        guarantees::sends_position,
        reason::Code,
        spec::Sink,
        supervisor::{AfterPage, after_page, made_progress, next_request},
        symptom::{Symptom, SymptomKind},
    },
    moment::Moment,
};

use super::{Parts, RunningPipeline, Start, carry_over::CarryOver, unless_stopped};
use crate::sink::Claimed;

impl RunningPipeline {
    /// Ends this run of the flow and returns the run's result. Returns `None` if the flow continues with another HTTP
    /// request instead.
    pub(super) async fn finish(&mut self, exit: Exit) -> Option<Exit> {
        let exit = self.send_next_request(exit).await.err()?;
        self.report_lasting_silence();
        self.leave_for_next_attempt();
        if let Some(rest) = self.parts.sink.finish() {
            (self.source, self.closing, self.writing) = (None, None, None);
            rest.await;
        }
        Some(exit)
    }

    /// Adds context to the pipeline's result. If the flow failed, appends the upstream's last message to the reason. If
    /// the feed finished but some records were not delivered to an HTTP sink, turns the result into a failure.
    pub(super) fn explained(&self, exit: Exit) -> Exit {
        let Parts { spec, gauge, .. } = &self.parts;
        let rejected = gauge.rejected.load(Ordering::Relaxed);
        // A broker reports errors in its protocol, so its last message is only data.
        let last_message = self.intake.decoder.last_message().filter(|_| !spec.source.capabilities().keeps_position);
        match (exit, last_message) {
            (Exit::Failed(Reason { code, detail }), Some(message)) => {
                let message = self.intake.without_secrets(message);
                Exit::Failed(Reason::new(code, format!("{detail}; its last message was: {message}")))
            }
            (Exit::Finished, _) if rejected > 0 && matches!(spec.sink, Sink::Http(_)) => {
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

    /// Sends the next request if the source closed only because an HTTP response was complete. All records of that
    /// response are committed by now, so the flow continues from the committed position without a new claim.
    async fn send_next_request(&mut self, exit: Exit) -> Result<(), Exit> {
        self.pause_replay();
        if self.requests.as_ref().is_some_and(|requests| requests.is_complete) {
            self.confirm_connection(true);
        }
        let Some(requests) = &mut self.requests else { return Err(exit) };
        let Parts { spec, opener, world, stop, gauge, .. } = &self.parts;
        let position = gauge.position();
        let has_advanced = position != requests.current.position;
        if has_advanced && sends_position(spec) {
            requests.next.etag = None;
        }
        requests.next.had_records = Moment(gauge.last_record.load(Ordering::Relaxed)) >= requests.current.at;
        let has_ended = matches!(&exit, Exit::Failed(reason) if reason.code == Code::SourceClosed);
        if !(std::mem::take(&mut requests.is_complete) && has_ended) {
            return Err(exit);
        }
        let outcome = self.intake.decoder.page();
        let page = after_page(spec, outcome, has_advanced);
        // A response without a page, such as a 304, does not show whether paging works again.
        if page.is_some() && outcome.has_more.is_some() {
            report_stuck_paging(&self.parts, page == Some(AfterPage::Stuck));
        }
        let lasted = world.now().since(requests.current.at);
        let pause = match page {
            Some(AfterPage::End(exit)) => return Err(self.explained(exit)),
            Some(AfterPage::NextPage(delay)) => delay,
            Some(AfterPage::Poll | AfterPage::Stuck) | None => {
                next_request(spec, requests.next.retry, has_advanced, lasted).ok_or(exit)?
            }
        };
        if !self.intake.decoder.is_behind() {
            gauge.repeating.clear();
        }
        unless_stopped(stop, world.sleep(pause)).await?;
        self.parts.check_grant()?;
        let open = opener.open_if_changed(spec, position.as_ref(), requests.next.etag.as_deref());
        requests.current = Start { at: world.now(), position };
        let source = unless_stopped(stop, open).await?.map_err(Exit::Failed)?;
        self.read_from(source);
        Ok(())
    }

    fn leave_for_next_attempt(&mut self) {
        let Parts { spec, grant, world, gauge, memory, .. } = &self.parts;
        let (position, ended) = (gauge.position(), world.now());
        let has_moved = position != self.started.position && position.as_ref().is_some_and(|it| !it.0.is_empty());
        let progress =
            made_progress(spec, has_moved, gauge.committed.load(Ordering::Relaxed), ended.since(self.started.at));
        gauge.made_progress.store(progress, Ordering::Relaxed);

        let repeats = self.intake.decoder.take_repeats();
        if repeats.is_some() || self.requests.is_some() {
            let is_all_stored = !self.intake.has_discarded && self.intake.is_empty() && self.writing.is_none();
            memory.carry_overs().leave(CarryOver {
                spec: Arc::clone(spec),
                origin: grant.origin,
                ended,
                stored: is_all_stored.then_some(Claimed { seq: self.seq, position }),
                request: self.requests.take().map(|requests| requests.next).unwrap_or_default(),
                repeats,
            });
        }
    }
}

/// Raises or clears the warning that the next page of a paged API cannot be requested.
fn report_stuck_paging(Parts { gauge, world, .. }: &Parts, is_stuck: bool) {
    let (now, kind) = (world.now(), SymptomKind::StuckPaging);
    if is_stuck || gauge.symptom(now).is_some_and(|(symptom, _)| symptom.kind == kind) {
        let symptom = Symptom { kind, count: 1, sample: String::new(), follows_good_records: false };
        gauge.set_symptom(now, is_stuck.then_some(symptom));
    }
}
