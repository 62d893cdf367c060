//! Builds the status report of one flow, and decides cheaply whether the flow needs a new one.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tenure_codec::record::MAX_REJECTED_PER_FLOW;
use tenure_connector::gauge::{Gauge, PipelinePhase};
use tenure_control::{
    flow_status::{HolderStage, data_health::DataHealth, memory::HolderFacts},
    node::{Local, Stage},
};
use tenure_document::{
    flow::{
        Document, Reason,
        reason::{Code, CodeClass},
        spec::Sink,
    },
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::{
    problems::ProblemSet,
    skipped_rows::SkipWatch,
    vitals::{ColumnSet, UnstoredRecords, Vitals},
};

use super::{
    FlowEntry, ReportInput,
    backlogs::BacklogWatch,
    memory::{EndedRun, Remembered, last_record, run_facts},
    sinks::{NotedFlow, WatchedSinks},
};
use crate::status::{FlowReport, Rates};

/// Minimum time over which a rate is measured.
const MIN_RATE_WINDOW: Duration = Duration::from_millis(500);

/// A write that has not lasted this long is no reason to look for problems.
const USUAL_WRITE_DURATION: Duration = Duration::from_millis(250);

/// The detectors of problems that all flows of a node share.
#[derive(Clone, Copy)]
pub(super) struct Detectors<'a> {
    pub(super) node: &'a ReportInput<'a>,
    pub(super) backlogs: &'a BacklogWatch,
    pub(super) sinks: Option<&'a WatchedSinks>,
}

/// What the reporter remembers about one flow. For a healthy flow, this and the flow's gauge are enough to detect a
/// change, so the reporter does not have to look up the flow's stage or read its document.
#[derive(Default)]
pub(super) struct Tracked {
    /// The gauge of the flow's current pipeline.
    gauge: Option<Arc<Gauge>>,
    open: Option<OpenSource>,
    /// The facts from earlier runs, until the current run has made them redundant.
    remembered: Option<Box<Remembered>>,
    /// The problems in the latest report, and the time of that report.
    problems: ProblemSet,
    reported_at: Moment,
    pub(super) noted: NotedFlow,
    /// The records that the flow has rejected in its current attempt, and those that it has filtered out.
    rejected: WatchedCount,
    filtered: WatchedCount,
    skips: Option<Box<SkipWatch>>,
    sample: Sample,
    /// Set if the latest report stays accurate for as long as nothing happens to the flow. Holds the flow's
    /// [`activity`] at the time of that report.
    idle_at: Option<u64>,
}

#[derive(Clone, Copy)]
struct OpenSource {
    /// The time from which silence counts, unless the current run has received a record.
    silent_since: Moment,
    freshness: Option<Duration>,
}

/// A counter of a gauge, and when it was last seen to change.
#[derive(Clone, Copy, Default)]
struct WatchedCount {
    count: u64,
    changed_at: Moment,
}

impl WatchedCount {
    /// Notes the counter's current value. Returns true if it has changed.
    fn update(&mut self, now: Moment, count: u64) -> bool {
        let has_changed = self.count != count;
        if has_changed {
            *self = WatchedCount { count, changed_at: now };
        }
        has_changed
    }

    fn records(self, now: Moment) -> UnstoredRecords {
        UnstoredRecords { count: self.count, age: now.since(self.changed_at) }
    }
}

/// A flow's counters at the last periodic report, and the rates since the periodic report before that.
#[derive(Default)]
struct Sample {
    at: Moment,
    bytes: u64,
    committed: u64,
    rates: (f64, f64),
}

impl Tracked {
    /// Starts to track a flow that has just arrived on this node.
    pub(super) fn newly_assigned() -> Tracked {
        Tracked { remembered: Some(Box::default()), ..Tracked::default() }
    }

    /// Keeps the facts of a run that has ended, however short it was.
    pub(super) fn run_ended(&mut self, now: Moment, run: EndedRun) {
        self.remembered.get_or_insert_with(Remembered::recovered).run_ended(now, run);
    }

    /// Returns whether the flow's source is open.
    pub(super) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the flow's lag, if it reads from a broker.
    pub(super) fn lag(&self) -> Option<u64> {
        self.gauge.as_ref()?.lag()
    }

