//! The second half of a pipeline, which decodes entries into batches and commits them under one claim of the fence.
//!
//! Batches are written one at a time, and the next one grows meanwhile. A write that fails ends the writer.

mod backfill;
mod ending;
mod files;
mod gaps;
mod input;
mod intake;
mod lazy_batch;
mod linger;
mod new_field;
mod replay;
mod rereading;
mod skips;

use std::{
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use tenure_codec::{
    decoder::FrameDecoder,
    prefetch::prefetch,
    record::{Batch, Position, PositionTag, RecordHash},
};
use tenure_connector::sink::{
    BatchAdvice, Claimed, PendingWrite, Written,
    commits::{FlowCommits, RunningCommits},
    driver::lease_unconfirmed,
};
use tenure_document::{
    flow::{OnLeaseLoss, Reason, Spec, guarantees::repeats_interrupted_batches, reason::Code, spec::Sink},
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::{
    broker::BrokerLoss,
    gap::{LossCause, RecordLoss},
    supervisor::Exit,
};

use self::intake::Intake;
pub use self::intake::{BATCH_BYTES, BATCH_RECORDS, MAX_WINDOW_FACTOR, MIN_WINDOW_RECORDS};
use self::{gaps::Recovery, intake::SLOW_WRITE_THRESHOLD, linger::Schedule, replay::RejectedReplay, skips::SkipTimer};
use super::{Parts, parts::CompactSpan, previous_run::FirstWindow};
use crate::backfill::BackfillLink;

/// How long a flow keeps its smaller batches after an HTTP receiver has failed one. If the receiver limits the size of
/// a body, a flow that is catching up would otherwise fail again after two requests.
const WINDOW_HOLD_PERIOD: Duration = Duration::from_secs(10);
/// How long a flow keeps its smaller batches after a database has reported a limit. Each larger batch fails the flow.
const LIMIT_HOLD_PERIOD: Duration = Duration::from_secs(10 * 60);
/// By how many records the batch size limit changes, so that a batch ends at another record.
const WINDOW_STEP_RECORDS: usize = 97;

/// What the feed is doing, as far as that affects the next write.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum FeedStage {
    Open,
    /// The reader or its upstream waits for each commit.
    AwaitingCommit {
        is_open: bool,
    },
    /// An HTTP response has ended normally, and the next request waits for its records to be committed.
    ResponseComplete,
    Closed,
}

impl FeedStage {
    pub(super) fn is_open(self) -> bool {
        matches!(self, FeedStage::Open | FeedStage::AwaitingCommit { is_open: true })
    }

    fn awaits_commit(self) -> bool {
        matches!(self, FeedStage::AwaitingCommit { .. })
    }
}

/// The time and position at which a source was opened.
#[derive(Clone)]
pub(super) struct Start {
    pub(super) at: Moment,
    pub(super) position: Option<Position>,
}

/// What a user has asked a run to do, besides reading its feed.
#[derive(Clone, Copy)]
pub(super) struct Requested {
    /// Replay the records that were rejected up to this token.
    pub(super) replay: Option<Token>,
    /// Whether the run starts from the position of a seek.
    pub(super) is_after_seek: bool,
    /// Whether the run stores nothing until a record has a position. See [`new_field`].
    pub(super) needs_position: bool,
}

/// What the sink has confirmed to this writer.
#[derive(Default)]
struct Stored {
    position: Option<Position>,
    /// It stops growing at the type's maximum.
    rows: u32,
    rejected: u64,
    /// The number of rows in the latest batch that the table's unique key has skipped.
    skipped_rows: u32,
}

/// The state of a flow's writes. It is allocated once, when the flow has a position or its first batch.
#[derive(Default)]
struct WriteState(Option<Box<Writes>>);

#[derive(Default)]
struct Writes {
    stored: Stored,
    in_flight: Option<PendingWrite>,
    /// The position that the write in flight will store, if any.
    submitted_position: Option<Position>,
    /// A broker's losses that are not committed yet, each with whether the write in flight has its notice.
    losses: Vec<(bool, BrokerLoss)>,
    has_failed: bool,
}

impl WriteState {
    fn stored(&self) -> &Stored {
        static NOTHING: Stored = Stored { position: None, rows: 0, rejected: 0, skipped_rows: 0 };
        self.0.as_ref().map_or(&NOTHING, |writes| &writes.stored)
    }

    fn in_flight(&self) -> Option<&Writes> {
        self.0.as_deref().filter(|writes| writes.in_flight.is_some())
    }

    fn change(&mut self) -> &mut Writes {
        self.0.get_or_insert_default()
    }
}

pub(super) struct Writer {
    /// Readers use the methods in [`input`] instead.
    intake: Intake,
    writes: WriteState,
    /// The result that the pipeline returns once everything that was read has been committed.
    pub(super) ending: Option<Box<Exit>>,
    /// The sequence number of the last durable batch.
    pub(super) seq: u64,
    /// The hash of the flow's last record, once the write in flight is committed.
    last_record: Option<RecordHash>,
    /// Present if the sink can lose commits.
    commits: Option<RunningCommits>,
    /// When the most recent write started.
    pub(super) since: Moment,
    schedule: Schedule,
    pub(super) started_at: Moment,
    /// The position at which the source was opened. A second box keeps the field small.
    start_position: Option<Box<Position>>,
    /// Present until the end of the gap before this run has been recorded.
    recovery: Option<Box<Recovery>>,
    /// The replay of rejected records that a user has requested, until it has finished.
    replay: Option<Box<RejectedReplay>>,
    /// Present if the flow has `backfill`.
    backfill: Option<Box<BackfillLink>>,
    skip_timer: Option<Box<SkipTimer>>,
}

impl Writer {
    pub(super) fn new(parts: &Parts, claimed: Claimed, commits: Option<Arc<FlowCommits>>, started: Start) -> Writer {
        let commits = commits.map(|commits| commits.run(&claimed, &parts.stop, parts.world.now()));
        // A batch that would be repeated must finish within a stop, so it stays small until the sink has proved fast.
        let initial = if repeats_interrupted_batches(&parts.spec) { MIN_WINDOW_RECORDS } else { BATCH_RECORDS };
        let previous = parts.memory.previous_runs().remove(&parts.grant.flow);
        let window = previous.as_ref().and_then(|run| run.window);
        let last_record = claimed.position.as_ref().and_then(|position| claimed.tag.record_at(position));
        let mut writes = WriteState::default();
        if let Some(position) = &claimed.position {
            writes.change().stored.position = Some(position.clone());
        }
        let mut intake = Intake::new(parts, claimed.position, window.map_or(initial, |it| it.records));
        intake.decoder.set_last_record(last_record);
        intake.window_held_for = CompactSpan::of(window.map(|it| it.held_for).filter(|it| !it.is_zero()));
        let mut schedule = Schedule::of(parts);
        schedule.awaits_more = window.is_some_and(|it| it.awaits_more);
        if let Some(left) = previous {
            schedule.has_stored_before = left.has_stored_rows;
            if let Some(repeats) = left.repeats {
                intake.decoder.restore_repeats(repeats);
            }
            if let Some(monitor) = left.monitor {
                *intake.decoder.monitor() = *monitor;
                parts.gauge.set_findings(intake.decoder.findings());
            }
        }
        Writer {
            intake,
            writes,
            ending: None,
            seq: claimed.seq,
            last_record,
            commits,
            since: parts.world.now(),
            schedule,
            started_at: started.at,
            start_position: started.position.map(Box::new),
            recovery: None,
            replay: None,
            backfill: None,
            skip_timer: None,
        }
    }

    pub(super) fn carry_out(&mut self, requested: Requested, parts: &Parts) {
        (self.intake.is_after_seek, self.intake.needs_position) = (requested.is_after_seek, requested.needs_position);
        self.start_replay(requested.replay, parts);
        self.start_backfill(parts);
    }

    pub(super) fn prefetch(&self) {
        self.intake.decoder.prefetch();
        prefetch(&*self.intake.pending);
        self.writes.0.as_deref().into_iter().for_each(prefetch);
        self.commits.iter().for_each(RunningCommits::prefetch);
    }

    pub(super) fn prefetch_for_record(&self) {
        self.intake.decoder.prefetch_for_record();
    }

    /// Returns the position that the sink has.
    pub(super) fn position(&self) -> Option<&Position> {
        self.writes.stored().position.as_ref()
    }

    /// Returns the number of rows in the latest committed batch that the table's unique key has skipped.
    pub(super) fn skipped_rows(&self) -> u32 {
        self.writes.stored().skipped_rows
    }

    /// Returns the number of records that are not confirmed by the sink, optionally with those in flight.
    pub(super) fn unstored(&self, with_submitted: bool) -> usize {
        self.intake.waiting() + if with_submitted { self.intake.unconfirmed() } else { 0 }
    }

    /// Discards the next batch.
    pub(super) fn discard(&mut self) {
        self.intake.discard();
    }

    /// Starts to decode entries that follow the position `before`, instead of the entries decoded so far.
    pub(super) fn replace_decoder(&mut self, spec: &Spec, before: Option<Position>, parts: &Parts) {
        self.report_remaining_skips(parts);
        let last_record = self.last_record.filter(|_| before == self.writes.stored().position);
        let mut decoder = FrameDecoder::new(spec, before);
        decoder.set_last_record(last_record);
        std::mem::swap(decoder.monitor(), self.intake.decoder.monitor());
        self.intake.decoder = decoder;
    }

    /// True if the pipeline is ending because it was asked to.
    pub(super) fn is_stopping(&self) -> bool {
        self.ending.as_deref() == Some(&Exit::Stopped)
    }

    /// True if the source has reported lost messages, and that report is not committed yet.
    pub(super) fn has_losses(&self) -> bool {
        self.writes.0.as_ref().is_some_and(|writes| !writes.losses.is_empty())
    }

    pub(super) fn is_writing(&self) -> bool {
        self.writes.in_flight().is_some()
    }

    /// True if the write in flight needs no polling, and neither a deadline nor the gap ledger waits for its success.
    pub(super) fn may_learn_result_later(&mut self, parts: &Parts) -> bool {
        let is_queued =
            self.writes.in_flight().and_then(|it| it.in_flight.as_ref()).is_some_and(PendingWrite::is_queued);
        let may_report = self.recovery.is_some()
            || self.intake.activity.silence.is_some()
            || self.intake.decoder.numbers().is_some()
            || self.backfill.is_some()
            || self.replay.is_some();
        is_queued && !may_report && !self.is_limited() && parts.grant.on_lease_loss != OnLeaseLoss::Stop
    }

    /// True if every entry that the writer has received is committed.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_writing() && self.intake.is_empty()
    }

    /// Returns the position after the entries that the writer has received.
    pub(super) fn read_position(&self) -> Option<Position> {
        let in_flight = || self.writes.in_flight()?.submitted_position.clone();
        self.intake.pending.position.clone().or_else(in_flight).or_else(|| self.writes.stored().position.clone())
    }

    /// Lets the sink encode the next batch while the current batch is being written.
    pub(super) fn prepare(&mut self, parts: &Parts) {
        if self.is_writing() {
            parts.sink.pacing().prepare(&mut self.intake.pending);
        }
    }

    /// Starts to write a batch, after `before` has completed.
    pub(super) fn write(
        &mut self,
        mut batch: Batch,
        before: Option<BoxFuture<'static, ()>>,
        parts: &Parts,
    ) -> Result<(), Exit> {
        self.since = parts.world.now();
        let Some(permit) = parts.grant.permit(self.since) else {
            self.intake.has_discarded = true;
            return Err(lease_unconfirmed());
        };
        (self.schedule.write_may_wait, batch.tap) = (batch.may_wait, parts.gauge.tap());
        if let Some(listener) = batch.tap.listener() {
            listener.batch(&batch, &parts.spec, self.intake.viewer_redactor().as_ref());
        }
        (batch.tag, batch.is_during_replay) = (self.tag_for(&batch), self.replay.is_some());
        self.backfill.iter_mut().filter(|_| !batch.is_beside_feed()).for_each(|link| link.note_submitted());
        self.writes.change().submitted_position.clone_from(&batch.position);
        self.commits.iter().for_each(|commits| commits.submit(self.seq + 1, &mut batch, self.since));
        self.writes.change().in_flight = Some(match before {
            None => parts.sink.write(permit, self.seq + 1, batch),
            Some(before) => {
                let (parts, seq) = (parts.clone(), self.seq + 1);
                PendingWrite::running(async move {
                    before.await;
                    match parts.grant.permit(parts.world.now()) {
                        Some(permit) => parts.sink.write(permit, seq, batch).await,
                        None => Written::Failed(Reason::new(
                            Code::LeaseDoubtful,
                            "the node could not renew its session in time",
                        )),
                    }
                })
            }
        });
        Ok(())
    }

    /// Returns the tag of the next batch. Replayed records, pages and a late backlog do not change the flow's last record.
    fn tag_for(&mut self, batch: &Batch) -> PositionTag {
        let decoder = &self.intake.decoder;
        let stored = self.writes.stored().position.as_ref();
        if !batch.is_beside_feed() && (batch.position.is_some() || decoder.highest_position() == stored) {
            self.last_record = decoder.last_record();
        }
        let position = batch.position.as_ref().or(stored);
        self.last_record.zip(position).map(|(record, position)| record.at(position)).unwrap_or_default()
    }

    /// Handles the result of the write in flight, if it has completed. Returns true if it committed the reader's entries.
    pub(super) fn poll_commit(&mut self, cx: &mut Context<'_>, parts: &Parts) -> Result<bool, Exit> {
        if !self.is_writing() && self.commits.as_ref().is_some_and(RunningCommits::is_rewound) {
            // The fence would reject the next batch in the same way.
            self.intake.has_discarded = true;
            return Err(Exit::Fenced { by: parts.grant.token });
        }
        let polled = self.writes.0.as_mut().and_then(|writes| Some(writes.in_flight.as_mut()?.poll_unpin(cx)));
        let Some(Poll::Ready(written)) = polled else {
            polled.into_iter().for_each(|_| parts.gauge.writing.start(self.since));
            return Ok(false);
        };
        let ended_at = self.writes.change().in_flight.take().and_then(|write| write.ended_at());
        let position = self.writes.change().submitted_position.take();
        parts.gauge.writing.clear();
        self.intake.has_discarded |= !matches!(written, Written::Committed { .. });
        match written {
            Written::Committed { rows, rejected } => {
                self.seq += 1;
                self.commits.iter().for_each(|commits| commits.confirm(self.seq, rows + rejected));
                let page = self.backfill.as_mut().and_then(|link| link.committed(self.seq));
                let replayed = page.or_else(|| self.replay_committed(parts));
                let is_of_feed = replayed.is_none();
                let skipped = skipped_rows(replayed.unwrap_or(self.intake.sent.records()), rows + rejected, parts);
                let stored = &mut self.writes.change().stored;
                stored.rows = stored.rows.saturating_add(rows.try_into().unwrap_or(u32::MAX));
                stored.rejected += rejected;
                if skipped > 0 {
                    self.intake.activity.has_repeats = true;
                    parts.gauge.repeated.fetch_add(skipped, Ordering::Relaxed);
                }
                if is_of_feed {
                    // An older record does not show that a new connection has repeated the old one.
                    self.writes.change().stored.skipped_rows =
                        if skipped > 0 && parts.spec.sink.skips_conflicts() { skipped as u32 } else { 0 };
                    self.feed_committed(rows + skipped, position, ended_at.unwrap_or_else(|| parts.world.now()), parts);
                }
                if rows + skipped > 0 {
                    let columns = &self.intake.decoder.monitor().columns;
                    parts.gauge.unfilled_columns.store(columns.unfilled().0, Ordering::Relaxed);
                    parts.gauge.sparse_columns.store(columns.sparse().0, Ordering::Relaxed);
                }
                parts.gauge.committed.fetch_add(rows, Ordering::Relaxed);
                parts.gauge.rejected.fetch_add(rejected, Ordering::Relaxed);
                if rejected > 0 {
                    self.report_deleted_rejections(parts);
                }
                if is_of_feed && self.has_losses() {
                    let losses = self.writes.change().losses.extract_if(.., |(is_submitted, _)| *is_submitted);
                    losses.for_each(|(_, loss)| parts.loss_report(self.seq).send(loss.into()));
                }
                Ok(is_of_feed)
            }
            Written::Fenced { by } => Err(Exit::Fenced { by }),
            Written::Failed(reason) => {
                self.writes.change().has_failed = true;
                Err(Exit::Failed(self.intake.redact(reason)))
            }
        }
    }

    fn report_deleted_rejections(&mut self, parts: &Parts) {
        if let deleted @ 1.. = parts.sink.take_deleted_rejections() {
            self.end_recovery(parts);
            parts.loss_report(self.seq).send(RecordLoss::new(LossCause::RejectedDeleted, Some(deleted)));
        }
    }

    /// Returns the batch size for the flow's next run. Any failed batch may have been too large for one transaction.
    fn window_after_failure(&self, parts: &Parts) -> FirstWindow {
        let (sent, window) = (self.intake.sent.records(), self.intake.window());
        let advice = parts.sink.take_advice();
        let awaits_more = matches!(advice, Some(BatchAdvice::EndElsewhere));
        let (records, held_for) = match (advice, &parts.spec.sink) {
            (Some(BatchAdvice::Smaller), _) => (sent / 4, LIMIT_HOLD_PERIOD),
            (Some(BatchAdvice::EndElsewhere), _) => {
                (BATCH_RECORDS + (window + WINDOW_STEP_RECORDS) % BATCH_RECORDS, Duration::ZERO)
            }
            (None, Sink::Http(http)) if !http.sends_single_records() => (sent / 2, WINDOW_HOLD_PERIOD),
            (None, _) => (sent / 2, Duration::ZERO),
        };
        FirstWindow { records: records.max(MIN_WINDOW_RECORDS), held_for, awaits_more }
    }

    fn feed_committed(&mut self, rows: u64, position: Option<Position>, now: Moment, parts: &Parts) {
        let (gauge, took) = (&parts.gauge, now.since(self.since));
        let is_stalled = self.is_stall(took);
        let before =
            (is_stalled || self.intake.activity.silence.is_some()).then(|| self.writes.stored().position.clone());
        let has_progressed = rows > 0 || position.is_some();
        let follows_break = self.intake.follows_break;
        if let Some(position) = position {
            self.writes.change().stored.position.get_or_insert_default().set(&position.0);
            gauge.set_position(position);
            self.intake.follows_break = false;
        }
        if let Some(latencies) = &gauge.commit_latencies {
            latencies.observe(took);
        }
        if took >= SLOW_WRITE_THRESHOLD && self.outpaces_sink(took) {
            gauge.slow.start(self.since);
        } else if took < SLOW_WRITE_THRESHOLD / 2 || !self.outpaces_sink(took) {
            gauge.slow.clear();
        }
        if self.intake.window_held_for.get().is_some_and(|period| now.since(self.started_at) >= period) {
            self.intake.window_held_for = CompactSpan::of(None);
        }
        self.intake.committed(now, took, parts.sink.pacing().time_for_rows(took));
        if has_progressed {
            self.backfill.iter_mut().for_each(|link| link.note_stored(self.writes.stored().position.as_ref(), now));
            self.note_progress(now, parts);
        }
        if let Some(position) = before {
            self.report_ended_silence(position.clone(), parts);
            if is_stalled {
                self.report_stall(now, position.filter(|_| !follows_break), parts);
            }
        }
        if let Some(times) = self.intake.decoder.submitted_times()
            && let Some(limit) = &parts.spec.supervision.lag
            // The old records of a standby's window do not show that the feed is behind.
            && !self.awaits_takeover()
        {
            let unix_millis = parts.world.unix_micros() / 1_000 - parts.world.now().since(now).as_millis() as i64;
            self.intake.decoder.monitor().note_times(now, unix_millis, limit.max.0, times);
            gauge.set_findings(self.intake.decoder.findings());
        }
        if let Some(numbers) = self.intake.decoder.numbers().filter(|_| has_progressed) {
            numbers.commit();
            self.report_due_skips(parts);
        }
    }

    /// Stops waiting for the write in flight if the flow is strict, and must therefore stop immediately, or if the node's
    /// session has expired. The next claim shows whether the abandoned batch was stored.
    pub(super) fn abandon_write(&mut self, Parts { grant, world, gauge, .. }: &Parts) {
        if (grant.on_lease_loss == OnLeaseLoss::Stop || grant.validity.get() <= world.now()) && self.is_writing() {
            (self.writes.change().in_flight, self.intake.has_discarded) = (None, true);
            gauge.writing.start(self.since);
        }
    }
}

/// Returns how many of the `sent` records of a batch `on_conflict: skip` or `newer_by` has left out, if the sink has
/// `kept` the others.
fn skipped_rows(sent: usize, kept: u64, parts: &Parts) -> u64 {
    let missing = (sent as u64).saturating_sub(kept);
    if missing > 0 && (parts.spec.sink.skips_conflicts() || parts.spec.sink.skips_older()) { missing } else { 0 }
}
