//! Ends a run, and checks the five rules for each flow. A record is *missing* if it is neither stored nor rejected.
//!
//! 1. `received_records_are_kept`: No record that has reached a node is missing, unless it was lost with a process or a
//!    disk, or in a failover whose replica lacked records that are more than 25 seconds old. A flow that sends its
//!    position may also drop records whose positions are older than all that its node remembers.
//! 2. `missing_records_are_in_gaps`: Each missing record is in a gap that is `missing` or `unknown`, by its time and by
//!    its position. The gap is `missing` if a node has had the record for long enough to report it.
//! 3. `complete_gaps_lack_nothing`: No record of a gap that is `replayed`, `delayed` or `backfilled` is missing, unless
//!    another gap reports it.
//! 4. `alarms_are_true`: The ledger counts no more records than are missing, and reports no loss if none is. A failover
//!    with a short lag leaves no `unknown` gap.
//! 5. `duplicates_are_reported`: No record is stored twice, unless the flow has a gap that raises a warning. A flow that
//!    reports a lost fence may repeat the record that it was committing at that moment.
//!
//! `backfills_are_complete` adds that a flow whose history has all records lacks none, and has no gap left to fill.

use std::{collections::BTreeSet, time::Duration};

use tenure_document::id::FlowId;
use tenure_flow_rules::gap::{Gap, GapRecords, SinkTime, reasons};

use super::{Behaviour, Failover, hang_ups::HangUps};
use crate::{
    event::Event,
    fault::{Fault, What},
    live::LiveWorld,
    run::{FLUSHING, PEACE, live::Account, stage::Stage},
    upstream::{Class, Feed, Numbering, SHORT_HISTORY},
};

/// The permitted error of a gap's times.
const TOLERANCE_MS: SinkTime = 2_000;
/// The time within which the flows must have noticed a failover, even if all feeds have ended.
const DETECTION_TIME: Duration = Duration::from_secs(60);
/// The longest time from a record to the confirmation of its commit, if nothing fails.
const COMMIT_TIME_MS: SinkTime = 250;
/// A node remembers all records of a feed that is shorter than this.
const REMEMBERED_RECORDS: u64 = 120;

/// A record that is neither stored nor rejected.
#[derive(Clone, Copy)]
struct MissingRecord {
    number: u64,
    produced_at: SinkTime,
    /// Whether its position is its number, so that it can be compared with the positions of a gap.
    has_position: bool,
}

impl Stage {
    /// Lets the cluster recover from the faults, which have ended, and checks the rules.
    pub(in crate::run) fn finish_evidence(
        &self,
        live: &LiveWorld,
        behaviour: Behaviour,
        faults: &[Fault],
    ) -> Option<()> {
        let (executor, history) = (&self.around.executor, &self.around.history);
        self.heal();
        self.until(executor.now().after(PEACE.max(DETECTION_TIME))).then_some(())?;
        if let Behaviour::Connections(_) = behaviour {
            self.await_renewals()?;
        }
        self.judge_running();
        self.around.upstream.run_dry();
        self.until(executor.now().after(FLUSHING)).then_some(())?;
        self.await_empty_backlogs(live)?;
        let is_survivable = matches!(behaviour, Behaviour::LosesCommits(Failover::ShortLag | Failover::QuietFeeds));
        let failover = faults.iter().find(|fault| matches!(fault.what, What::PromoteReplica(..)));
        let survived_at = failover.filter(|_| is_survivable).map(|fault| fault.at.on_sink_clock());
        let lost_tables = faults.iter().find(|fault| matches!(fault.what, What::SinkLosesTables(_)));
        let times = (survived_at, lost_tables.map(|fault| fault.at.on_sink_clock()));
        let hang_ups = HangUps::of(behaviour, faults);
        for spec in &self.documents {
            let (id, feed) = (&spec.id, self.around.upstream.feed(&spec.id)?);
            self.report(id, self.broken_rules(live, id, feed, times, &hang_ups));
            if spec.backfill.as_ref().is_some_and(|backfill| !backfill.http.url.ends_with(SHORT_HISTORY)) {
                self.report(id, vec![("backfills_are_complete", self.unfilled(live, id, feed))]);
            }
        }
        history.record(Event::GapAudit { exact_since: executor.now() });
        Some(())
    }