    /// Notes the flow's current stage and pipeline. Call this whenever the node state machine reports a change.
    /// Returns the gauge of the previous pipeline, if that pipeline has ended.
    pub(super) fn update(&mut self, now: Moment, local: &Local, gauge: Option<Arc<Gauge>>) -> Option<Arc<Gauge>> {
        self.idle_at = None;
        let remembered = self.remembered.get_or_insert_with(Remembered::recovered);
        remembered.memory.observe(now, local);
        remembered.has_news = true;
        self.open = match &local.stage {
            Stage::Running { order, open_since: Some(since), .. } => {
                let freshness = order.flow.document.supervision.freshness.map(|span| span.0);
                // The feed of a `serve` sink is read only on demand, so each run starts without a silence.
                let is_served = matches!(order.flow.document.sink, Sink::Serve(_));
                let silent_since = remembered.memory.silent_since().filter(|_| !is_served).unwrap_or(*since);
                Some(OpenSource { silent_since, freshness })
            }
            _ => None,
        };
        if let Stage::Running { order, .. } = &local.stage {
            self.skips = SkipWatch::for_flow(&order.flow.document, self.skips.take());
        }
        if self.gauge.as_ref().map(Arc::as_ptr) == gauge.as_ref().map(Arc::as_ptr) {
            return None;
        }
        if let Some(skips) = &mut self.skips {
            skips.start_run(now);
        }
        let (bytes, committed) = gauge.as_deref().map(totals).unwrap_or_default();
        self.sample = Sample { at: now, bytes, committed, rates: (0.0, 0.0) };
        std::mem::replace(&mut self.gauge, gauge)
    }

    /// Checks for changes that raise no event: a problem that has appeared or cleared, newly rejected records, or new
    /// facts about the flow's past. Returns true if there is such a change.
    ///
    /// Detecting problems takes locks, so it is skipped for a flow that is running normally. If such a flow's sink is
    /// blocked, or its notices change, the next periodic report shows it.
    pub(super) fn check(&mut self, now: Moment, flow: &FlowId, detectors: Detectors<'_>) -> bool {
        let rejected = self.gauge.as_ref().map_or(0, |gauge| gauge.rejected.load(Ordering::Relaxed));
        let filtered = self.gauge.as_ref().map_or(0, |gauge| gauge.filtered.load(Ordering::Relaxed));
        let has_rejected = self.rejected.update(now, rejected);
        self.filtered.update(now, filtered);
        let has_new_facts = self.check_memory(now) | self.check_skips(now);
        let has_problem = self.problems.kinds().any(|kind| kind.class() != CodeClass::Notice);
        let may_change =
            self.gauge.as_ref().is_some_and(|it| has_problem || it.has_findings() || !self.is_running_normally(now));
        has_rejected
            || has_new_facts
            || may_change && !self.detect(now, flow, detectors).kinds().eq(self.problems.kinds())
    }

    /// Collects the flow's problems from all detectors. Problems of the same rank stay in the order of this function.
    fn detect(&self, now: Moment, flow: &FlowId, detectors: Detectors<'_>) -> ProblemSet {
        let Some(local) = detectors.node.flows.get(flow) else { return ProblemSet::default() };
        self.detect_in(now, (flow, local), &self.health(detectors), detectors)
    }

    fn health(&self, detectors: Detectors<'_>) -> DataHealth {
        detectors.sinks.map_or(DataHealth::GOOD, |sinks| sinks.health(&self.noted))
    }

    fn detect_in(
        &self,
        now: Moment,
        (flow, local): (&FlowId, &Local),
        health: &DataHealth,
        detectors: Detectors<'_>,
    ) -> ProblemSet {
        let Detectors { node, backlogs, .. } = detectors;
        let gauge = self.gauge.as_deref();
        let stage = holder_stage(local, gauge);
        let mut found = self.vitals(now, local).map(|vitals| vitals.problems()).unwrap_or_default();
        found.add(match stage {
            HolderStage::Running => self.skips.as_ref().and_then(|skips| skips.problem()),
            HolderStage::Starting if matches!(local.stage, Stage::Queued) => Some(queued_reason(node, local)),
            HolderStage::Starting => blocker(local, gauge, node).or_else(|| local.reason.clone()),
            HolderStage::Waiting | HolderStage::Stopping | HolderStage::Ended => local.reason.clone(),
        });
        if let Some(backlog) = backlogs.of_flow(flow) {
            backlog.amend(&mut found, stage, local.last_error.as_ref());
        }
        found.add(health.counted());
        found.follow(&self.problems, now.since(self.reported_at));
        found
    }

