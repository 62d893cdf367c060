//! Decides how an event changes a flow's gaps.

use std::time::Duration;

use tenure_document::{
    flow::{
        Reason,
        reason::{Cause, Code},
    },
    id::FlowId,
    moment::Moment,
    token::Token,
};

use super::{
    BackfillProgress, BacklogOutcome, Gap, GapKey, GapKind, GapRecords, InstantGap, Interruption, ResumeEvidence,
    SinkTime, SourceFacts, TakeoverEvidence, reasons,
};

/// A write that takes at least this long counts as an interruption, even though the flow stays connected.
pub const STALL_THRESHOLD: Duration = Duration::from_secs(3);
/// Stalls that are less than this far apart are recorded as one gap.
const STALL_MERGE_WINDOW: Duration = Duration::from_secs(1);
/// Losses of the same kind that are less than this far apart are recorded as one gap.
const LOSS_MERGE_WINDOW: Duration = Duration::from_secs(60);
/// Skipped numbers, or deletions of rejected records, that are less than this far apart are recorded as one gap. They
/// may go on for months, which must not push the flow's other gaps out of the ledger.
const SKIP_MERGE_WINDOW: Duration = Duration::from_secs(3_600);
/// How far a node's wall clock may be ahead of the sink's before its times are ignored.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);
/// How long after it has stopped reading a holder is expected to commit at the latest.
const MAX_FLUSH_TIME: Duration = Duration::from_secs(10);

/// The contents of a fence row before a claim changed it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FenceBefore {
    /// The fencing token.
    pub token: Token,
    /// The sequence number of the last batch.
    pub seq: u64,
    /// The time of the last commit or claim.
    pub at: SinkTime,
    /// The stored position.
    pub position: Option<String>,
}

/// Commits that a sink has lost, and that cannot be repeated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LostCommits {
    /// The number of their records, if it is known.
    pub records: Option<u64>,
    /// When the last of them was submitted.
    pub until: Moment,
}

/// Something that happened to a flow, and that may open, change or close a gap.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GapEvent {
    /// The fence was raised, to run the flow or to stop it.
    Claimed {
        /// The fence row before the claim, or `None` if the claim created the row.
        before: Option<FenceBefore>,
        /// Why the flow was not running, oldest first.
        interruptions: Vec<Interruption>,
    },
    /// The sink has lost commits. These are the latest gaps that the holder has written, oldest first.
    Restored(Vec<Gap>),
    /// The claim before this event has found that the sink lacks commits, and some cannot be repeated.
    Rewound {
        /// The sequence number of the sink's last batch.
        seq: u64,
        /// The commits that followed that batch.
        lost: LostCommits,
    },
    /// The holder has written batches again that the sink had lost, or had not confirmed.
    Rewritten {
        /// The stored position after these batches.
        position: Option<String>,
    },
    /// The claim before this event has created the fence again.
    FenceLost {
        /// The position of the last commit, if the holder knows it.
        position: Option<String>,
    },
    /// The flow has a position, and this node has created the flow's tables at some time.
    TableCreated {
        /// The sequence number of the last batch.
        seq: u64,
        /// When the tables were created.
        at: Moment,
        /// When the fence was last changed before the claim. If that is later, the flow has already run in these tables.
        /// `None` if the flow was running when they were created.
        fence_changed_at: Option<SinkTime>,
        /// The stored position.
        position: String,
    },
    /// The flow is reading its feed again. The event is repeated when more evidence has arrived.
    Resumed {
        /// When the source was opened, or when the first record of a live feed arrived.
        opened: Moment,
        /// When the first record was committed, or `None` if the source has stayed open without sending one.
        committed: Option<Moment>,
        /// The first positions after the gap.
        evidence: ResumeEvidence,
    },
    /// After a rewind, the flow has stored the records of these gaps.
    Fetched(Vec<Gap>),
    /// A write took at least [`STALL_THRESHOLD`].
    Stalled {
        /// The sequence number of the batch.
        seq: u64,
        /// When the write began.
        from: Moment,
        /// When the sink confirmed the write.
        to: Moment,
        /// The stored position before the write.
        position_before: Option<String>,
        /// The stored position after the write.
        position_after: Option<String>,
        /// Whether the feed is live, so that it can lose records between two writes without getting a gap there.
        is_live: bool,
    },
    /// The flow stayed connected, but received no record for longer than its `freshness` allows.
    Silent {
        /// The sequence number of the last batch.
        seq: u64,
        /// When the last record before the silence arrived.
        from: Moment,
        /// When the next record arrived, or when the flow's run ended.
        to: Moment,
        /// Whether a record ended the silence.
        has_recovered: bool,
        /// The stored position during the silence.
        position: Option<String>,
    },
    /// Records were lost within a run, or the flow's writer has reached an event in the backlog.
    Instant {
        /// The sequence number of the last batch.
        seq: u64,
        /// The time of the gap.
        at: Moment,
        /// What happened.
        gap: InstantGap,
    },
    /// An earlier holder's backlog has arrived or is lost. This concerns earlier gaps, so [`record`] leaves it to
    /// [`GapEvent::revise`].
    EarlierBacklog(BacklogOutcome),
    /// A user's request for a backfill needs a row. It is ignored while the flow is in a gap.
    BackfillRequested {
        /// The sequence number of the last batch.
        seq: u64,
        /// The requested range.
        progress: Box<BackfillProgress>,
    },
    /// A backfill has advanced. This concerns an earlier gap too.
    Backfilled {
        /// The gap.
        key: GapKey,
        /// When that gap has ended.
        ended_at: SinkTime,
        /// The progress.
        progress: Box<BackfillProgress>,
    },
}

