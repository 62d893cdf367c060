//! The loop that passes entries from a flow's reader to its writer.

use std::{
    future::poll_fn,
    sync::atomic::Ordering,
    task::{Context, Poll, ready},
};

use futures_util::{FutureExt as _, future::BoxFuture};
use tenure_codec::prefetch::prefetch;
use tenure_connector::{sink::driver::lease_unconfirmed, stop::Stop};
use tenure_document::flow::OnLeaseLoss;
use tenure_flow_rules::supervisor::Exit;

use super::{
    Parts,
    reader::{BufferedReader, FeedReader},
    repair::report_rewritten,
    writer::Writer,
};

/// Maximum number of steps that a pipeline takes before it yields to other tasks.
const MAX_STEPS_PER_POLL: usize = 16;

pub(super) struct Pipeline<R: FeedReader> {
    parts: Parts,
    reader: R,
    writer: Writer,
    /// Timer for checking whether the node's session has expired. It is used by a strict flow while no write is in
    /// flight. Few flows are strict, so a second box keeps the field small.
    session_timer: Option<Box<BoxFuture<'static, ()>>>,
}

/// Runs the pipeline that `start` returns, until it ends.
pub(super) fn run<R: FeedReader>(
    start: impl Future<Output = Result<Pipeline<R>, Exit>> + Send,
) -> impl Future<Output = Exit> + Send {
    // Box the startup future, so that its memory is freed after startup. Otherwise the flow's future would reserve that
    // memory for its whole life, and a node runs thousands of flows.
    let begun = Box::pin(start);
    async {
        let mut running = match begun.await {
            Ok(body) => Running(body),
            Err(exit) => return exit,
        };
        loop {
            // Keep the flow's future small while the flow is idle. Boxing the `finish` future and limiting `exit` to
            // this block means that no memory is reserved for either.
            let end = {
                let body = &mut running.0;
                let exit = poll_fn(|cx| body.poll(cx)).await;
                Box::pin(body.reader.finish(exit, &mut body.writer, &body.parts))
            };
            if let Some(exit) = end.await {
                return exit;
            }
        }
    }
}