    /// Returns true if the warning about skipped rows has appeared or ended.
    fn check_skips(&mut self, now: Moment) -> bool {
        let (Some(skips), Some(gauge)) = (&mut self.skips, &self.gauge) else { return false };
        skips.observe(now, gauge.committed.load(Ordering::Relaxed), gauge.repeated.load(Ordering::Relaxed))
    }

    /// Passes the pipeline's losses and rejections to `sinks`. Returns true if the flow needs a new report.
    pub(super) fn check_sink(&mut self, now: Moment, sinks: &mut WatchedSinks) -> bool {
        let Some(gauge) = self.gauge.as_deref() else { return false };
        sinks.check(now, &mut self.noted, gauge);
        let has_loss = gauge.loss(now).is_some() || self.problems.of_kind(Code::NumbersSkipped).is_some();
        has_loss && sinks.lost(now, &self.noted, 0)
    }

    /// Returns true if there are new facts to report. Drops the memory once the flow is healthy.
    fn check_memory(&mut self, now: Moment) -> bool {
        let (Some(remembered), gauge) = (&mut self.remembered, self.gauge.as_deref()) else { return false };
        let has_new_facts = remembered.check(gauge);
        if !remembered.has_news && remembered.memory.is_redundant(now, gauge.and_then(last_record).is_some()) {
            self.remembered = None;
        }
        has_new_facts
    }

    /// Returns true if the flow's source is open, and no condition holds that becomes a problem by lasting too long.
    fn is_running_normally(&self, now: Moment) -> bool {
        let (Some(gauge), Some(open)) = (&self.gauge, self.open) else { return false };
        let timers = [&gauge.slow, &gauge.repeating, &gauge.incomplete_record];
        let silent = now.since(gauge.silent_since().max(open.silent_since));
        timers.iter().all(|timer| timer.elapsed(now).is_none())
            && gauge.writing.elapsed(now).is_none_or(|lasted| lasted < USUAL_WRITE_DURATION)
            && open.freshness.is_none_or(|limit| silent < limit)
            && gauge.loss(now).is_none()
    }

    /// Returns true if the latest report about the flow is still accurate.
    pub(super) fn is_unchanged(&self, now: Moment, flow: &FlowId, detectors: Detectors<'_>) -> bool {
        let (Some(gauge), Some(idle_at)) = (&self.gauge, self.idle_at) else { return false };
        activity(gauge) == idle_at && self.detect(now, flow, detectors).is_empty()
    }

    /// Measures the flow's rates since the previous call.
    pub(super) fn measure(&mut self, now: Moment) {
        let window = now.since(self.sample.at);
        let Some((bytes, committed)) = self.gauge.as_deref().filter(|_| window > MIN_RATE_WINDOW).map(totals) else {
            return;
        };
        let per_second = |increase: u64| increase as f64 / window.as_secs_f64();
        let rates = (per_second(bytes - self.sample.bytes), per_second(committed - self.sample.committed));
        self.sample = Sample { at: now, bytes, committed, rates };
    }

    /// Returns the facts about the flow's past, unless the flow is healthy.
    pub(super) fn facts(&mut self, now: Moment, flow: &FlowId) -> Option<HolderFacts> {
        self.remembered.as_mut()?.facts(now, flow, self.gauge.as_deref())
    }

    /// Builds the flow's part of a report, and notes whether later periodic reports can omit the flow. The facts about
    /// a running flow are included only if they have changed, or if the report is a full one.
    pub(super) fn entry_to_send(
        &mut self,
        now: Moment,
        flow: &FlowId,
        detectors: Detectors<'_>,
        is_full: bool,
    ) -> Option<FlowEntry> {
        // Read the activity first, so that anything that happens while the report is being built counts as a change.
        let before = self.gauge.as_deref().map(activity);
        let report = self.report(now, flow, detectors)?;
        let Rates { bytes_per_second, records_per_second, bytes, committed, .. } = report.rates;
        // A pipeline updates its counters before the rest of its gauge, such as the position. Require that the counters
        // were already final at the last measurement.
        let are_counters_final = (bytes, committed) == (self.sample.bytes, self.sample.committed);
        let is_idle = are_counters_final && (bytes_per_second, records_per_second) == (0.0, 0.0);
        self.idle_at = before.filter(|_| is_idle && self.is_open() && report.problems.is_empty());
        (self.problems, self.reported_at) = (report.problems.clone(), now);
        let has_news = self.remembered.as_mut().is_some_and(|remembered| std::mem::take(&mut remembered.has_news));
        let facts = if has_news || is_full || !self.is_open() { self.facts(now, flow) } else { None };
        Some((Some(report), facts))
    }

