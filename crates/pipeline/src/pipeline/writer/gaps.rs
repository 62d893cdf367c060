//! Reports to the gap ledger when a flow is reading its feed again, when its sink has stalled, when its feed has been
//! silent, and when its backlog has an event.

use std::{task::Context, time::Duration};

use futures_util::future::BoxFuture;
use tenure_codec::record::Position;
use tenure_connector::loss::LossReport;
use tenure_document::{
    flow::{Reason, reason::Code, spec::Sink},
    moment::Moment,
};
use tenure_flow_rules::{
    backlog::is_live,
    gap::{
        BacklogEvent, BacklogOutcome, FenceBefore, GapEvent, InstantGap, Interruption, LateRecords, LeftBacklog,
        LossCause, RecordLoss, ResumeEvidence, SAMPLED_POSITIONS, SourceFacts, TakeoverEvidence,
    },
    supervisor::RECOVERY_PERIOD,
};
use tracing::warn;

use super::{FeedStage, Parts, Start, Writer, rereading::Rereading};

/// The state of a flow that has reconnected, until the ledger has all the evidence about the gap.
pub(in crate::pipeline) struct Recovery {
    /// The end of the gap: when the source was opened, or when the first record of a live feed arrived. See also
    /// [`Writer::note_unproven_drops`].
    opened: Moment,
    /// Whether a live feed's first record is still to move `opened`.
    awaits_record: bool,
    first_commit: Option<Moment>,
    drops: UnprovenDrops,
    /// Fires when the source has stayed open long enough to end the gap without a record.
    timer: Option<BoxFuture<'static, ()>>,
    /// The number of positions that the ledger has received.
    reported: usize,
    /// See [`ResumeEvidence::has_stayed_connected`].
    has_stayed_connected: bool,
    /// See [`ResumeEvidence::follows_break`].
    follows_break: bool,
    /// See [`ResumeEvidence::has_earlier_start`].
    has_earlier_start: bool,
    /// See [`ResumeEvidence::takeover`].
    takeover: Option<Box<TakeoverEvidence>>,
    /// Whether `takeover` can still change.
    awaits_takeover: bool,
    rereading: Option<Rereading>,
}

/// What has become of the drops that [`Writer::note_unproven_drops`] finds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UnprovenDrops {
    None,
    Found,
    Reported,
}

impl Writer {
    /// Starts to watch for the end of the gap, after the source was opened.
    pub(in crate::pipeline) fn begin_recovery(&mut self, has_stayed_connected: bool, parts: &Parts) {
        self.watch_recovery(
            Start { at: self.since, position: self.start_position.as_deref().cloned() },
            has_stayed_connected,
            parts,
        );
    }

    /// Opens a gap for a connection that has ended, although this run continues. `has_worked` is true if the connection
    /// has delivered records, which ends the gap before it.
    pub(in crate::pipeline) fn report_interruption(&mut self, reason: &Reason, has_worked: bool, parts: &Parts) {
        let (position, now) = (text(self.read_position()), parts.world.now());
        if has_worked && self.recovery.as_ref().is_some_and(|recovery| recovery.first_commit.is_none()) {
            self.report_recovery(parts);
        }
        self.recovery = None;
        self.intake.decoder.collect_evidence(None);
        if let Some(ledger) = parts.sink.ledger() {
            let at = parts.world.unix_micros() / 1000 - now.since(self.since).as_millis() as i64;
            let before = Some(FenceBefore { token: parts.grant.token, seq: self.seq, at, position });
            let mut interruption = Interruption::failure(reason, Some(now));
            interruption.backdate(parts.gauge.connection_end.lock().take());
            ledger.record(&parts.grant, GapEvent::Claimed { before, interruptions: vec![interruption] });
        }
    }

    /// Starts to watch for the end of the gap that [`Writer::report_interruption`] has opened.
    pub(in crate::pipeline) fn begin_reconnect_recovery(&mut self, parts: &Parts) {
        self.watch_recovery(Start { at: parts.world.now(), position: self.read_position() }, false, parts);
    }

