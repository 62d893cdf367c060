//! The pipeline of one flow: claim the fence, open the source, read, write. It does not depend on an async runtime. It
//! awaits only the futures that it is given, and gets the time only from its [`World`](crate::world::World).
//!
//! Safety depends on the order of these steps. The fence is claimed before the source is opened, and the resume
//! position comes only from that claim. Batches are written one at a time, and each write needs a permit, which shows
//! that the node may still write. A record counts as committed only after the sink has confirmed it, and only
//! then is its message acknowledged.

mod carry_over;
mod driven;
mod ending;
mod files;
mod gaps;
mod intake;
mod linger;
pub mod memory;
mod messages;
mod parts;
mod replay;
mod seek;

use std::{
    future::poll_fn,
    sync::atomic::Ordering,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_codec::record::{Batch, Position};
use tenure_core::{
    flow::{
        Exit, OnLeaseLoss, Reason,
        guarantees::{repeats_interrupted_batches, sends_position},
        reason::Code,
        spec::Sink,
    },
    moment::Moment,
};

pub(crate) use self::driven::drive;
use self::{
    carry_over::NextRequest,
    gaps::Recovery,
    intake::{Intake, SLOW_WRITE_THRESHOLD},
    messages::MessageProgress,
    parts::Settings,
    replay::RejectedReplay,
};
pub use self::{
    intake::{BATCH_BYTES, BATCH_RECORDS, MAX_WINDOW_FACTOR, MIN_WINDOW_RECORDS},
    parts::Parts,
};
use crate::{
    gauge::PipelinePhase,
    sink::{ClaimError, Claimed, Written, driver::lease_unconfirmed},
    source::{Chunk, End, Source},
    stop::{Stop, StopSignal},
};

/// Maximum number of steps that a pipeline takes before it yields to other tasks.
const MAX_STEPS_PER_POLL: usize = 16;
/// How long to wait after the previous batch before writing a batch that has a new position but no rows.
const POSITION_INTERVAL: Duration = Duration::from_secs(2);

/// Runs a flow until it ends. Panics in a connector are not caught here.
pub fn run(parts: Parts) -> impl Future<Output = Exit> + Send {
    // Box the startup future, so that its memory is freed after startup. Otherwise the flow's future would reserve that
    // memory for its whole life, and a node runs thousands of flows.
    let begun = Box::pin(begin(parts));
    async {
        let mut body = match begun.await {
            Ok(body) => body,
            Err(exit) => return exit,
        };
        loop {
            // Keep the flow's future small while the flow is idle. Boxing the `finish` future and limiting `exit` to
            // this block means that no memory is reserved for either.
            let end = {
                let exit = poll_fn(|cx| body.poll(cx)).await;
                Box::pin(body.finish(exit))
            };
            if let Some(exit) = end.await {
                return exit;
            }
        }
    }
}

async fn begin(mut parts: Parts) -> Result<RunningPipeline, Exit> {
    parts.gauge.set_sink(parts.sink.clone());
    parts.enter(PipelinePhase::Claiming);
    parts.check_grant()?;
    let claim = parts.sink.claim(&parts.grant);
    let mut claimed = unless_stopped(&parts.stop, claim).await?.map_err(claim_error_exit)?;
    let context = parts.grant.context.take().unwrap_or_default();
    seek::apply(&parts, &mut claimed, context.seek.as_deref()).await?;
    if let Some(position) = &claimed.position {
        parts.gauge.set_position(position.clone());
    }
    if let Some(ledger) = parts.sink.ledger() {
        ledger.recall(&parts.grant.flow, &parts.gauge);
    }
    parts.enter(PipelinePhase::Opening);
    let request = wait_for_retry(&parts, &claimed).await?;
    parts.check_grant()?;
    let started = Start { at: parts.world.now(), position: claimed.position.clone() };
    let open = parts.opener.open_if_changed(&parts.spec, claimed.position.as_ref(), request.etag.as_deref());
    // A finite feed that ends while the source is still opening has not been read completely. Report `SourceClosed`
    // instead of `SourceEnded`, so that the flow is retried.
    let too_early = |reason: Reason| match reason.code {
        Code::SourceEnded if parts.spec.source.finite => Reason { code: Code::SourceClosed, ..reason },
        _ => reason,
    };
    let mut source = match unless_stopped(&parts.stop, open).await?.map_err(too_early) {
        // A replay does not need the upstream, so the pipeline runs it before it reports the failure.
        Err(reason) if context.replay.is_none() => return Err(Exit::Failed(reason)),
        source => source,
    };
    if let Ok(source) = &mut source {
        let position = source.messages().and_then(|source| source.position());
        seek::store_start(&parts, &mut claimed, position).await?;
        parts.enter(PipelinePhase::Running);
    }
    let mut running = RunningPipeline::new(parts, claimed, started, request);
    running.replay = context.replay.and_then(|through| RejectedReplay::start(&running.parts, through));
    match source {
        Ok(source) => {
            running.read_from(source);
            running.begin_recovery();
        }
        Err(reason) => running.end(Exit::Failed(reason)),
    }
    Ok(running)
}

/// Waits for the retry delay that the upstream requested during the flow's previous run.
async fn wait_for_retry(parts: &Parts, claimed: &Claimed) -> Result<NextRequest, Exit> {
    let Some((request, not_before)) = parts.memory.carry_overs().check(&parts.spec, &parts.grant, claimed) else {
        return Ok(NextRequest::default());
    };
    if parts.world.now() < not_before {
        unless_stopped(&parts.stop, parts.world.sleep(not_before.since(parts.world.now()))).await?;
    }
    Ok(request)
}

/// Awaits `work`, but abandons it as soon as the flow is asked to stop in any way. It is safe to abandon a claim or the
/// opening of a source: nothing has been read yet, and the next holder can repeat the claim. However, an abandoned
/// MQTT login can hide the loss of a session, as `docs/reference/brokers.md` describes.
async fn unless_stopped<T>(stop: &StopSignal, mut work: BoxFuture<'static, T>) -> Result<T, Exit> {
    poll_fn(|cx| match stop.watch(cx) {
        Some(_) => Poll::Ready(Err(Exit::Stopped)),
        None => work.as_mut().poll(cx).map(Ok),
    })
    .await
}

/// True if the upstream will send an incomplete record again. A feed that resumes from a position does so. So does a
/// finite feed that is served, when its reader requests it again.
fn is_sent_again(Parts { spec, .. }: &Parts) -> bool {
    spec.source.finite && matches!(spec.sink, Sink::Serve(_)) || sends_position(spec) && spec.codec.position().is_some()
}

fn claim_error_exit(error: ClaimError) -> Exit {
    match error {
        ClaimError::Higher(stored) => Exit::Regressed { stored },
        ClaimError::Failed(reason) => Exit::Failed(reason),
    }
}

/// The state of a running pipeline.
struct RunningPipeline {
    parts: Parts,
    settings: Settings,
    /// The open source, or `None` once reading has stopped.
    source: Option<Box<dyn Source>>,
    /// The source while it is being closed.
    closing: Option<Box<dyn Source>>,
    intake: Intake,
    /// Present if the source delivers messages.
    messages: Option<Box<MessageProgress>>,
    /// The write in flight, if any.
    writing: Option<BoxFuture<'static, Written>>,
    /// The position that the write in flight will store, if any.
    writing_position: Option<Position>,
    /// When the most recent write started.
    since: Moment,
    /// The sequence number of the last durable batch.
    seq: u64,
    /// The time at which the idle timeout was last reset. This happens when the source is opened, and when reading
    /// resumes after waiting for the sink.
    idle_since: Moment,
    /// Timer for the next check of whether the feed has been idle for too long.
    idle_timer: Option<BoxFuture<'static, ()>>,
    /// Timer for checking whether the node's session has expired. It is used by a strict flow while no write is in
    /// flight.
    session_timer: Option<BoxFuture<'static, ()>>,
    /// The result that the pipeline returns once everything that was read has been committed.
    ending: Option<Exit>,
    /// Timer for writing a batch that has a new position but no rows.
    position_due: Option<BoxFuture<'static, ()>>,
    /// Timer for writing the next batch, if the sink has the option `linger`.
    linger_timer: Option<BoxFuture<'static, ()>>,
    /// Whether `linger_timer` was set for a file that a user is waiting for.
    has_short_period: bool,
    /// Whether the sink may still delay the write in flight.
    write_may_wait: bool,
    /// The time and position at which this run of the flow started.
    started: Start,
    /// Request state for an HTTP source, which may make many requests during one run of the flow.
    requests: Option<Box<Requests>>,
    /// Present until the end of the gap before this run has been recorded.
    recovery: Option<Box<Recovery>>,
    /// The replay of rejected records that a user has requested, until it has finished.
    replay: Option<Box<RejectedReplay>>,
}

/// The time and position at which a source was opened.
#[derive(Clone)]
struct Start {
    at: Moment,
    position: Option<Position>,
}

struct Requests {
    current: Start,
    /// Whether the current response ended normally.
    is_complete: bool,
    next: NextRequest,
}

impl RunningPipeline {
    fn new(parts: Parts, claimed: Claimed, started: Start, next: NextRequest) -> RunningPipeline {
        // A batch that would be repeated must finish within a stop, so it stays small until the sink has proved fast.
        let initial = if repeats_interrupted_batches(&parts.spec) { MIN_WINDOW_RECORDS } else { BATCH_RECORDS };
        let window = parts.memory.window(&parts.grant.flow).map_or(initial, |window| window.max(MIN_WINDOW_RECORDS));
        let share = if parts.sink.file_period().is_some() { parts.memory.file_share() } else { parts.memory.share() };
        let mut intake = Intake::new(&parts.spec, claimed.position, share, window);
        if let Some(repeats) = parts.memory.carry_overs().take_repeats(&parts.grant.flow) {
            intake.decoder.restore_repeats(repeats);
        }
        let requests = parts.spec.source.capabilities().repeats_requests.then(|| Requests {
            current: started.clone(),
            is_complete: false,
            next,
        });
        let since = parts.world.now();
        RunningPipeline {
            settings: Settings::of(&parts),
            parts,
            source: None,
            closing: None,
            intake,
            messages: None,
            writing: None,
            writing_position: None,
            since,
            seq: claimed.seq,
            idle_since: since,
            idle_timer: None,
            session_timer: None,
            ending: None,
            position_due: None,
            linger_timer: None,
            has_short_period: false,
            write_may_wait: false,
            started,
            requests: requests.map(Box::new),
            recovery: None,
            replay: None,
        }
    }

    /// Starts to read a source that was just opened.
    fn read_from(&mut self, mut source: Box<dyn Source>) {
        self.intake.start(&*source);
        self.messages = MessageProgress::of(&mut *source, || self.parts.gauge.position());
        (self.source, self.idle_since) = (Some(source), self.parts.world.now());
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Exit> {
        for _ in 0..MAX_STEPS_PER_POLL {
            self.handle_stop(cx);
            if let Some(exit) = self.poll_write(cx) {
                return Poll::Ready(exit);
            }
            self.acknowledge();
            self.hurry();
            self.poll_recovery(cx);
            if let Some(batch) = self.poll_replay(cx).or_else(|| self.may_write(cx).then(|| self.take_batch())) {
                if let Err(exit) = self.write(batch) {
                    return Poll::Ready(exit);
                }
                // Loop again, so that the new write is polled before the pipeline waits for anything else.
                continue;
            }
            if self.intake.decode_buffered(&self.parts) {
                self.prepare();
                continue;
            }
            // `may_write` empties the next batch if that batch has only the position which is already stored.
            self.acknowledge();
            if let Some(exit) = self.ended(cx) {
                return Poll::Ready(exit);
            }
            if self.session_expired(cx) {
                return Poll::Ready(lease_unconfirmed());
            }
            if self.poll_idle_timeout(cx) {
                continue;
            }
            ready!(self.read(cx));
        }
        // More work may be ready, but yield because other flows share this thread.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn handle_stop(&mut self, cx: &Context<'_>) {
        let Some(stop) = self.parts.stop.watch(cx) else { return };
        self.end(Exit::Stopped);
        if self.parts.sink.begin_stop() {
            self.discard();
        }
        if stop == Stop::Drop {
            self.discard();
            self.closing = None;
            if self.can_abandon_write() {
                self.intake.has_discarded |= self.writing.take().is_some();
            }
        }
    }

    /// Whether the pipeline may stop without waiting for the write in flight. This is always true for a strict flow,
    /// which must stop immediately. For other flows, it is true once the node's session has expired. The next claim
    /// shows whether the abandoned batch was stored.
    fn can_abandon_write(&self) -> bool {
        let grant = &self.parts.grant;
        grant.on_lease_loss == OnLeaseLoss::Stop || grant.validity.get() <= self.parts.world.now()
    }

    /// Stops reading. The pipeline returns `exit` once everything that was read has been committed. A request to stop
    /// takes precedence over any other reason for exiting.
    fn end(&mut self, exit: Exit) {
        if let Some(source) = self.source.take() {
            self.closing = Some(source);
            if self.intake.may_hold_lines() && !is_sent_again(&self.parts) {
                self.intake.take(Chunk { bytes: &[], end: End::Broken }, &self.parts);
            }
            if !self.requests.as_ref().is_some_and(|requests| requests.is_complete) {
                self.parts.enter(PipelinePhase::Stopping);
            }
        }
        if self.ending != Some(Exit::Stopped) {
            self.ending = Some(exit);
        }
    }

    fn ended(&mut self, cx: &mut Context<'_>) -> Option<Exit> {
        if self.closing.is_some()
            && !self.awaits_acknowledgements(cx)
            && self.closing.as_mut().is_some_and(|source| source.poll_close(cx).is_ready())
        {
            self.closing = None;
        }
        if self.closing.is_some() || self.writing.is_some() || !self.intake.is_empty() || self.waits_for_replay() {
            return None;
        }
        let exit = self.ending.take()?;
        self.parts.gauge.unfinished.fetch_add(self.intake.decoder.unfinished(), Ordering::Relaxed);
        Some(self.explained(exit))
    }

    /// Handles the result of the write in flight, if it has completed.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Option<Exit> {
        let Poll::Ready(written) = self.writing.as_mut()?.as_mut().poll(cx) else { return None };
        self.writing = None;
        self.parts.gauge.writing.clear();
        self.intake.has_discarded |= !matches!(written, Written::Committed { .. });
        match written {
            Written::Committed { rows, rejected } => {
                self.seq += 1;
                if !self.replay_committed() {
                    self.feed_committed(rows);
                }
                self.parts.gauge.committed.fetch_add(rows, Ordering::Relaxed);
                self.parts.gauge.rejected.fetch_add(rejected, Ordering::Relaxed);
                None
            }
            Written::Fenced { by } => Some(Exit::Fenced { by }),
            Written::Failed(reason) => {
                // The batch may have been too large for one transaction, so halve the batch size for the flow's next
                // run.
                self.parts.memory.narrow(&self.parts.grant.flow, self.intake.sent_records / 2);
                Some(Exit::Failed(reason))
            }
        }
    }

    /// Handles the commit of a batch of the live feed, which stored `rows` rows.
    fn feed_committed(&mut self, rows: u64) {
        let (gauge, now) = (&self.parts.gauge, self.parts.world.now());
        let took = now.since(self.since);
        let is_stalled = self.is_stall(took);
        let before = (is_stalled || self.intake.silence.is_some()).then(|| gauge.position());
        let has_progressed = rows > 0 || self.writing_position.is_some();
        if let Some(position) = self.writing_position.take() {
            gauge.set_position(position);
        }
        if let Some(latencies) = &gauge.commit_latencies {
            latencies.observe(took);
        }
        if took >= SLOW_WRITE_THRESHOLD && self.outpaces_sink(took) {
            gauge.slow.start(self.since);
        } else if took < SLOW_WRITE_THRESHOLD / 2 || !self.outpaces_sink(took) {
            gauge.slow.clear();
        }
        if self.intake.is_full() {
            // The source was not read while the next batch was full. Reset the idle timer, so that this pause does not
            // count as an idle feed.
            self.idle_since = now;
        }
        self.intake.committed(took, self.parts.sink.time_for_rows(took));
        if has_progressed {
            self.note_progress(now);
        }
        if let Some(position) = before {
            self.report_ended_silence(position.clone());
            if is_stalled {
                self.report_stall(now, position);
            }
        }
        self.report_losses(now);
    }

    /// Whether a batch can be written now. Batches grow under load, because rows accumulate while the previous batch is
    /// written.
    fn may_write(&mut self, cx: &mut Context<'_>) -> bool {
        if self.intake.pending.is_empty() || self.lingers(cx) || self.writing.is_some() {
            return false;
        }
        // Delay a batch that has a new position but no rows, so that filtered records do not each cost a commit. A
        // source is exempt if its upstream is waiting for acknowledgements.
        let Parts { world, gauge, .. } = &self.parts;
        if self.intake.has_only_a_position() && self.source.is_some() && !self.settings.acknowledges {
            let wait = self.since.after(POSITION_INTERVAL).since(world.now());
            if !wait.is_zero()
                && self.position_due.get_or_insert_with(|| world.sleep(wait)).as_mut().poll(cx).is_pending()
            {
                return false;
            }
            self.intake.pending.position.take_if(|position| gauge.position().as_ref() == Some(position));
        }
        self.position_due = None;
        self.linger_timer = None;
        !self.intake.pending.is_empty()
    }

    /// Returns true if a strict flow must stop because the node's session has expired. Returns false while a write is
    /// in flight, because the sink checks the session during writes. The expiry time is read again whenever the timer
    /// fires, because a renewal may have extended the session.
    fn session_expired(&mut self, cx: &mut Context<'_>) -> bool {
        let Parts { grant, world, .. } = &self.parts;
        if grant.on_lease_loss != OnLeaseLoss::Stop || self.writing.is_some() {
            return false;
        }
        loop {
            let (now, end) = (world.now(), grant.validity.get());
            if now >= end {
                return true;
            }
            if self.session_timer.get_or_insert_with(|| world.sleep(end.since(now))).as_mut().poll(cx).is_pending() {
                return false;
            }
            self.session_timer = None;
        }
    }

    /// Closes the connection and returns true if the feed has been idle for longer than its reconnect timeout.
    fn poll_idle_timeout(&mut self, cx: &mut Context<'_>) -> bool {
        let Parts { gauge, world, .. } = &self.parts;
        let Some(timeout) = self.settings.idle_timeout.get().filter(|_| self.source.is_some()) else {
            return false;
        };
        loop {
            let now = world.now();
            let idle_since = if self.intake.is_full() { now } else { self.idle_since };
            let last = Moment(gauge.last_record.load(Ordering::Relaxed)).max(idle_since).max(self.intake.passed_at());
            if now >= last.after(timeout) {
                self.end(Exit::Failed(tenure_core::flow::vitals::quiet_reconnect(now.since(last))));
                return true;
            }
            let again = last.after(timeout).since(now);
            if self.idle_timer.get_or_insert_with(|| world.sleep(again)).as_mut().poll(cx).is_pending() {
                return false;
            }
            self.idle_timer = None;
        }
    }

    fn take_batch(&mut self) -> Batch {
        let batch = Batch { may_wait: self.may_wait(), ..self.intake.take_batch() };
        self.note_submitted();
        batch
    }

    fn write(&mut self, mut batch: Batch) -> Result<(), Exit> {
        self.since = self.parts.world.now();
        let Some(permit) = self.parts.grant.permit(self.since) else {
            self.intake.has_discarded = true;
            return Err(lease_unconfirmed());
        };
        self.parts.gauge.writing.start(self.since);
        (self.write_may_wait, batch.tap) = (batch.may_wait, self.parts.gauge.tap());
        if let Some(listener) = batch.tap.listener() {
            let redactor = self.intake.secrets.as_ref().map(|secrets| secrets.redactor());
            listener.batch(&batch, &self.parts.spec, redactor.as_ref());
        }
        self.writing_position.clone_from(&batch.position);
        self.writing = Some(self.parts.sink.write(permit, self.seq + 1, batch));
        Ok(())
    }

    /// Polls the source, and is ready when the source has produced data or ended.
    ///
    /// While the next batch is full, the source is not polled, which applies backpressure to the upstream. The
    /// exception is a source that must respond to pings: it is still read, and its data is buffered up to a limit.
    fn read(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.messages.is_some() {
            return self.read_messages(cx);
        }
        let (intake, parts) = (&mut self.intake, &self.parts);
        let Some(source) = self.source.as_mut() else { return Poll::Pending };
        if intake.is_full() && !(source.needs_polling() && intake.has_room_ahead()) {
            return Poll::Pending;
        }
        if let Err(reason) = ready!(source.poll_next(cx, &mut |chunk| intake.take(chunk, parts))) {
            if let Some(requests) = &mut self.requests {
                let ending = source.ending();
                requests.is_complete = ending.is_complete;
                if ending.is_unchanged && requests.next.had_records {
                    parts.gauge.last_record.store(parts.world.now().0, Ordering::Relaxed);
                }
                requests.next.retry = ending.retry.unwrap_or(requests.next.retry);
                requests.next.etag = ending.etag;
            }
            // Reject a truncated last record.
            if !is_sent_again(parts) {
                intake.take(Chunk { bytes: &[], end: End::Broken }, parts);
            }
            self.end(Exit::of_source(&self.parts.spec, reason));
        }
        self.prepare();
        Poll::Ready(())
    }

    /// Lets the sink encode the next batch while the current batch is being written.
    fn prepare(&mut self) {
        if self.writing.is_some() {
            self.parts.sink.prepare(&mut self.intake.pending);
        }
    }
}