impl GapEvent {
    /// Whether the event concerns records that were lost within a run. Nothing else would show that they are missing.
    pub fn reports_loss(&self) -> bool {
        matches!(self, GapEvent::Instant { .. } | GapEvent::Rewound { .. } | GapEvent::EarlierBacklog(_))
    }

    /// If [`GapEvent::revise`] applies the event, returns the time before which no affected gap has ended.
    pub fn revises_since(&self) -> Option<SinkTime> {
        match self {
            GapEvent::EarlierBacklog(outcome) => Some(outcome.since()),
            GapEvent::Backfilled { ended_at, .. } => Some(*ended_at),
            _ => None,
        }
    }

    /// Applies an event that concerns earlier gaps. They are ordered by key.
    pub fn revise(&self, gaps: &mut [Gap], now: SinkTime) {
        match self {
            GapEvent::EarlierBacklog(outcome) => {
                gaps.iter_mut().for_each(Gap::uncover);
                outcome.apply(gaps, now);
                gaps.iter_mut().for_each(Gap::cover);
            }
            GapEvent::Backfilled { key, progress, .. } => {
                gaps.iter_mut().filter(|gap| gap.key == *key).for_each(|gap| gap.note_backfill(progress));
            }
            _ => (),
        }
    }
}

/// One instant, read on the node's clock and on the sink's clock. The ledger uses the sink's clock for all times, so
/// that gaps from different nodes can be compared.
#[derive(Clone, Copy, Debug)]
pub struct SinkClock {
    /// The time on the node's clock.
    pub node: Moment,
    /// The time on the sink's clock.
    pub sink: SinkTime,
}

impl SinkClock {
    fn at(self, moment: Moment) -> SinkTime {
        self.sink - (self.node.0 as i64 - moment.0 as i64)
    }
}

/// Applies an event that happened under `token` to a flow's gaps, which are ordered by key. The caller passes at least
/// the flow's latest gap, if it has one, and stores the gaps that have changed or were added.
pub fn record(gaps: &mut Vec<Gap>, flow: &FlowId, token: Token, event: &GapEvent, clock: SinkClock) {
    if gaps.last().is_some_and(|latest| latest.key.token > token) && !matches!(event, GapEvent::Fetched(_)) {
        return; // A later holder has already written to the ledger.
    }
    gaps.iter_mut().for_each(Gap::uncover);
    let mut ledger = FlowGaps { gaps, flow, token, clock };
    match event {
        GapEvent::Claimed { before, interruptions } => {
            if let Some(before) = before {
                ledger.close_if_outdated(before);
                ledger.follow_return(before);
            }
            interruptions.iter().for_each(|interruption| ledger.interrupt(before.as_ref(), interruption));
        }
        GapEvent::Restored(written) => ledger.restore(written),
        GapEvent::Rewound { seq, lost } => ledger.lose_commits(*seq, *lost),
        GapEvent::Rewritten { position } => {
            ledger.open_gap().into_iter().for_each(|gap| gap.position_before.clone_from(position));
        }
        GapEvent::FenceLost { position } => {
            let detail = "the flow's row in tenure_flow_fence was missing; check that no row is missing or doubled at the \
                position from which the flow has continued";
            ledger.note_sink_change(0, (reasons::FENCE_LOST, GapRecords::Unknown), detail, position.clone());
            ledger.open_gap().into_iter().for_each(|gap| gap.position_before.clone_from(position));
        }
        GapEvent::TableCreated { at, fence_changed_at, .. } if *fence_changed_at >= Some(clock.at(*at)) => (),
        GapEvent::TableCreated { seq, position, .. } => {
            let detail = "the flow's table was missing and was created again, but the flow has kept its position; to read \
                the earlier records again, restart each flow of that table with --from-start";
            ledger.note_sink_change(
                *seq,
                (reasons::TABLE_CREATED, GapRecords::Missing),
                detail,
                Some(position.clone()),
            );
        }
        GapEvent::Resumed { opened, committed, evidence } => ledger.resume(*opened, *committed, evidence),
        GapEvent::Fetched(fetched) => super::rereading::settle(ledger.gaps, fetched),
        GapEvent::Stalled { seq, from, to, position_before, position_after, is_live } => {
            ledger.stall(*seq, (*from, *to), position_before, position_after, *is_live)
        }
        GapEvent::Silent { seq, from, to, has_recovered, position } => {
            ledger.silence(*seq, (*from, *to), *has_recovered, position)
        }
        GapEvent::Instant { seq, at, gap } => ledger.note_instant(*seq, *at, gap),
        GapEvent::BackfillRequested { seq, progress } => ledger.note_request(*seq, progress),
        GapEvent::EarlierBacklog(_) | GapEvent::Backfilled { .. } => (),
    }
    gaps.iter_mut().for_each(Gap::cover);
}

