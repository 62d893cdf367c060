//! The loop that passes entries from a flow's feed to its writer.

use std::{
    future::poll_fn,
    task::{Context, Poll, Waker, ready},
};

use futures_util::{FutureExt as _, future::BoxFuture};
use tenure_codec::prefetch::prefetch;
use tenure_connector::{
    sink::{Claimed, driver::lease_unconfirmed},
    stop::Stop,
};
use tenure_document::{flow::OnLeaseLoss, moment::Moment};
use tenure_flow_rules::{reads::MAX_STEPS_PER_ROUND, supervisor::Exit};
use tenure_net::socket::FeedSocket;

use super::{Parts, feed::Feed, repair::report_rewritten, shard::Candidate, writer::Writer};

/// Maximum number of steps that a pipeline takes before it yields to other tasks.
const MAX_STEPS_PER_POLL: usize = 16;

pub(super) struct Pipeline {
    pub(super) parts: Parts,
    pub(super) feed: Feed,
    writer: Writer,
    /// Wakes the pipeline's task at a time that is not after its [deadline](Pipeline::deadline).
    alarm: Option<Box<(Moment, BoxFuture<'static, ()>)>>,
}

/// Why a pipeline in its own task has stopped taking steps.
enum Paused {
    Waiting,
    Yielding,
}

/// What a pipeline has done in its turn in the shard.
#[derive(Clone, Copy)]
pub(super) enum TurnEnd {
    /// It waits for input, or for the first round after this time.
    Waiting(Moment),
    /// It waits for input, and for the result of a write that it has just queued. Only a failure is urgent.
    Submitted,
    /// It has more to do than a turn allows.
    Busy,
    /// It is ending or reconnecting, which its own task does without delay.
    Interrupted,
}

/// Runs the pipeline that `start` returns, until it ends. A `candidate` spends its quiet times in its shard.
pub(super) fn run(
    start: impl Future<Output = Result<Box<Pipeline>, Exit>> + Send,
    mut candidate: Option<Box<Candidate>>,
) -> impl Future<Output = Exit> + Send {
    // Box the startup future, so that its memory is freed after startup. Otherwise the flow's future would reserve that
    // memory for its whole life, and a node runs thousands of flows.
    let begun = Box::pin(start);
    async move {
        let mut running = match begun.await {
            Ok(pipeline) => Running(pipeline),
            Err(exit) => return exit,
        };
        loop {
            let polled = poll_fn(|cx| match running.0.poll(cx) {
                Ok(Paused::Waiting) if candidate.as_mut().is_some_and(|it| it.may_join(&running.0)) => {
                    Poll::Ready(None)
                }
                Ok(Paused::Waiting | Paused::Yielding) => Poll::Pending,
                Err(exit) => Poll::Ready(Some(exit)),
            });
            // Keep the flow's future small while the flow is idle. Boxing the `finish` future and limiting `exit` to
            // this block means that no memory is reserved for either.
            let end = {
                let exit = match (polled.await.map(Box::new), &mut candidate) {
                    (None, Some(candidate)) => {
                        let exit;
                        (running, exit) = Box::pin(candidate.run(running)).await;
                        exit
                    }
                    (exit, _) => exit,
                };
                let (Some(exit), pipeline) = (exit, &mut *running.0) else { continue };
                Box::pin(pipeline.feed.finish(*exit, &mut pipeline.writer, &pipeline.parts))
            };
            if let Some(exit) = end.await {
                return exit;
            }
        }
    }
}

impl Pipeline {
    pub(super) fn new(parts: Parts, feed: Feed, writer: Writer) -> Box<Pipeline> {
        Box::new(Pipeline { parts, feed, writer, alarm: None })
    }

    /// Polls the pipeline in its own task. Only that task is woken by a stop, or by a change of the backlog.
    fn poll(&mut self, cx: &mut Context<'_>) -> Result<Paused, Exit> {
        self.feed.check_backlog(&self.writer, &self.parts);
        for _ in 0..MAX_STEPS_PER_POLL {
            self.handle_stop(cx);
            self.poll_commit(cx)?;
            if !self.start_write(cx)? && self.read(cx)?.is_pending() {
                self.set_alarm(cx);
                return Ok(Paused::Waiting);
            }
        }
        // More work may be ready, but yield because other flows share this thread.
        cx.waker().wake_by_ref();
        Ok(Paused::Yielding)
    }