    fn watch_recovery(&mut self, opened: Start, has_stayed_connected: bool, parts: &Parts) {
        // The ledger does not compare the positions around such a gap. A jump after a seek is no loss.
        let is_unchecked = has_stayed_connected || matches!(parts.spec.sink, Sink::Http(_));
        if is_unchecked
            && !self.intake.is_after_seek
            && let Some(numbers) = self.intake.decoder.numbers()
        {
            numbers.count_first_jump();
        }
        if parts.sink.ledger().is_none() {
            return;
        }
        let (resumed_from, rereading) = (text(opened.position), Rereading::of(parts));
        self.intake.decoder.collect_evidence(Some(ResumeEvidence {
            resumed_from,
            is_declared_consecutive: parts.spec.codec.position().is_some_and(|position| position.is_consecutive()),
            read: rereading.as_ref().map(|_| Box::default()),
            ..Default::default()
        }));
        let timer = Some(parts.world.sleep(RECOVERY_PERIOD));
        self.intake.activity.has_repeats = false;
        self.recovery = Some(Box::new(Recovery {
            opened: opened.at,
            awaits_record: !has_stayed_connected,
            first_commit: None,
            drops: UnprovenDrops::None,
            timer,
            reported: 0,
            has_stayed_connected,
            follows_break: self.intake.follows_break,
            has_earlier_start: false,
            takeover: None,
            awaits_takeover: false,
            rereading,
        }));
    }

    /// Notes that an adopted reader ends the gap, if there is one. Call this after [`Writer::begin_recovery`].
    pub(in crate::pipeline) fn expect_takeover(&mut self, takeover: Option<TakeoverEvidence>) {
        let recovery = self.recovery.as_mut().filter(|recovery| !recovery.has_stayed_connected);
        if let Some((recovery, takeover)) = recovery.zip(takeover) {
            (recovery.takeover, recovery.awaits_takeover) = (Some(Box::new(takeover)), true);
        }
    }

    /// Notes that the gap includes the start of an earlier connection. Records may have been lost before that start, so
    /// an overlap with that connection does not cover the gap.
    pub(in crate::pipeline) fn disregard_takeover(&mut self) {
        if let Some(recovery) = &mut self.recovery {
            (recovery.takeover, recovery.awaits_takeover) = (None, false);
            recovery.has_earlier_start = true;
        }
    }

    pub(super) fn awaits_takeover(&self) -> bool {
        self.recovery.as_ref().is_some_and(|recovery| recovery.awaits_takeover)
    }

    /// Updates the evidence about a takeover, and reports it once it is complete.
    pub(in crate::pipeline) fn note_takeover(&mut self, evidence: TakeoverEvidence, is_complete: bool, parts: &Parts) {
        let Some(recovery) = self.recovery.as_deref_mut() else { return };
        let Some(known) = recovery.takeover.as_deref_mut().filter(|known| known.token == evidence.token) else {
            return;
        };
        (*known, recovery.awaits_takeover) = (evidence, !is_complete);
        recovery.awaits_record &= !evidence.is_covered;
        // A connection that may not have subscribed yet ends the gap like any other.
        if is_complete && (evidence.is_covered || recovery.timer.is_none()) {
            recovery.timer = None;
            self.report_recovery(parts);
            self.end_complete_recovery(parts);
        }
    }

    /// Notes that a live feed's current connection has delivered a record at this wall-clock time. An open socket is not
    /// yet a subscription, so the gap lasts until the first record.
    pub(in crate::pipeline) fn note_arrival(&mut self, arrived: i64, parts: &Parts) {
        if let Some(recovery) = self.recovery.as_mut().filter(|recovery| recovery.awaits_record) {
            recovery.opened = recovery.opened.max(parts.world.now().before(age(arrived, parts)));
            recovery.awaits_record = false;
        }
    }