    fn unfilled(&self, live: &LiveWorld, id: &FlowId, feed: Feed) -> Option<String> {
        let ((_, missing), gaps) = (self.outcome(live, id, feed), self.ledger(id));
        let open = gaps.iter().find(|gap| matches!(gap.records, Some(GapRecords::Missing | GapRecords::Unknown)));
        let filled = gaps.iter().filter(|gap| gap.records == Some(GapRecords::Backfilled)).count();
        self.around.history.note(format!("{id}: {filled} gaps are backfilled"));
        (!missing.is_empty() || open.is_some())
            .then(|| format!("the records {missing:?} are missing; unfilled gap: {open:?}"))
    }

    /// Reports a flow's findings. Each one also becomes an event, because a run has only one violation.
    pub(super) fn report(&self, id: &FlowId, findings: Vec<(&'static str, Option<String>)>) {
        for (rule, detail) in findings.iter().filter_map(|(rule, detail)| Some((rule, detail.as_ref()?))) {
            self.around.history.note(format!("{id} breaks {rule}: {detail}"));
        }
        self.fail_flow(id, findings);
    }

    /// Returns what became of a feed's records, and the numbers of the missing ones. A live feed counts from the time
    /// at which its first connection has all channels.
    pub(super) fn outcome(&self, live: &LiveWorld, id: &FlowId, feed: Feed) -> (Account, Vec<u64>) {
        let (mut account, newest) = (self.account(live, id), self.around.upstream.newest(id));
        let mut first =
            account.connections.first().filter(|_| feed.class != Class::Resumes).map_or(1, |it| *it.start());
        if let Some(broadcast) = feed.broadcast {
            broadcast.content.identify(account.stored.iter_mut().chain(&mut account.rejected), first..=newest);
            let slowest = broadcast.channel_delays.iter().max().copied().unwrap_or_default();
            first = feed.newest(feed.comes_at(first).after(slowest));
        }
        let kept: BTreeSet<u64> = account.stored.iter().chain(&account.rejected).copied().collect();
        (account, (first..=newest).filter(|n| !kept.contains(n)).collect())
    }

    /// Returns a flow's gaps as readers of the ledger see them.
    pub(super) fn ledger(&self, id: &FlowId) -> Vec<Gap> {
        with_verdicts(self.around.databases.iter().flat_map(|database| database.gaps(id)).collect())
    }

    /// `survived_at` is the time of an event after which no gap may be `unknown`, and `fence_lost_at` is when the
    /// database lost Tenure's tables.
    fn broken_rules(
        &self,
        live: &LiveWorld,
        id: &FlowId,
        feed: Feed,
        (survived_at, fence_lost_at): (Option<SinkTime>, Option<SinkTime>),
        hang_ups: &HangUps,
    ) -> Vec<(&'static str, Option<String>)> {
        let ((account, missing), mut gaps) = (self.outcome(live, id, feed), self.ledger(id));
        gaps.iter_mut().for_each(|gap| hang_ups.correct_start(gap));
        let record = |number| MissingRecord {
            number,
            produced_at: feed.comes_at(number).on_sink_clock(),
            has_position: feed.numbering == Numbering::Consecutive,
        };
        let missing = Vec::from_iter(missing.into_iter().map(record));
        let (stored, rejected) = (account.stored.len(), account.rejected.len());
        self.around.history.note(format!("{id}: {stored} stored, {rejected} rejected, {} missing", missing.len()));

        let was_received = |record: MissingRecord| {
            live.was_delivered(id, record.number)
                && !record.may_be_dropped_by_order(feed)
                && !hang_ups.is_near(record.produced_at)
        };
        let is_in = |record: MissingRecord, verdict| {
            gaps.iter().any(|gap| gap.records == Some(verdict) && record.may_be_in(gap))
        };
        let is_reported = |record| is_in(record, GapRecords::Missing) || is_in(record, GapRecords::Unknown);
        let is_known = |record: MissingRecord| was_received(record) && !live.was_unreported(id, record.number);
        let is_denied = |record: MissingRecord| gaps.iter().any(|gap| is_complete(gap) && record.is_certainly_in(gap));
        let describe = |circumstance: &str, applies: &dyn Fn(MissingRecord) -> bool| {
            let numbers = Vec::from_iter(missing.iter().filter(|record| applies(**record)).map(|record| record.number));
            let (count, first, last) = (numbers.len(), numbers.first()?, numbers.last()?);
            Some(format!("{count} records from {first} to {last} are missing, {circumstance}"))
        };
        let is_dropped = |record: MissingRecord| was_received(record) && !live.is_excused(id, record.number);
        let is_uncounted = |record| is_known(record) && !is_in(record, GapRecords::Missing);
        let is_hidden = |record| is_denied(record) && !is_reported(record);
        let has_warning = gaps.iter().any(Gap::is_loss);
        let fence_lost_at = fence_lost_at.filter(|_| gaps.iter().any(|gap| gap.reason == reasons::FENCE_LOST));
        let was_in_doubt =
            |n| fence_lost_at.is_some_and(|at| (at - COMMIT_TIME_MS..=at).contains(&record(n).produced_at));
        vec![
            ("received_records_are_kept", describe("although a node has received them", &is_dropped)),
            ("missing_records_are_in_gaps", describe("and no gap reports them", &|record| !is_reported(record))),
            ("missing_records_are_in_gaps", describe("and their gap is not `missing`", &is_uncounted)),
            ("complete_gaps_lack_nothing", describe("although their gap is complete", &is_hidden)),
            ("alarms_are_true", false_alarm(&gaps, missing.len() as u64 + hang_ups.count())),
            ("alarms_are_true", survived_at.and_then(|at| needless_doubt(&gaps, at))),
            ("duplicates_are_reported", account.duplicate(|n| has_warning || was_in_doubt(n))),
        ]
    }
}

impl MissingRecord {
    /// True if the flow has asked to resume at a higher position, and has forgotten its first records, so that it may
    /// rely on its declared order.
    fn may_be_dropped_by_order(self, feed: Feed) -> bool {
        let Numbering::RestartsAfter(last) = feed.numbering else { return false };
        feed.class == Class::Resumes && last >= REMEMBERED_RECORDS && (last + 1..=2 * last).contains(&self.number)
    }