    /// Polls the pipeline in the shard. Unlike [`Pipeline::poll`], this reads all that has arrived before it starts a
    /// write, because the rest would have to wait for the next round. `has_input` is false if nothing has woken the flow.
    pub(super) fn take_turn(&mut self, cx: &mut Context<'_>, has_input: bool) -> Result<TurnEnd, Exit> {
        // The shard checks the writes in every round, so a result need not wake the flow.
        let unwoken = &mut Context::from_waker(Waker::noop());
        self.alarm = None;
        self.poll_commit(unwoken)?;
        let may_read = has_input || self.session_expired();
        for _ in 0..MAX_STEPS_PER_ROUND {
            let has_read = (may_read || !self.feed.is_caught_up()) && self.read(cx)?.is_ready();
            if self.writer.ending.is_some() || !has_read && !self.is_steady() {
                return Ok(TurnEnd::Interrupted);
            }
            if !has_read {
                if self.writer.is_full() {
                    break;
                }
                if self.start_write(cx)? {
                    if self.writer.is_writing_beside_feed() {
                        break;
                    }
                    if self.feed.is_caught_up() && self.writer.may_learn_result_later(&self.parts) {
                        return Ok(TurnEnd::Submitted);
                    }
                    self.poll_commit(unwoken)?;
                }
                // The next entries of a backlog may have waited for that step.
                if self.feed.is_caught_up() || self.read(cx)?.is_pending() {
                    let due = if self.writer.is_writing() { Some(Moment(0)) } else { self.deadline() };
                    return Ok(TurnEnd::Waiting(due.unwrap_or(Moment(u64::MAX))));
                }
            }
            if !self.feed.is_caught_up() {
                self.poll_commit(unwoken)?;
            }
        }
        Ok(TurnEnd::Busy)
    }

    /// True if the pipeline only reads an open connection, and writes its rows.
    pub(super) fn is_steady(&self) -> bool {
        self.writer.ending.is_none() && self.feed.stage().is_open()
    }

    /// Returns when the pipeline must take a step, even if nothing wakes it. The sink checks the node's session during
    /// a strict flow's writes.
    fn deadline(&self) -> Option<Moment> {
        let Parts { grant, .. } = &self.parts;
        let checks_session = grant.on_lease_loss == OnLeaseLoss::Stop && !self.writer.is_writing();
        self.feed.deadline(&self.writer).or_else(|| checks_session.then(|| grant.validity.get()))
    }

    fn set_alarm(&mut self, cx: &mut Context<'_>) {
        let (due, world) = (self.deadline(), &self.parts.world);
        self.alarm.take_if(|alarm| due.is_none_or(|due| due < alarm.0));
        let Some(due) = due else { return };
        let alarm = self.alarm.get_or_insert_with(|| Box::new((due, world.sleep(due.since(world.now())))));
        if alarm.1.poll_unpin(cx).is_ready() {
            self.alarm = None;
            cx.waker().wake_by_ref();
        }
    }

    /// Starts to load the state that every turn needs into the processor's caches.
    #[inline]
    pub(super) fn prefetch(&self) {
        prefetch(&*self.parts.sink);
        prefetch(&*self.parts.gauge);
        self.writer.prefetch();
        self.feed.prefetch();
    }

    /// Loads the state whose addresses [`Pipeline::prefetch`] has loaded.
    #[inline]
    pub(super) fn prefetch_rest(&self) {
        self.parts.sink.prefetch();
        self.feed.prefetch_rest();
        self.writer.prefetch_for_record();
    }