    /// Builds the flow's report. Returns `None` if the node does not hold the flow, or has no fencing token for it.
    pub(super) fn report(&self, now: Moment, flow: &FlowId, detectors: Detectors<'_>) -> Option<FlowReport> {
        let local = detectors.node.flows.get(flow)?;
        let (token, gauge) = (local.token()?, self.gauge.as_deref());
        let (stage, health) = (holder_stage(local, gauge), self.health(detectors));
        let problems = self.detect_in(now, (flow, local), &health, detectors);
        let reason = problems.reason();
        // Clients hide a last error that equals the reason, to which a backlog may have added a note.
        let is_last_error = stage != HolderStage::Running && local.reason.is_some() && local.reason == local.last_error;
        let last_error =
            reason.clone().filter(|it| is_last_error && local.reason.iter().any(|own| own.code == it.code));
        let run = gauge.map(run_facts).unwrap_or_default();
        let memory = self.remembered.as_ref().map(|remembered| &remembered.memory);
        let last_arrival = detectors.backlogs.of_flow(flow).and_then(|backlog| backlog.last_arrival());
        let last = run.last_record.or_else(|| memory?.last_record()).max(last_arrival);
        let position = if run.has_claimed { run.position } else { memory.and_then(|it| it.position()).map(Box::from) };
        let open_since = if let Stage::Running { open_since, .. } = local.stage { open_since } else { None };
        // Read the counters first, so that the unfilled columns cover every row that the report counts.
        let rates = gauge.map(|gauge| self.rates(gauge)).unwrap_or_default();
        let findings = gauge.and_then(Gauge::findings).unwrap_or_default();
        let data = DataHealth {
            problems: problems.data_problems(),
            empty_columns: findings.empty_columns(now),
            drift: findings.drift,
            unfilled_columns: ColumnSet(gauge.map_or(0, |gauge| gauge.unfilled_columns.load(Ordering::Relaxed))),
            sparse_columns: ColumnSet(gauge.map_or(0, |gauge| gauge.sparse_columns.load(Ordering::Relaxed))),
            ..health
        };
        Some(FlowReport {
            flow: flow.clone(),
            token,
            stage,
            reason,
            problems,
            last_error: last_error.or_else(|| local.last_error.clone()),
            rates,
            last_record_age_ms: last.map(|at| now.since(at).as_millis() as u64),
            open_for_ms: open_since.map(|at| now.since(at).as_millis() as u64),
            position: position.map(String::from),
            lag: self.lag(),
            data: (data != DataHealth::GOOD).then(|| Box::new(data)),
        })
    }

    /// Collects the health measurements of a flow whose source is open.
    fn vitals(&self, now: Moment, local: &Local) -> Option<Vitals> {
        let (Stage::Running { order, .. }, Some(gauge)) = (&local.stage, self.gauge.as_deref()) else { return None };
        let silent_since = match self.open {
            Some(open) => open.silent_since,
            // The source is open, but the node state machine has not been notified yet.
            None if gauge.phase() == PipelinePhase::Running => self.remembered.as_ref()?.memory.silent_since()?,
            None => return None,
        };
        let earlier_record = self.remembered.as_ref().and_then(|remembered| remembered.memory.last_record());
        let (document, last) = (&order.flow.document, gauge.silent_since().max(silent_since));
        let mut warnings = gauge.warnings();
        warnings.extend(gauge.findings().iter().flat_map(|findings| findings.problems(now, document)));
        Some(Vitals {
            silent: now.since(last),
            freshness: document.supervision.freshness.map(|span| span.0),
            has_record: last_record(gauge).or(earlier_record).is_some(),
            rejected: self.rejected.records(now),
            filtered: self.filtered.records(now),
            reconnects_after: document.reconnects_after(),
            writing: gauge.writing.elapsed(now),
            slow: gauge.slow.elapsed(now),
            // Measure up to the arrival of the last record instead of up to now. Otherwise, one duplicate followed by
            // silence would look like a long stream of duplicates.
            repeating: gauge.repeating.elapsed(last),
            went_back: gauge.went_back.load(Ordering::Relaxed).then(|| gauge.position().unwrap_or_default().0.into()),
            unended: gauge.incomplete_record.elapsed(now),
            symptom: gauge.symptom(now),
            is_polled: document.source.capabilities().reads_bodies,
            blocked: gauge.blocked(),
            warnings,
            loss: gauge.loss(now),
            bad_records: (self.rejected.count > 0).then(|| bad_records(self.rejected.count, document, gauge)),
        })
    }