    /// True if neither the times nor the positions of the gap exclude the record.
    fn may_be_in(self, gap: &Gap) -> bool {
        let (before, after) = self.positions_of(gap);
        gap.started_at - TOLERANCE_MS <= self.produced_at
            && gap.ended_at.is_none_or(|end| self.produced_at <= end + TOLERANCE_MS)
            && before.is_none_or(|before| before < self.number)
            && after.is_none_or(|after| self.number < after)
    }

    /// True if the times or the positions of the gap include the record.
    fn is_certainly_in(self, gap: &Gap) -> bool {
        let (before, after) = self.positions_of(gap);
        let times = gap.started_at + TOLERANCE_MS..gap.ended_at.unwrap_or(SinkTime::MAX) - TOLERANCE_MS;
        times.contains(&self.produced_at) || before.zip(after).is_some_and(|(b, a)| (b + 1..a).contains(&self.number))
    }

    fn positions_of(self, gap: &Gap) -> (Option<u64>, Option<u64>) {
        let number = |position: &Option<String>| position.as_ref().filter(|_| self.has_position)?.parse().ok();
        (number(&gap.position_before), number(&gap.position_after))
    }
}

/// Gives each gap that another one follows before any commit the verdict and the last position of that gap, as readers
/// of the ledger do.
fn with_verdicts(mut gaps: Vec<Gap>) -> Vec<Gap> {
    for index in (1..gaps.len()).rev() {
        let (earlier, later) = gaps.split_at_mut(index);
        let (gap, next) = (&mut earlier[index - 1], &later[0]);
        if gap.records.is_none() && (gap.ended_at == Some(next.started_at) || gap.key.seq == next.key.seq) {
            (gap.records, gap.position_after) = (next.records, next.position_after.clone());
        }
    }
    gaps
}

fn is_complete(gap: &Gap) -> bool {
    matches!(gap.records, Some(GapRecords::Replayed | GapRecords::Delayed | GapRecords::Backfilled))
}

fn false_alarm(gaps: &[Gap], missing: u64) -> Option<String> {
    let counted: u64 = gaps.iter().filter_map(|gap| gap.missing).sum();
    (counted > missing || missing == 0 && gaps.iter().any(Gap::is_loss)).then(|| {
        let losses = Vec::from_iter(gaps.iter().filter(|gap| gap.is_loss()));
        format!("the ledger reports a loss and counts {counted} records, but {missing} are missing: {losses:?}")
    })
}

pub(super) fn needless_doubt(gaps: &[Gap], survived_at: SinkTime) -> Option<String> {
    let gap = gaps.iter().find(|gap| gap.records == Some(GapRecords::Unknown) && gap.ended_at >= Some(survived_at))?;
    Some(format!("the gap `{}` at {} ms is unknown", gap.reason, gap.started_at))
}