struct FlowGaps<'g> {
    gaps: &'g mut Vec<Gap>,
    flow: &'g FlowId,
    token: Token,
    clock: SinkClock,
}

impl FlowGaps<'_> {
    fn open_gap(&mut self) -> Option<&mut Gap> {
        self.gaps.last_mut().filter(|gap| gap.ended_at.is_none())
    }

    /// Returns a new gap that follows the existing ones.
    fn next_gap(&self, seq: u64, interruption: &Interruption, start: SinkTime) -> Gap {
        let latest = self.gaps.last();
        let key = match latest.map(|gap| gap.key) {
            Some(key) if key.token == self.token && key.seq >= seq => GapKey { part: key.part + 1, ..key },
            _ => GapKey { token: self.token, seq, part: 0 },
        };
        Gap {
            flow: self.flow.clone(),
            key,
            kind: interruption.kind,
            reason: interruption.reason.to_owned(),
            detail: interruption.detail.clone(),
            last_error: None,
            started_at: start.max(latest.and_then(|gap| gap.ended_at).unwrap_or(start)),
            is_start_exact: interruption.since.is_some(),
            ended_at: None,
            last_commit_at: None,
            position_before: None,
            position_after: None,
            records: None,
            missing: None,
            backfill: None,
        }
    }

    /// Closes the open gap if the flow has stored a position since it began. That happens if a holder is lost between
    /// its first commit and its write to the ledger, or if a node of an earlier release has run the flow.
    fn close_if_outdated(&mut self, before: &FenceBefore) {
        let has_moved = |gap: &&mut Gap| {
            before.position.as_ref().is_some_and(|it| !it.is_empty())
                && before.position != gap.position_before
                && before.seq > gap.key.seq
        };
        if let Some(gap) = self.open_gap().filter(has_moved) {
            (gap.ended_at, gap.records) = (Some(before.at.max(gap.started_at)), Some(GapRecords::Unknown));
        }
    }

    /// Moves the start of the open gap back if the flow has returned to a table with a lower position, for example
    /// while it was suspended. Only a change of scope can lower the position without a batch.
    fn follow_return(&mut self, before: &FenceBefore) {
        let Some(gap) = self.open_gap().filter(|gap| gap.key.seq == before.seq) else { return };
        let positions = before.position.as_deref().zip(gap.position_before.as_deref());
        if positions.and_then(|(earlier, known)| super::evidence::distance(earlier, known)).is_some_and(|by| by > 0) {
            gap.position_before.clone_from(&before.position);
        }
    }

    /// Returns when the interruption began, unless that is unknown or comes from a clock that is evidently wrong.
    fn known_start(&self, before: Option<&FenceBefore>, interruption: &Interruption) -> Option<SinkTime> {
        let observed = self.clock.at(interruption.since?);
        let Some(unread_since) = interruption.unread_since else { return Some(observed) };
        let is_plausible = before.is_none_or(|before| before.at - MAX_FLUSH_TIME.as_millis() as i64 <= unread_since)
            && unread_since <= observed + CLOCK_TOLERANCE.as_millis() as i64;
        is_plausible.then(|| unread_since.min(observed))
    }

    fn interrupt(&mut self, before: Option<&FenceBefore>, interruption: &Interruption) {
        let known_start = self.known_start(before, interruption);
        let start = known_start.or(before.map(|before| before.at)).unwrap_or(self.clock.sink);
        let start = interruption.last_data.map_or(start, |at| start.min(self.clock.at(at)));
        let mut continued = None;
        if let Some(open) = self.open_gap() {
            // Time during which the flow was not meant to run gets a row of its own. So do a seek and a rewind of the
            // sink, because their rows explain the jump of the position.
            let is_split = match (open.kind, interruption.kind) {
                _ if [reasons::SEEK, reasons::SINK_REWOUND].contains(&interruption.reason) => {
                    open.reason != interruption.reason
                }
                (GapKind::Stopped, GapKind::Failure) => known_start.is_some() || has_run(open, before, interruption),
                (GapKind::Failure | GapKind::Planned, GapKind::Stopped) => true,
                _ => false,
            };
            if !is_split {
                return extend(open, interruption);
            }
            open.ended_at = Some(start.max(open.started_at));
            let is_rewind = interruption.reason == reasons::SINK_REWOUND;
            continued = (!is_rewind).then(|| (open.last_commit_at, open.position_before.clone()));
        }
        // A stall only delays records. A feed that cannot resume may lose them as soon as it is no longer read.
        let is_stall = |gap: &&mut Gap| gap.reason == reasons::SINK_STALLED;
        if let Some(stall) =
            self.gaps.last_mut().filter(is_stall).filter(|_| known_start.is_some() && !interruption.resumes)
        {
            stall.ended_at = stall.ended_at.min(Some(start.max(stall.started_at)));
        }
        let seq = before.map_or(0, |before| before.seq);
        let mut gap = self.next_gap(seq, interruption, start);
        (gap.last_commit_at, gap.position_before) = continued.unwrap_or_else(|| {
            // A claim also changes the time in the fence row. If no batch was committed since the previous gap, that gap
            // has the time of the last commit.
            let unchanged = self.gaps.last().filter(|previous| previous.key.seq == seq);
            let at = unchanged.map_or(before.map(|before| before.at), |previous| previous.last_commit_at);
            (at.filter(|_| seq > 0), before.and_then(|before| before.position.clone()))
        });
        gap.is_start_exact = known_start.is_some() && interruption.last_data.is_none();
        if interruption.reason == Cause::New.as_str() || interruption.is_before_first_run && before.is_none() {
            self.explain_new_flow(&mut gap, before);
        }
        if let Some(previous) = self.gaps.last_mut().filter(|it| interruption.resumes && awaits_same_record(it, &gap)) {
            previous.records = None;
        }
        self.gaps.push(gap);
    }

    /// Puts back the gaps that the sink has lost, or of which it has an earlier state.
    fn restore(&mut self, written: &[Gap]) {
        for gap in written {
            // Another holder may have closed the gap since.
            let has_ended = |known: &Gap| known.key == gap.key && known.ended_at.is_some();
            if gap.ended_at.is_some() || !self.gaps.iter().any(has_ended) {
                let mut gap = gap.clone();
                gap.uncover();
                gap.put_into(self.gaps);
            }
        }
    }

    fn note_request(&mut self, seq: u64, progress: &BackfillProgress) {
        let is_known = |gap: &Gap| gap.backfill.as_ref().is_some_and(|known| known.request == progress.request);
        if self.open_gap().is_some() || self.gaps.iter().any(is_known) {
            return;
        }
        let (now, detail) = (self.clock.sink, "a user has requested a backfill");
        let request = Interruption::new(GapKind::Stopped, reasons::BACKFILL_REQUESTED, detail, Some(self.clock.node));
        let gap = self.next_gap(seq, &request, now);
        let unchanged = self.gaps.last().filter(|previous| previous.key.seq == seq);
        let last_commit_at = unchanged.map_or(Some(now), |previous| previous.last_commit_at);
        let backfill = Some(Box::new(progress.clone()));
        self.gaps.push(Gap { ended_at: Some(gap.started_at), last_commit_at, backfill, ..gap });
    }

    /// Gives the lost commits a row of their own, which starts at the last commit that the sink has kept. The gap that
    /// the claim has opened continues after that row.
    fn lose_commits(&mut self, seq: u64, LostCommits { records, until }: LostCommits) {
        let until = self.clock.at(until);
        if self.open_gap().is_none_or(|gap| gap.reason != reasons::SINK_REWOUND) {
            self.interrupt(None, &Interruption::rewind());
        }
        let Some(gap) = self.open_gap() else { return };
        let rest = gap.clone();
        gap.started_at = gap.last_commit_at.unwrap_or(gap.started_at).min(gap.started_at).min(until);
        (gap.ended_at, gap.records, gap.missing) = (Some(until), Some(GapRecords::Missing), records);
        let Gap { key, started_at, .. } = self.next_gap(seq, &Interruption::rewind(), rest.started_at);
        self.gaps.push(Gap { key, started_at, ..rest });
    }

    /// Adds a row for all records up to `position`. The gap that the claim has opened continues after that row.
    fn note_sink_change(
        &mut self,
        seq: u64,
        (reason, records): (&'static str, GapRecords),
        detail: &str,
        position: Option<String>,
    ) {
        let (open, now) = (self.open_gap().cloned(), self.clock.sink);
        self.open_gap().into_iter().for_each(|gap| gap.ended_at = Some(now.max(gap.started_at)));
        let change = Interruption::new(GapKind::Failure, reason, detail, Some(self.clock.node));
        let gap = self.next_gap(seq, &change, now);
        self.gaps.push(Gap { ended_at: Some(gap.started_at), position_after: position, records: Some(records), ..gap });
        if let Some(open) = open {
            let Gap { key, started_at, .. } = self.next_gap(seq, &change, now);
            self.gaps.push(Gap { key, started_at, ..open });
        }
    }

    /// Distinguishes the first start of a flow from a flow that only this cluster has not run before.
    fn explain_new_flow(&self, gap: &mut Gap, before: Option<&FenceBefore>) {
        let (kind, reason, detail) = match before {
            None => (GapKind::Stopped, reasons::FIRST_START, "the flow started for the first time"),
            Some(before) if before.token.lineage != self.token.lineage => {
                (GapKind::Failure, reasons::CLUSTER_REPLACED, "the cluster that ran the flow was replaced or restored")
            }
            Some(_) => return,
        };
        (gap.kind, gap.reason, gap.detail) = (kind, reason.to_owned(), detail.to_owned());
        gap.is_start_exact = before.is_none();
    }

    fn resume(&mut self, opened: Moment, committed: Option<Moment>, evidence: &ResumeEvidence) {
        let is_within_a_run = |gap: &Gap| {
            [reasons::SINK_STALLED, reasons::BACKFILL_REQUESTED, Code::NumbersSkipped.as_str()]
                .contains(&gap.reason.as_str())
        };
        let Some(gap) = self.gaps.last_mut().filter(|gap| !is_within_a_run(gap)) else { return };
        let first = evidence.positions.first();
        // A late record can lower the first of a feed's consecutive numbers. The first positions of an adopted reader can
        // turn out to be repeats.
        let is_provisional = evidence.takeover.is_some() && first.is_some() && !evidence.follows_backlog;
        let may_correct =
            (evidence.is_declared_consecutive || is_provisional) && gap.position_before == evidence.resumed_from;
        let is_later_silence = gap.reason == Code::Quiet.as_str() && gap.position_before != evidence.resumed_from;
        if gap.ended_at.is_none() {
            // A silent feed accepts connections, so only a record shows that it has recovered.
            let end = if gap.reason == Code::Quiet.as_str() { committed } else { Some(opened) };
            let Some(end) = end else { return };
            gap.ended_at = Some(self.clock.at(end).max(gap.started_at));
        } else if is_later_silence
            || gap.position_after.is_some() && gap.position_after.as_ref() != first && !may_correct
        {
            return;
        }
        if evidence.has_fallen_back && evidence.source == SourceFacts::Resumes {
            // The gap lasts for as long as the flow drops records without proof.
            gap.ended_at = gap.ended_at.max(Some(self.clock.at(opened)));
        }
        if let Some(takeover) = &evidence.takeover {
            return judge_takeover(gap, evidence, **takeover);
        }
        if evidence.follows_backlog {
            if gap.reason != reasons::FIRST_START
                && *gap.records.get_or_insert(GapRecords::Unknown) == GapRecords::Unknown
                && let (GapRecords::Missing, missing) = evidence.judge(evidence.resumed_from.as_deref())
            {
                gap.position_before = evidence.resumed_from.clone().filter(|_| !evidence.has_earlier_start);
                gap.position_after = first.cloned();
                (gap.records, gap.missing) = (Some(GapRecords::Missing), missing);
            }
            return;
        }
        gap.position_after = first.cloned();
        if evidence.has_stayed_connected && gap.kind != GapKind::Stopped && gap.reason != Code::Quiet.as_str() {
            if *gap.records.get_or_insert(GapRecords::Delayed) == GapRecords::Delayed && evidence.follows_break {
                exclude_earlier_loss(gap);
            }
        } else if gap.reason != reasons::FIRST_START {
            let (records, missing) = match evidence.judge(gap.position_before.as_deref()) {
                (GapRecords::Unknown, _) => (evidence.source.judge(gap, evidence), None),
                verdict => verdict,
            };
            (gap.records, gap.missing) = (Some(records), missing);
        }
    }

    fn silence(&mut self, seq: u64, (from, to): (Moment, Moment), has_recovered: bool, position: &Option<String>) {
        let (start, end) = (self.clock.at(from), self.clock.at(to));
        // An open gap or a stalled write may already cover this time.
        let uncovered_from = end - STALL_MERGE_WINDOW.as_millis() as i64;
        if self.gaps.last().is_some_and(|gap| gap.ended_at.is_none_or(|ended| ended > uncovered_from.max(start))) {
            return;
        }
        let reason = Reason::new(Code::Quiet, "the flow was connected, but received no records");
        let unchanged = self.gaps.last().filter(|previous| previous.key.seq == seq);
        let last_commit_at = unchanged.map_or(Some(start), |previous| previous.last_commit_at);
        let gap = Gap {
            // Only a record ends a silence, so the gap stays open through the flow's next run.
            ended_at: has_recovered.then_some(end),
            last_commit_at: if has_recovered { Some(end) } else { last_commit_at }.filter(|_| seq > 0),
            position_before: position.clone(),
            records: has_recovered.then_some(GapRecords::Unknown),
            ..self.next_gap(seq, &Interruption::failure(&reason, Some(from)), start)
        };
        self.gaps.push(gap);
    }

    fn note_instant(&mut self, seq: u64, at: Moment, instant: &InstantGap) {
        let stop = self.open_gap().filter(|_| instant.reason == reasons::BACKLOG_DISCARDED).cloned();
        self.add_instant(seq, at, instant);
        // The flow is still stopped, and only the latest gap can be open.
        if let Some((stop, loss)) = stop.zip(self.gaps.last()) {
            self.gaps.push(Gap {
                key: GapKey { part: loss.key.part + 1, ..loss.key },
                started_at: loss.started_at,
                ..stop
            });
        }
    }

    fn add_instant(&mut self, seq: u64, at: Moment, loss: &InstantGap) {
        let (time, token, reason) = (self.clock.at(at), self.token, loss.reason);
        let is_skip = reason == Code::NumbersSkipped.as_str();
        // A run that has committed nothing leaves its first record to the next run, which sees the same jump before it.
        let follows_counted_jump = |gap: &Gap| {
            (gap.records, &gap.position_before) == (Some(GapRecords::Delayed), &None)
                && gap.position_after.is_some()
                && gap.position_after == loss.position_after
        };
        if is_skip && self.gaps.last().is_some_and(follows_counted_jump) {
            return;
        }
        if let Some(open) = self.open_gap() {
            (open.ended_at, open.records) = (Some(time.max(open.started_at)), Some(GapRecords::Unknown));
        }
        let is_lasting = is_skip || reason == reasons::REJECTED_DELETED;
        let window = if is_lasting { SKIP_MERGE_WINDOW } else { LOSS_MERGE_WINDOW };
        let is_recent_loss = |gap: &&mut Gap| {
            gap.reason == reason
                && loss.preceding.is_none()
                && reason != Code::SourceClosed.as_str()
                && gap.key.token == token
                && gap.started_at >= time - window.as_millis() as i64
        };
        if let Some(gap) = self.gaps.last_mut().filter(is_recent_loss) {
            gap.missing = gap.missing.zip(loss.count).map(|(earlier, count)| earlier.saturating_add(count));
            (gap.last_error, gap.position_after) = (Some(loss.detail.clone()), loss.position_after.clone());
            if is_skip {
                // The records between the skipped ranges are stored.
                (gap.position_before, gap.position_after) = (None, None);
            }
            return;
        }
        let gap = self.next_gap(seq, &Interruption::new(GapKind::Failure, reason, &loss.detail, Some(at)), time);
        self.gaps.push(Gap {
            ended_at: Some(gap.started_at),
            last_commit_at: Some(loss.preceding.as_ref().map_or(time, |it| time - it.age.as_millis() as i64 - 1)),
            position_before: loss.position_before.clone().or_else(|| loss.preceding.as_ref()?.position.clone()),
            position_after: loss.position_after.clone(),
            records: Some(loss.records),
            missing: loss.count,
            ..gap
        });
    }

    fn stall(
        &mut self,
        seq: u64,
        (from, to): (Moment, Moment),
        before: &Option<String>,
        after: &Option<String>,
        is_live: bool,
    ) {
        let (start, end, token) = (self.clock.at(from), self.clock.at(to), self.token);
        let merge_from = start - STALL_MERGE_WINDOW.as_millis() as i64;
        match self.gaps.last_mut() {
            Some(open) if open.ended_at.is_none() => (),
            Some(gap) if gap.ended_at >= Some(end) => (),
            Some(gap)
                if gap.reason == reasons::SINK_STALLED
                    && gap.key.token == token
                    && gap.ended_at >= Some(merge_from) =>
            {
                // A quick write between the two stalls may have been the first one of another connection.
                if before.is_none() || is_live && gap.position_after != *before {
                    gap.position_before = None;
                }
                (gap.ended_at, gap.position_after) = (Some(end), after.clone());
            }
            _ => {
                let detail = "the sink was unreachable or slow, and did not confirm a write";
                let stall = Interruption::new(GapKind::Failure, reasons::SINK_STALLED, detail, Some(from));
                // If this is the first write after a gap, the stored position precedes the records that the gap has lost.
                let follows_loss = self.gaps.last().is_some_and(|gap| {
                    gap.position_before == *before
                        && gap.position_after.is_some()
                        && matches!(gap.records, Some(GapRecords::Missing | GapRecords::Unknown))
                });
                let gap = Gap {
                    ended_at: Some(end),
                    last_commit_at: Some(end),
                    position_before: before.clone().filter(|_| !follows_loss),
                    position_after: after.clone(),
                    records: Some(GapRecords::Delayed),
                    ..self.next_gap(seq, &stall, start)
                };
                self.gaps.push(gap);
            }
        }
    }
}