    fn rates(&self, gauge: &Gauge) -> Rates {
        let ((bytes, committed), (bytes_per_second, records_per_second)) = (totals(gauge), self.sample.rates);
        let [rejected, repeated, filtered] =
            [&gauge.rejected, &gauge.repeated, &gauge.filtered].map(|counter| counter.load(Ordering::Relaxed));
        Rates { bytes_per_second, records_per_second, bytes, committed, rejected, repeated, filtered }
    }
}

/// Returns the number of bytes received and of records committed.
fn totals(gauge: &Gauge) -> (u64, u64) {
    (gauge.bytes.load(Ordering::Relaxed), gauge.committed.load(Ordering::Relaxed))
}

/// Returns a number that changes whenever a gauge's counters or its lag do. A sum is enough for the counters, because
/// none decreases. The lag does decrease, so it goes into the high bits, where no growth of a counter can offset it.
fn activity(gauge: &Gauge) -> u64 {
    let Gauge { bytes, committed, rejected, repeated, filtered, last_record, .. } = gauge;
    let counters = [bytes, committed, rejected, repeated, filtered, last_record];
    let lag = gauge.lag().map_or(0, |lag| lag.wrapping_add(1).rotate_left(40));
    counters.iter().fold(lag, |sum, counter| counter.load(Ordering::Relaxed).wrapping_add(sum))
}

/// Returns the reason why a queued flow has not started yet.
fn queued_reason(node: &ReportInput<'_>, local: &Local) -> Reason {
    if node.is_starting {
        return Reason::new(
            Code::Paced,
            "waiting to start, because this node limits how many flows it starts per second",
        );
    }
    let unconfirmed = || Reason::new(Code::LeaseDoubtful, "the store has not confirmed this node's session recently");
    local.reason.clone().unwrap_or_else(unconfirmed)
}

/// Returns the reason why a starting flow is blocked while it claims its fence or opens its source.
fn blocker(local: &Local, gauge: Option<&Gauge>, node: &ReportInput<'_>) -> Option<Reason> {
    let Stage::Running { order, open_since: None, .. } = &local.stage else { return None };
    match gauge?.phase() {
        PipelinePhase::Claiming => gauge?.warnings().into_iter().find(|warning| warning.code == Code::SinkSlow),
        PipelinePhase::Opening => (node.blocker)(&order.flow.document),
        PipelinePhase::Running | PipelinePhase::Stopping => None,
    }
}

fn holder_stage(local: &Local, gauge: Option<&Gauge>) -> HolderStage {
    match &local.stage {
        Stage::Running { open_since: Some(_), .. } => HolderStage::Running,
        Stage::Running { .. } if gauge.is_some_and(|g| g.phase() == PipelinePhase::Running) => HolderStage::Running,
        Stage::Running { .. } | Stage::Queued | Stage::Idle => HolderStage::Starting,
        Stage::Backoff { .. } | Stage::Resting { .. } => HolderStage::Waiting,
        Stage::Halting { .. } | Stage::Closing { .. } | Stage::Committing { .. } => HolderStage::Stopping,
    }
}

fn bad_records(count: u64, document: &Document, gauge: &Gauge) -> Reason {
    let sink = document.sink.settings();
    let is_limited = count > MAX_REJECTED_PER_FLOW as u64 && sink.table().is_some() && !sink.writes_files();
    let limit = if is_limited { format!(", which keeps the newest {MAX_REJECTED_PER_FLOW}") } else { String::new() };
    let latest = gauge.last_rejected().map_or(String::new(), |it| format!("; latest error: {it}"));
    let subject = if count == 1 { "record was" } else { "records were" };
    let place = sink.rejected_location(document.id.as_str());
    Reason::new(Code::BadRecords, format!("{count} bad {subject} rejected; see {place}{limit}{latest}"))
}
