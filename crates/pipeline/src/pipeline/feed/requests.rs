//! Opens the next connection of a feed that is read directly, within the same run.

use std::{
    future::{poll_fn, ready},
    sync::atomic::Ordering,
    task::{Context, Poll, ready},
};

use tenure_connector::gauge::PipelinePhase;
use tenure_document::flow::{Reason, guarantees::sends_position, reason::Code};
use tenure_flow_rules::{
    attempts::{Delivered, NextAttempt},
    file_pace::may_request_ahead,
    supervisor::{AfterPage, Exit, STUCK_PAGING, after_page},
};

use super::Feed;
use crate::pipeline::{
    Parts,
    reader::connection::{Connection, Step, Turn},
    writer::Writer,
};

/// When such a feed opens its source again. In any other case its pipeline ends, and the node starts another one.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Reopening {
    Never,
    /// Once the records of a complete response are committed.
    AfterCommit,
    /// Also while records wait for their file, from the last position that was read. Each connection would otherwise
    /// make a file. If the node dies, the next holder still resumes from the stored position.
    BeforeCommit,
}

impl Reopening {
    pub(super) fn of(Parts { spec, sink, .. }: &Parts) -> Reopening {
        let source = spec.source.capabilities();
        let opens_anywhere =
            sends_position(spec) && !(source.keeps_position || source.acknowledges || source.is_pushed);
        if opens_anywhere && sink.pacing().file_period().is_some() {
            Reopening::BeforeCommit
        } else if source.repeats_requests {
            Reopening::AfterCommit
        } else {
            Reopening::Never
        }
    }
}

impl Feed {
    /// Waits until the next source is open. Call this only once the writer has all entries of the previous one.
    pub(super) fn poll_reopen(
        &mut self,
        cx: &mut Context<'_>,
        writer: &mut Writer,
        parts: &Parts,
    ) -> Poll<Result<(), Reason>> {
        let Parts { spec, opener, world, gauge, .. } = parts;
        let reason = loop {
            let Some(connection) = self.connection() else { return Poll::Pending };
            match ready!(connection.poll_turn(cx)) {
                Turn::Read | Turn::Resume => return Poll::Ready(Ok(())),
                Turn::Plan(reason) => {
                    if plan_before_commit(connection, &reason, writer, parts).is_none() {
                        break reason;
                    }
                }
                Turn::Connect => {
                    gauge.is_between_requests.store(false, Ordering::Relaxed);
                    connection.attempts.begin(world.now());
                    if let Err(Exit::Failed(reason)) = parts.check_grant() {
                        break reason;
                    }
                    connection.set_position(writer.read_position());
                    connection.connect((spec, opener), &**world, ready(Ok(())));
                }
                Turn::Open(_, Err(reason)) => break reason,
                Turn::Open(_, Ok(source)) => {
                    if connection.attempts.follows_failure() {
                        writer.begin_reconnect_recovery(parts);
                    }
                    self.read_from(source, writer, parts);
                }
            }
        };
        if reason.code == Code::SourceUnreachable {
            writer.note_last_data(parts);
        }
        if Reopening::of(parts) == Reopening::BeforeCommit && !self.is_response_complete() {
            parts.enter(PipelinePhase::Stopping);
        }
        Poll::Ready(Err(reason))
    }

    /// Sends the next request if the pipeline has reached `exit` only because a response was complete. Its records are
    /// committed by now, so the flow continues without a new claim. Otherwise, returns the pipeline's result.
    pub(super) async fn request_after_commit(
        &mut self,
        exit: Exit,
        writer: &mut Writer,
        parts: &Parts,
    ) -> Result<(), Exit> {
        writer.pause_replay();
        let Some(connection) = self.connection() else { return Err(exit) };
        let delivered = end_connection(connection, writer, parts);
        let Exit::Failed(reason) = &exit else { return Err(exit) };
        let pause = match connection.attempts.after_end(&parts.spec, reason, delivered, parts.world.now()) {
            NextAttempt::Request(pause) => pause,
            NextAttempt::Reconnect(_) => return Err(exit),
            NextAttempt::End(exit) => return Err(writer.explained(exit, connection.splitter.head(), parts)),
        };
        parts.gauge.is_between_requests.store(true, Ordering::Relaxed);
        connection.step = Step::Waiting(parts.world.sleep(pause));
        let opening = Box::pin(poll_fn(|cx| self.poll_reopen(cx, writer, parts)));
        parts.unless_stopped(opening).await?.map_err(Exit::Failed)
    }
}

/// Returns `None` if the records must be committed before the source is opened again.
fn plan_before_commit(connection: &mut Connection, reason: &Reason, writer: &mut Writer, parts: &Parts) -> Option<()> {
    let is_finished = Exit::of_source(&parts.spec, reason.clone()) == Exit::Finished;
    let period = parts.sink.pacing().file_period().filter(|_| !writer.is_idle() && !is_finished)?;
    let delivered = end_connection(connection, writer, parts);
    let attempts = &mut connection.attempts;
    let pause = match attempts.after_end(&parts.spec, reason, delivered, parts.world.now()) {
        NextAttempt::Request(pause) => pause,
        NextAttempt::Reconnect(pause) if !attempts.is_complete && attempts.is_brief(reason) => {
            pause.max(attempts.request().retry)
        }
        NextAttempt::Reconnect(_) | NextAttempt::End(_) => return None,
    };
    may_request_ahead(period, pause).then(|| {
        if !attempts.is_complete {
            writer.report_interruption(reason, delivered.has_advanced, parts);
        }
        parts.gauge.is_between_requests.store(attempts.is_complete, Ordering::Relaxed);
        connection.step = Step::Waiting(parts.world.sleep(pause));
    })
}

/// Notes what the latest connection has delivered, and returns that.
fn end_connection(connection: &mut Connection, writer: &mut Writer, parts: &Parts) -> Delivered {
    let (from, to, page) = (connection.position.as_deref(), writer.read_position(), writer.page());
    let mut has_advanced = to.as_ref() != from;
    let attempts = &mut connection.attempts;
    attempts.note_advance(&parts.spec, has_advanced);
    attempts.request_mut().had_records = writer.last_record() >= attempts.since;
    if attempts.is_complete {
        writer.end_response(parts);
        let next_page = to.as_ref().filter(|_| page.has_more == Some(true)).map(|to| &*to.0);
        has_advanced &= !attempts.request_mut().visited.closes_cycle(from.map_or("", |from| &from.0), next_page);
        // A response without a page, such as a 304, does not show whether paging works again.
        if let Some(next) = after_page(&parts.spec, page, has_advanced).filter(|_| page.has_more.is_some()) {
            parts.gauge.set_problem(Code::PagingStuck, (next == AfterPage::Stuck).then_some(STUCK_PAGING));
        }
    }
    Delivered { has_advanced, frames: 0, page }
}