    /// Does the most important work that is possible besides writing: decoding, ending or reading.
    #[inline]
    fn read(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Exit>> {
        if !self.feed.pass_queued(cx, &mut self.writer, &self.parts) {
            if let Some(exit) = self.ended(cx) {
                return Poll::Ready(Err(exit));
            }
            if self.session_expired() {
                return Poll::Ready(Err(lease_unconfirmed()));
            }
            if let Err(reason) = ready!(self.feed.poll_read(cx, &mut self.writer, &self.parts)) {
                self.end(Exit::of_source(&self.parts.spec, reason));
            }
        }
        self.writer.prepare(&self.parts);
        Poll::Ready(Ok(()))
    }

    /// Handles the result of the write in flight.
    #[inline]
    pub(super) fn poll_commit(&mut self, cx: &mut Context<'_>) -> Result<(), Exit> {
        let Pipeline { parts, feed, writer, .. } = self;
        if writer.poll_commit(cx, parts)? {
            feed.committed(writer, parts);
        }
        feed.acknowledge(writer, parts);
        Ok(())
    }

    /// Returns true if a write has started, which must be polled before the pipeline waits for anything else.
    fn start_write(&mut self, cx: &mut Context<'_>) -> Result<bool, Exit> {
        let Pipeline { parts, feed, writer, .. } = self;
        let stage = feed.stage();
        writer.hurry(stage, parts);
        writer.poll_recovery(cx, stage, parts);
        let batch = if let Some(batch) = writer.poll_replay(cx, parts).or_else(|| writer.poll_backfill(cx)) {
            batch
        } else if writer.may_write(cx, stage, parts) {
            match writer.awaits_position(stage, parts) {
                Ok(false) => feed.submitting(writer, parts),
                Ok(true) => return Ok(false),
                Err(exit) => {
                    feed.abandon(writer, true, parts);
                    writer.discard();
                    return Err(exit);
                }
            }
            writer.take_batch(stage, parts)
        } else {
            // `may_write` empties the next batch if that batch has only the position which is already stored.
            feed.acknowledge(writer, parts);
            return Ok(false);
        };
        writer.write(batch, feed.before_write(), parts)?;
        Ok(true)
    }

    fn handle_stop(&mut self, cx: &Context<'_>) {
        let Some(stop) = self.parts.stop.watch(cx) else { return };
        self.end(Exit::Stopped);
        if self.parts.sink.begin_stop() || stop == Stop::Drop {
            self.feed.abandon(&mut self.writer, stop == Stop::Drop, &self.parts);
            self.writer.discard();
        }
        if stop == Stop::Drop {
            self.writer.abandon_write(&self.parts);
        }
    }

    /// Stops reading. The pipeline returns `exit` once everything that was read has been committed. A request to stop
    /// takes precedence over any other reason for exiting.
    fn end(&mut self, exit: Exit) {
        self.feed.stop(&mut self.writer, &self.parts);
        if !self.writer.is_stopping() {
            self.writer.ending = Some(Box::new(exit));
        }
    }

    fn ended(&mut self, cx: &mut Context<'_>) -> Option<Exit> {
        let Pipeline { parts, feed, writer, .. } = self;
        writer.ending.as_ref()?;
        if feed.poll_stopped(cx, writer).is_pending()
            || !writer.is_idle()
            || writer.waits_for_replay(feed.stage(), parts)
        {
            return None;
        }
        let exit = *writer.ending.take()?;
        Some(writer.explained(exit, feed.unfinished(), parts))
    }

    /// Returns true if a strict flow must stop because the node's session has expired. See [`Pipeline::deadline`].
    fn session_expired(&self) -> bool {
        let Parts { grant, world, .. } = &self.parts;
        grant.on_lease_loss == OnLeaseLoss::Stop && !self.writer.is_writing() && world.now() >= grant.validity.get()
    }

    /// Stores the backlog of a feed that resumes. Returns true if the feed has stayed connected, and continues directly.
    pub(super) async fn catch_up(&mut self) -> Result<bool, Exit> {
        let (seq, precedes_gap) = (self.writer.seq, self.feed.precedes_gap());
        self.writer.ending = Some(Box::new(Exit::Finished));
        let exit = poll_fn(|cx| self.poll(cx).err().map_or(Poll::Pending, Poll::Ready)).await;
        let Pipeline { parts, feed, writer, .. } = self;
        if precedes_gap && writer.seq > seq {
            report_rewritten(parts, writer.position());
        }
        let exit = if exit == Exit::Finished { feed.interruption(writer, parts).map(Exit::Failed) } else { Some(exit) };
        let Some(exit) = exit else { return Ok(feed.continue_directly(writer, parts)) };
        Err(feed.finish(exit.clone(), writer, parts).await.unwrap_or(exit))
    }

    /// Ends a writer that has stored everything. The next one continues under its claim.
    pub(super) fn end_writer(self: Box<Self>) -> (Parts, Feed, Claimed) {
        let claimed = self.writer.into_claim(&self.parts);
        (self.parts, self.feed, claimed)
    }
}

/// Notifies the feed when the pipeline is dropped.
pub(super) struct Running(pub(super) Box<Pipeline>);

impl Drop for Running {
    fn drop(&mut self) {
        let Pipeline { parts, feed, writer, .. } = &mut *self.0;
        feed.socket().into_iter().for_each(FeedSocket::unwatch);
        feed.leave(writer, parts);
    }
}