    /// Ends the gap of a slow feed once its source has stayed open for a while, and reports skipped numbers that are due.
    pub(in crate::pipeline) fn poll_recovery(&mut self, cx: &mut Context<'_>, stage: FeedStage, parts: &Parts) {
        self.poll_skips(cx, parts);
        let timer = self.recovery.as_mut().and_then(|recovery| recovery.timer.as_mut());
        if timer.is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
            let is_dropping = self.note_unproven_drops(parts);
            self.check_numbering(!is_dropping, parts);
            self.confirm_connection(stage, parts);
            if let Some(recovery) = self.recovery.as_mut().filter(|_| is_dropping) {
                recovery.timer = Some(parts.world.sleep(RECOVERY_PERIOD));
                cx.waker().wake_by_ref();
            }
        }
        let rereading = self.recovery.as_mut().and_then(|recovery| recovery.rereading.as_mut());
        if let Some((rereading, evidence)) = rereading.filter(|it| it.is_pending()).zip(self.intake.decoder.evidence())
        {
            rereading.poll(cx, (self.seq, self.writes.stored().position.as_ref()), evidence, parts);
            self.end_complete_recovery(parts);
        }
    }

    /// Moves the end of the gap to now, and returns true, if a feed that resumes has sent further old records since the last
    /// call, and none that is known to be stored. It may have restarted its numbering, so these records may be lost.
    fn note_unproven_drops(&mut self, parts: &Parts) -> bool {
        let Some(recovery) = self.recovery.as_mut().filter(|it| it.first_commit.is_none()) else { return false };
        let is_dropping = std::mem::take(&mut self.intake.activity.has_repeats)
            && self.intake.decoder.evidence().is_some_and(|evidence| evidence.has_fallen_back)
            && SourceFacts::of(&parts.spec) == SourceFacts::Resumes;
        if is_dropping {
            (recovery.opened, recovery.drops) = (parts.world.now(), recovery.drops.max(UnprovenDrops::Found));
        }
        is_dropping
    }

    /// Warns of such drops once the feed `has_paused`, or has passed the stored position. The warning ends if the last
    /// stored record still arrives, because the feed was then replaying.
    fn check_numbering(&mut self, has_paused: bool, parts: &Parts) {
        let Some((recovery, evidence)) = self.recovery.as_mut().zip(self.intake.decoder.evidence()) else { return };
        let is_due = has_paused || !evidence.positions.is_empty();
        let has_restarted = evidence.has_fallen_back && evidence.has_earlier_record;
        match recovery.drops {
            UnprovenDrops::Found if is_due && has_restarted && !parts.gauge.has_problem(Code::NumberingRestarted) => {
                let detail = "after a reconnect, records below the stored position were dropped as repeats, but the last \
                    stored record was not among them, so they may be missing";
                warn!(flow = %parts.grant.flow, "{detail}");
                parts.gauge.set_problem(Code::NumberingRestarted, Some(detail));
                recovery.drops = UnprovenDrops::Reported;
            }
            UnprovenDrops::Reported if !has_restarted => {
                parts.gauge.set_problem(Code::NumberingRestarted, None);
                recovery.drops = UnprovenDrops::None;
            }
            UnprovenDrops::None | UnprovenDrops::Found | UnprovenDrops::Reported => (),
        }
    }

    /// Reports the drops that [`Writer::note_unproven_drops`] finds at the end of a run.
    pub(super) fn report_remaining_drops(&mut self, parts: &Parts) {
        if self.note_unproven_drops(parts) {
            self.report_recovery(parts);
        }
    }

    /// Stops waiting for the source to stay open, and ends the gap if the source is known to work.
    pub(in crate::pipeline) fn confirm_connection(&mut self, stage: FeedStage, parts: &Parts) {
        let works = stage.is_open() || stage == FeedStage::ResponseComplete;
        if self.recovery.as_mut().and_then(|recovery| recovery.timer.take()).is_some() && works {
            self.report_recovery(parts);
        }
        if stage == FeedStage::ResponseComplete {
            self.report_due_skips(parts);
        }
    }

    /// Ends the gap after a commit that stored rows or a position.
    pub(in crate::pipeline) fn note_progress(&mut self, now: Moment, parts: &Parts) {
        self.note_unproven_drops(parts);
        self.check_numbering(false, parts);
        let Some(recovery) = &mut self.recovery else { return };
        let positions = self.intake.decoder.evidence().map_or(0, |evidence| evidence.positions.len());
        if recovery.first_commit.is_some() && positions == recovery.reported {
            return;
        }
        recovery.first_commit.get_or_insert(now);
        (recovery.timer, recovery.reported) = (None, positions);
        self.report_recovery(parts);
        self.recovery.iter_mut().flat_map(|it| &mut it.rereading).for_each(|rereading| rereading.look_up(parts));
        self.end_complete_recovery(parts);
    }

    /// Stops collecting evidence if the ledger has all that it needs.
    fn end_complete_recovery(&mut self, parts: &Parts) {
        let Some(recovery) = &self.recovery else { return };
        if recovery.rereading.as_ref().is_some_and(Rereading::is_pending) {
            return;
        }
        let has_positions = parts.spec.codec.position().is_none() || recovery.reported >= SAMPLED_POSITIONS;
        if has_positions && recovery.first_commit.is_some() && !recovery.awaits_takeover {
            self.recovery = None;
            self.intake.decoder.collect_evidence(None);
        }
    }

    /// Compares the next positions, which start a new connection within a backlog, with the position `before` them.
    pub(in crate::pipeline) fn count_skipped_records(&mut self, before: Option<&str>, parts: &Parts) {
        if let Some(numbers) = self.intake.decoder.numbers() {
            return numbers.count_first_jump();
        }
        let Some(before) = before.filter(|before| !before.is_empty() && parts.sink.ledger().is_some()) else { return };
        let evidence =
            ResumeEvidence { resumed_from: Some(before.to_owned()), follows_backlog: true, ..Default::default() };
        self.intake.decoder.collect_evidence(Some(evidence));
        let earlier = self.recovery.take().map(|it| (it.timer, it.takeover, it.awaits_takeover, it.has_earlier_start));
        let (timer, takeover, awaits_takeover, has_earlier_start) = earlier.unwrap_or_default();
        let recovery = Recovery {
            opened: self.since,
            awaits_record: false,
            first_commit: None,
            drops: UnprovenDrops::None,
            timer,
            reported: 0,
            has_stayed_connected: false,
            follows_break: true,
            has_earlier_start,
            takeover,
            awaits_takeover,
            rereading: None,
        };
        self.recovery = Some(Box::new(recovery));
    }

    /// True once the ledger has been told that the gap before this run has ended.
    pub(in crate::pipeline) fn has_recovered(&self) -> bool {
        self.recovery.as_ref().is_none_or(|recovery| recovery.timer.is_none())
    }

    /// Reports an event that the writer has reached in the backlog, among entries that `arrived` at this time.
    pub(in crate::pipeline) fn report_backlog_event(&mut self, event: BacklogEvent, arrived: i64, parts: &Parts) {
        event.missing().into_iter().for_each(|frames| self.intake.decoder.note_lost_frames(frames));
        self.end_recovery(parts);
        self.intake.follows_break = true;
        let age = age(arrived, parts);
        let preceding = self.record_before_event(arrived, parts);
        let lose = |cause, count| {
            let report = LossReport { preceding: preceding.clone(), ..parts.loss_report(self.seq) };
            report.send(RecordLoss::new(cause, Some(count)).aged(age));
        };
        // A late backlog loses nothing, and its records do not precede those that follow.
        let preceding = preceding.clone().filter(|_| !matches!(event, BacklogEvent::StoredLate));
        let gap = match event {
            BacklogEvent::Dropped(count) => return lose(LossCause::BacklogFull, count),
            BacklogEvent::Damaged(count) => return lose(LossCause::SpoolDamaged, count),
            BacklogEvent::Interrupted(detail) => InstantGap::interrupted(&detail, age),
            BacklogEvent::StoredLate => InstantGap::stored_late(age),
        };
        if let Some(ledger) = parts.sink.ledger() {
            ledger.record(
                &parts.grant,
                GapEvent::Instant { seq: self.seq, at: parts.world.now(), gap }.preceded_by(preceding),
            );
        }
    }

    /// Subtracts an earlier holder's records from the gap that counts them as missing, if there is one.
    pub(in crate::pipeline) fn report_late_records(late: LateRecords, parts: &Parts) {
        if let Some((ledger, archive)) = parts.sink.ledger().zip(parts.sink.archive()) {
            ledger.revise(&parts.grant, GapEvent::EarlierBacklog(BacklogOutcome::Arrived(late)), &parts.gauge, archive);
        }
    }

    /// Reports what is `left` of the previous holder's backlog, for which the flow has stopped waiting.
    pub(in crate::pipeline) fn report_overdue_backlog(&mut self, left: LeftBacklog, parts: &Parts) {
        // The node has ignored the gaps that the backlog might have filled, and must read them again.
        parts.gauge.note_recorded_loss();
        let Some(seq) = left.seq.filter(|_| left.records > 0) else { return };
        self.end_recovery(parts);
        // A second connection may have delivered some of the records too.
        let count = parts.spec.continuity.is_none().then_some(left.records);
        let report = LossReport { archive: parts.sink.archive(), ..parts.loss_report(seq) };
        report.send(RecordLoss::new(LossCause::BacklogLost { since: left.since }, count));
    }

    /// Ends the gap before this run for good. Further evidence about it would be applied to the ledger's next row.
    pub(super) fn end_recovery(&mut self, parts: &Parts) {
        self.confirm_connection(FeedStage::Open, parts);
        self.recovery = None;
        self.intake.decoder.collect_evidence(None);
    }

    /// Records a write that began at `self.since`, and that the sink has just confirmed.
    pub(in crate::pipeline) fn report_stall(&self, now: Moment, before: Option<Position>, parts: &Parts) {
        let Some(ledger) = parts.sink.ledger() else { return };
        let (position_before, position_after) = (text(before), text(self.writes.stored().position.clone()));
        let (seq, from, is_live) = (self.seq, self.since, is_live(parts.spec.document()));
        let stall = GapEvent::Stalled { seq, from, to: now, position_before, position_after, is_live };
        ledger.record(&parts.grant, stall);
    }

    /// Records the silence that a record has ended, if there was one. `position` was stored during the silence.
    pub(in crate::pipeline) fn report_ended_silence(&mut self, position: Option<Position>, parts: &Parts) {
        if let Some((from, to)) = self.intake.activity.silence.take().map(|silence| *silence) {
            self.report_silence(from, to, true, position, parts);
        }
    }

    /// Records a silence that lasts until the end of this run, because the flow's next run cannot see its start.
    pub(in crate::pipeline) fn report_lasting_silence(&mut self, parts: &Parts) {
        self.report_ended_silence(self.writes.stored().position.clone(), parts);
        // A flow that stopped reading because of its sink or its `max_rate` says nothing about its feed.
        if !self.intake.has_discarded && !self.intake.is_limited {
            self.report_silence(
                self.last_record(),
                parts.world.now(),
                false,
                self.writes.stored().position.clone(),
                parts,
            );
        }
    }

    fn report_silence(&self, from: Moment, to: Moment, has_recovered: bool, position: Option<Position>, parts: &Parts) {
        let Some(ledger) = parts.sink.ledger() else { return };
        let from = from.max(self.started_at);
        if self.intake.activity.freshness.get().is_some_and(|limit| to.since(from) >= limit) {
            let silent = GapEvent::Silent { seq: self.seq, from, to, has_recovered, position: text(position) };
            ledger.record(&parts.grant, silent);
        }
    }

    fn report_recovery(&self, parts: &Parts) {
        let (Some(recovery), Some(ledger)) = (&self.recovery, parts.sink.ledger()) else { return };
        // After a loss, the records of the gap do not count as replayed.
        let evidence = self.intake.decoder.evidence().filter(|_| !self.has_losses()).cloned().unwrap_or_default();
        // A source that reads a log checks its position before it delivers a message. A broker that waits for
        // acknowledgements has no such position, and does not report the messages that it has dropped.
        let source = parts.spec.source.capabilities();
        let has_continued = recovery.first_commit.is_some() || parts.gauge.lag() == Some(0);
        let evidence = ResumeEvidence {
            is_confirmed_by_broker: source.keeps_position
                && !source.acknowledges
                && has_continued
                && !parts.gauge.has_problem(Code::PartitionsUnreadable)
                && !self.has_losses(),
            has_cursors: source.follows_links
                || parts.spec.codec.position().is_some_and(|position| position.is_cursor()),
            has_stayed_connected: recovery.has_stayed_connected,
            follows_break: recovery.follows_break,
            has_earlier_start: recovery.has_earlier_start,
            takeover: recovery.takeover.clone(),
            source: SourceFacts::of(&parts.spec),
            ..evidence
        };
        let continued = evidence.continued_position().filter(|_| recovery.first_commit.is_some()).map(str::to_owned);
        let resumed = GapEvent::Resumed { opened: recovery.opened, committed: recovery.first_commit, evidence };
        ledger.record_loss(&parts.grant, resumed, &parts.gauge);
        // A standby or a snapshot can deliver the records of commits that the sink has lost.
        if let Some(position) = continued
            && let Some((at, archive)) = self.commits.as_ref().and_then(|it| it.take_loss()).zip(parts.sink.archive())
        {
            let since = parts.world.unix_micros() / 1000 - parts.world.now().since(at).as_millis() as i64;
            let repeated = GapEvent::EarlierBacklog(BacklogOutcome::Repeated { since, position });
            ledger.revise(&parts.grant, repeated, &parts.gauge, archive);
        }
    }
}

/// Returns the time since `arrived`, which is in microseconds since 1970.
pub(super) fn age(arrived: i64, parts: &Parts) -> Duration {
    Duration::from_micros(parts.world.unix_micros().saturating_sub(arrived).max(0) as u64)
}

fn text(position: Option<Position>) -> Option<String> {
    position.map(|position| position.0.into()).filter(|text: &String| !text.is_empty())
}