/// Decides what happened to the records of a gap that an adopted reader has ended. The repeats of such a reader are no
/// replay by the upstream.
fn judge_takeover(gap: &mut Gap, evidence: &ResumeEvidence, takeover: TakeoverEvidence) {
    let is_excluded = gap.records == Some(GapRecords::Delayed) && gap.position_before.is_none();
    let before = if evidence.follows_backlog || is_excluded {
        evidence.resumed_from.clone()
    } else {
        gap.position_before.clone()
    };
    let (records, missing) = evidence.judge(before.as_deref());
    if records == GapRecords::Missing || !evidence.follows_backlog {
        (gap.position_before, gap.position_after) = (before, evidence.positions.first().cloned());
    }
    let is_of_takeover =
        gap.key.token >= takeover.token && gap.kind != GapKind::Stopped && gap.reason != Code::Quiet.as_str();
    (gap.records, gap.missing) = match records {
        _ if gap.reason == reasons::FIRST_START => return,
        GapRecords::Missing => (Some(records), missing),
        _ if takeover.is_covered && is_of_takeover => (Some(GapRecords::Delayed), None),
        _ => (Some(GapRecords::Unknown), None),
    };
    // On a quiet feed, the stored position may be older than both connections.
    if gap.records == Some(GapRecords::Delayed) && !evidence.has_same_position {
        exclude_earlier_loss(gap);
    }
}