impl<R: FeedReader> Pipeline<R> {
    pub(super) fn new(parts: Parts, reader: R, writer: Writer) -> Pipeline<R> {
        Pipeline { parts, reader, writer, session_timer: None }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Exit> {
        self.prefetch();
        let polled = self.take_steps(cx);
        let may_run_late = polled.is_pending() && self.writer.ending.is_none() && self.reader.may_delay_reads();
        self.parts.gauge.may_run_late.store(may_run_late, Ordering::Relaxed);
        polled
    }

    /// Requests the flow's state in two steps, because the addresses for the second step are in that state.
    fn prefetch(&self) {
        let Parts { sink, gauge, stop, grant, .. } = &self.parts;
        prefetch(&**sink);
        prefetch(&**gauge);
        prefetch(grant.flow.as_str());
        stop.prefetch();
        self.writer.prefetch();
        self.reader.prefetch();
        sink.prefetch();
        self.writer.prefetch_for_record();
    }

    fn take_steps(&mut self, cx: &mut Context<'_>) -> Poll<Exit> {
        for _ in 0..MAX_STEPS_PER_POLL {
            if let Err(exit) = ready!(self.step(cx)) {
                return Poll::Ready(exit);
            }
        }
        // More work may be ready, but yield because other flows share this thread.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Does the most important work that is possible: writing, decoding, ending or reading.
    fn step(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Exit>> {
        self.handle_stop(cx);
        if self.write(cx)? {
            return Poll::Ready(Ok(()));
        }
        if !self.reader.pass_queued(cx, &mut self.writer, &self.parts) {
            if let Some(exit) = self.ended(cx) {
                return Poll::Ready(Err(exit));
            }
            if self.session_expired(cx) {
                return Poll::Ready(Err(lease_unconfirmed()));
            }
            if let Err(reason) = ready!(self.reader.poll_read(cx, &mut self.writer, &self.parts)) {
                self.end(Exit::of_source(&self.parts.spec, reason));
            }
        }
        self.writer.prepare(&self.parts);
        Poll::Ready(Ok(()))
    }

    /// Handles the result of the write in flight. Returns true if another write has started, which must be polled
    /// before the pipeline waits for anything else.
    fn write(&mut self, cx: &mut Context<'_>) -> Result<bool, Exit> {
        let Pipeline { parts, reader, writer, .. } = self;
        if writer.poll_commit(cx, reader.state(), parts)? {
            reader.committed(writer, parts);
        }
        reader.acknowledge(writer, parts);
        let state = reader.state();
        writer.hurry(state, parts);
        writer.poll_recovery(cx, state, parts);
        let batch = if let Some(batch) = writer.poll_replay(cx, parts).or_else(|| writer.poll_backfill(cx)) {
            batch
        } else if writer.may_write(cx, state, parts) {
            match writer.awaits_position(state, parts) {
                Ok(false) => reader.submitting(writer, parts),
                Ok(true) => return Ok(false),
                Err(exit) => {
                    reader.abandon(writer, true, parts);
                    writer.discard();
                    return Err(exit);
                }
            }
            writer.take_batch(state, parts)
        } else {
            // `may_write` empties the next batch if that batch has only the position which is already stored.
            reader.acknowledge(writer, parts);
            return Ok(false);
        };
        writer.write(batch, reader.before_write(), parts)?;
        Ok(true)
    }

    fn handle_stop(&mut self, cx: &Context<'_>) {
        let Some(stop) = self.parts.stop.watch(cx) else { return };
        self.end(Exit::Stopped);
        if self.parts.sink.begin_stop() || stop == Stop::Drop {
            self.reader.abandon(&mut self.writer, stop == Stop::Drop, &self.parts);
            self.writer.discard();
        }
        if stop == Stop::Drop {
            self.writer.abandon_write(&self.parts);
        }
    }

    /// Stops reading. The pipeline returns `exit` once everything that was read has been committed. A request to stop
    /// takes precedence over any other reason for exiting.
    fn end(&mut self, exit: Exit) {
        self.reader.stop(&mut self.writer, &self.parts);
        if !self.writer.is_stopping() {
            self.writer.ending = Some(Box::new(exit));
        }
    }

    fn ended(&mut self, cx: &mut Context<'_>) -> Option<Exit> {
        let Pipeline { parts, reader, writer, .. } = self;
        writer.ending.as_ref()?;
        if reader.poll_stopped(cx).is_pending() || !writer.is_idle() || writer.waits_for_replay(reader.state(), parts) {
            return None;
        }
        let exit = *writer.ending.take()?;
        Some(writer.explained(exit, reader.unfinished(), parts))
    }

    /// Returns true if a strict flow must stop because the node's session has expired. Returns false while a write is
    /// in flight, because the sink checks the session during writes. The expiry time is read again whenever the timer
    /// fires, because a renewal may have extended the session.
    fn session_expired(&mut self, cx: &mut Context<'_>) -> bool {
        let Parts { grant, world, .. } = &self.parts;
        if grant.on_lease_loss != OnLeaseLoss::Stop || self.writer.is_writing() {
            return false;
        }
        loop {
            let (now, end) = (world.now(), grant.validity.get());
            if now >= end {
                return true;
            }
            if self
                .session_timer
                .get_or_insert_with(|| Box::new(world.sleep(end.since(now))))
                .poll_unpin(cx)
                .is_pending()
            {
                return false;
            }
            self.session_timer = None;
        }
    }
}

impl Pipeline<BufferedReader> {
    /// Stores the backlog of a feed that is not live, and returns the parts of the pipeline.
    pub(super) async fn catch_up(mut self) -> Result<(Parts, BufferedReader, Writer), Exit> {
        let (seq, precedes_gap) = (self.writer.seq, self.reader.precedes_gap());
        self.writer.ending = Some(Box::new(Exit::Finished));
        let exit = poll_fn(|cx| self.poll(cx)).await;
        let Pipeline { parts, mut reader, mut writer, .. } = self;
        if precedes_gap && writer.seq > seq {
            report_rewritten(&parts, writer.position());
        }
        let exit =
            if exit == Exit::Finished { reader.interruption(&writer, &parts).map(Exit::Failed) } else { Some(exit) };
        let Some(exit) = exit else { return Ok((parts, reader, writer)) };
        Err(reader.finish(exit.clone(), &mut writer, &parts).await.unwrap_or(exit))
    }
}

/// Notifies the reader when the pipeline is dropped.
struct Running<R: FeedReader>(Pipeline<R>);

impl<R: FeedReader> Drop for Running<R> {
    fn drop(&mut self) {
        let Pipeline { parts, reader, writer, .. } = &mut self.0;
        reader.leave(writer, parts);
    }
}