/// Removes the first position of a delayed gap if its positions may span records that an earlier gap has lost.
fn exclude_earlier_loss(gap: &mut Gap) {
    let Some(after) = &gap.position_after else { return };
    gap.position_before.take_if(|before| super::evidence::distance(before, after) != Some(1));
}

/// True if `gap` is unknown only because its feed has sent no record before the gap `next`.
fn awaits_same_record(gap: &Gap, next: &Gap) -> bool {
    (gap.records, gap.key.seq, &gap.position_after) == (Some(GapRecords::Unknown), next.key.seq, &None)
        && gap.position_before == next.position_before
        && !gap.is_loss()
}

/// Returns whether a failure of unknown start shows that the flow was started after the stopped gap `open` began. The
/// failure is then dated from the flow's last claim.
fn has_run(open: &Gap, before: Option<&FenceBefore>, failure: &Interruption) -> bool {
    let is_of_a_run = ![Cause::New.as_str(), Cause::Close.as_str()].contains(&failure.reason);
    is_of_a_run && (open.reason == reasons::FIRST_START || before.is_some_and(|before| before.token > open.key.token))
}

/// Adds a further failure to an open gap. A planned interruption that runs into a failure becomes that failure, except
/// that a seek keeps its reason.
fn extend(open: &mut Gap, interruption: &Interruption) {
    match (open.kind, interruption.kind) {
        (GapKind::Planned, GapKind::Failure) if open.reason == reasons::SEEK => {
            (open.kind, open.last_error) = (GapKind::Failure, Some(interruption.detail.clone()));
        }
        (GapKind::Planned, GapKind::Failure) => {
            (open.kind, open.reason) = (GapKind::Failure, interruption.reason.to_owned());
            open.detail.clone_from(&interruption.detail);
        }
        (GapKind::Failure, GapKind::Failure) if open.detail != interruption.detail => {
            open.last_error = Some(interruption.detail.clone());
        }
        _ => (),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gap::{LossCause, RecordLoss};

    fn apply(gaps: &mut Vec<Gap>, event: GapEvent) {
        let clock = SinkClock { node: Moment(0), sink: 0 };
        record(gaps, &FlowId::new("f").unwrap(), Token::first(1, 1), &event, clock);
    }

    /// Claims a fence row that holds the position 10.
    fn claim(gaps: &mut Vec<Gap>, kind: GapKind, reason: &'static str, since: u64) {
        let before = FenceBefore { token: Token::first(1, 1), seq: 1, at: 0, position: Some("10".to_owned()) };
        let interruptions = vec![Interruption::new(kind, reason, reason, Some(Moment(since)))];
        apply(gaps, GapEvent::Claimed { before: Some(before), interruptions });
    }

    fn resume(gaps: &mut Vec<Gap>, from: &str, positions: &[&str]) {
        let evidence = ResumeEvidence {
            is_declared_consecutive: true,
            resumed_from: Some(from.to_owned()),
            positions: positions.iter().map(|it| it.to_string()).collect(),
            ..ResumeEvidence::default()
        };
        apply(gaps, GapEvent::Resumed { opened: Moment(9_000), committed: Some(Moment(9_000)), evidence });
    }

    fn skip(gaps: &mut Vec<Gap>, at: u64) {
        let (position_before, position_after) = (Some("20".to_owned()), Some("23".to_owned()));
        let loss =
            RecordLoss { position_before, position_after, ..RecordLoss::new(LossCause::SkippedNumbers, Some(2)) };
        apply(gaps, loss.into_event(2, Moment(at)));
    }

    fn missing(gaps: &[Gap]) -> Vec<(&str, Option<u64>)> {
        gaps.iter().map(|gap| (gap.reason.as_str(), gap.missing)).collect()
    }

    #[test]
    fn a_gap_that_begins_during_a_stall_ends_that_stall() {
        for (unread_since, boundary) in [(500, 1_000), (2_000, 2_000), (7_000, 6_000)] {
            let (mut gaps, (from, to)) = (Vec::new(), (Moment(1_000), Moment(6_000)));
            let (position_before, position_after) = (Some("9".to_owned()), Some("10".to_owned()));
            apply(&mut gaps, GapEvent::Stalled { seq: 1, from, to, position_before, position_after, is_live: true });
            claim(&mut gaps, GapKind::Planned, "balance", unread_since);
            let start = boundary.max(unread_since as SinkTime);
            assert_eq!((gaps[0].ended_at, gaps[1].started_at), (Some(boundary), start));
        }
    }

    #[test]
    fn repeated_seeks_of_a_stopped_flow_are_recorded_as_one_gap() {
        for (kind, reason) in [(GapKind::Stopped, "suspended"), (GapKind::Failure, "source_closed")] {
            let mut gaps = Vec::new();
            claim(&mut gaps, kind, reason, 1_000);
            claim(&mut gaps, GapKind::Planned, reasons::SEEK, 2_000);
            claim(&mut gaps, GapKind::Failure, "source_unreachable", 2_000);
            claim(&mut gaps, GapKind::Planned, reasons::SEEK, 3_000);
            resume(&mut gaps, "4", &["5"]);
            assert_eq!(missing(&gaps), [(reason, None), ("seek", None)]);
            assert_eq!((gaps[0].ended_at, gaps[1].kind), (Some(2_000), GapKind::Failure));
            assert_eq!(
                (gaps[1].position_before.as_deref(), gaps[1].position_after.as_deref()),
                (Some("10"), Some("5"))
            );
        }
    }

    #[test]
    fn a_feed_that_keeps_skipping_sequence_numbers_records_one_gap_per_hour() {
        let mut gaps = Vec::new();
        (0..=361).for_each(|period| skip(&mut gaps, period * 10_000));
        assert_eq!(missing(&gaps), [("numbers_skipped", Some(722)), ("numbers_skipped", Some(2))]);
        assert_eq!((gaps[0].position_after.as_deref(), gaps[1].position_after.as_deref()), (None, Some("23")));
    }

    #[test]
    fn a_late_record_does_not_change_the_missing_record_count_of_an_unrelated_gap() {
        let mut gaps = Vec::new();
        claim(&mut gaps, GapKind::Failure, "source_closed", 1_000);
        resume(&mut gaps, "10", &["20"]);
        resume(&mut gaps, "10", &["19", "20"]);
        skip(&mut gaps, 20_000);
        skip(&mut gaps, 30_000);
        resume(&mut gaps, "10", &["19", "20", "23"]);
        assert_eq!(missing(&gaps), [("source_closed", Some(8)), ("numbers_skipped", Some(4))]);
    }
}
