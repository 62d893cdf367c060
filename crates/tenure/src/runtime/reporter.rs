//! Builds status reports about a node's flows and pushes them to the servers.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tenure_connect::{
    gauge::{Gauge, PipelinePhase},
    sink::MAX_REJECTED_PER_FLOW,
};
use tenure_core::{
    flow::{HolderStage, Reason, Vitals, reason::Code},
    id::{FlowId, NodeName, SessionId},
    moment::Moment,
    node::{Local, NodeMachine, Stage},
    placement::measured::ProcessorTime,
};

use super::{metrics::Metrics, pipelines::Pipelines, processors::ProcessorMeter};
use crate::status::{FULL_REPORT_INTERVAL, FlowReport, NodeReport, Rates};
use tenure_core::session::Standing;

/// How long changes are batched before they are pushed.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// How often running flows are checked for problems that raise no event, such as a silent feed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of flows in one push. A larger report is split into several.
const MAX_FLOWS_PER_PUSH: usize = 1000;

/// Sends a status report to every server, without waiting for a response.
pub type Push = Arc<dyn Fn(NodeReport) + Send + Sync>;

/// Set when a new connection to a server opens, because that server may have no reports from this node yet. The
/// reporter clears it when it sends a full report.
pub type Newcomers = Arc<AtomicBool>;

/// Builds and pushes a node's status reports. Each node has one.
pub struct Reporter {
    node: NodeName,
    push: Push,
    newcomers: Newcomers,
    metrics: Metrics,
    meter: ProcessorMeter,
    /// How often a full report is sent.
    full_report_interval: Duration,
    /// The CPU time measurement to include in the next push.
    time: Option<ProcessorTime>,
    number: u64,
    /// The session in which the last full report was sent.
    reported_session: Option<SessionId>,
    pushed_at: Moment,
    full_report_at: Moment,
    swept_at: Moment,
    dirty: BTreeSet<FlowId>,
    problems: HashMap<FlowId, Code>,
    rejections: HashMap<FlowId, RejectedTally>,
    seen: HashMap<FlowId, LastCounters>,
}

/// How long a flow keeps showing the reason `bad_records` after it last rejected a record.
const REJECTED_REASON_TTL: Duration = Duration::from_secs(60);

/// Counts the records that a flow has rejected in its current attempt, and stores the time when the count last changed.
struct RejectedTally {
    count: u64,
    last: Moment,
}

/// A flow's counters at the last full report, used to compute rates.
struct LastCounters {
    gauge: Arc<Gauge>,
    at: Moment,
    bytes: u64,
    committed: u64,
    rates: (f64, f64),
}

impl Reporter {
    /// Creates a reporter that has not sent anything yet.
    pub fn new(node: NodeName, push: Push, newcomers: Newcomers, metrics: Metrics) -> Reporter {
        Reporter {
            node,
            push,
            newcomers,
            metrics,
            meter: Box::new(|_| None),
            full_report_interval: FULL_REPORT_INTERVAL,
            time: None,
            number: 0,
            reported_session: None,
            pushed_at: Moment(0),
            full_report_at: Moment(0),
            swept_at: Moment(0),
            dirty: BTreeSet::new(),
            problems: HashMap::new(),
            rejections: HashMap::new(),
            seen: HashMap::new(),
        }
    }

    /// Makes the reporter include the node's CPU load. `round` is the interval at which the coordinator considers
    /// swapping flows between nodes. The reporter sends a full report at least twice per `round`.
    #[must_use]
    pub fn with_meter(self, meter: ProcessorMeter, round: Duration) -> Reporter {
        Reporter { meter, full_report_interval: FULL_REPORT_INTERVAL.min(round / 2), ..self }
    }

    /// Pushes any reports that are due. Changes are sent after a short batching delay. A full report is sent every
    /// [`FULL_REPORT_INTERVAL`], and when a new server connects. A full report is also sent when this node starts a
    /// session, so that the servers can match the node's connection to that session.
    pub fn push_due(&mut self, now: Moment, machine: &NodeMachine, pipelines: &Pipelines, changed: BTreeSet<FlowId>) {
        self.dirty.extend(changed);
        if now >= self.swept_at.after(SWEEP_INTERVAL) {
            self.swept_at = now;
            self.sweep(now, machine, pipelines);
        }
        let session = machine.session();
        let can_push = session.is_some() && now >= self.pushed_at.after(BATCH_DELAY);
        let is_new = can_push && (self.newcomers.swap(false, Ordering::Relaxed) || session != self.reported_session);
        if is_new || now >= self.full_report_at.after(self.full_report_interval) {
            (self.full_report_at, self.pushed_at, self.reported_session) = (now, now, session);
            self.dirty.clear();
            self.push_all(now, machine, pipelines);
        } else if !self.dirty.is_empty() && now >= self.pushed_at.after(BATCH_DELAY) {
            self.pushed_at = now;
            let dirty = std::mem::take(&mut self.dirty);
            let reports =
                dirty.into_iter().map(|flow| self.flow_report(now, flow, machine, pipelines, false)).collect();
            self.send(machine, false, reports);
        }
    }

    fn push_all(&mut self, now: Moment, machine: &NodeMachine, pipelines: &Pipelines) {
        self.seen.retain(|flow, _| machine.flows().contains_key(flow));
        let flows: Vec<FlowId> = machine.flows().keys().cloned().collect();
        let reports = flows.into_iter().map(|flow| self.flow_report(now, flow, machine, pipelines, true)).collect();
        self.time = (self.meter)(now);
        self.send(machine, true, reports);
    }

    fn send(&mut self, machine: &NodeMachine, complete: bool, reports: Vec<Option<FlowReport>>) {
        let Some(session) = machine.session() else { return };
        let mut flows: Vec<FlowReport> = reports.into_iter().flatten().collect();
        // Mark a report as covering all of the node's flows only if it fits in a single push.
        let complete = complete && flows.len() <= MAX_FLOWS_PER_PUSH;
        loop {
            let rest = flows.split_off(flows.len().min(MAX_FLOWS_PER_PUSH));
            self.number += 1;
            (self.push)(NodeReport {
                node: self.node.clone(),
                session,
                number: self.number,
                complete,
                time: self.time.take(),
                flows,
            });
            if rest.is_empty() {
                return;
            }
            flows = rest;
        }
    }

    /// Checks every flow for changes that raise no event: a problem that has appeared or cleared, or newly rejected
    /// records. Marks the changed flows for the next report.
    fn sweep(&mut self, now: Moment, machine: &NodeMachine, pipelines: &Pipelines) {
        for (flow, local) in machine.flows() {
            let gauge = pipelines.gauge(flow).map(|(_, gauge)| gauge);
            let problem = vitals(now, local, gauge.as_deref()).and_then(|vitals| vitals.problem());
            let problem = problem.or_else(|| blocker(local, gauge.as_deref(), pipelines));
            let rejected = gauge.map_or(0, |g| g.rejected.load(Ordering::Relaxed));
            let shown = self.rejections.get(flow).map_or(0, |rejections| rejections.count);
            if rejected != shown {
                self.dirty.insert(flow.clone());
                self.rejections.insert(flow.clone(), RejectedTally { count: rejected, last: now });
            }
            let code = problem.map(|reason| reason.code);
            if code != self.problems.get(flow).copied() {
                self.dirty.insert(flow.clone());
                match code {
                    Some(code) => self.problems.insert(flow.clone(), code),
                    None => self.problems.remove(flow),
                };
            }
        }
        self.problems.retain(|flow, _| machine.flows().contains_key(flow));
        self.rejections.retain(|flow, rejections| rejections.count > 0 && machine.flows().contains_key(flow));
        self.measure(machine, pipelines);
    }

    fn measure(&self, machine: &NodeMachine, pipelines: &Pipelines) {
        let open = |local: &&Local| matches!(local.stage, Stage::Running { open_since: Some(_), .. });
        self.metrics.flows.set(machine.flows().len() as i64);
        self.metrics.running.set(machine.flows().values().filter(open).count() as i64);
        self.metrics.live.set(i64::from(machine.standing() == Standing::Live));
        let totals = pipelines.totals();
        for (counter, total) in [
            (&self.metrics.committed, totals.committed),
            (&self.metrics.bytes, totals.bytes),
            (&self.metrics.rejected, totals.rejected),
            (&self.metrics.repeated, totals.repeated),
            (&self.metrics.filtered, totals.filtered),
        ] {
            counter.inc_by(total.saturating_sub(counter.get()));
        }
    }

    pub(super) fn flow_report(
        &mut self,
        now: Moment,
        flow: FlowId,
        machine: &NodeMachine,
        pipelines: &Pipelines,
        measure: bool,
    ) -> Option<FlowReport> {
        let local = machine.flows().get(&flow)?;
        let token = local.token()?;
        let gauge = pipelines.gauge(&flow).map(|(_, gauge)| gauge);
        let vitals = vitals(now, local, gauge.as_deref());
        let stage = holder_stage(local, gauge.as_deref());
        let reason = match stage {
            HolderStage::Running => {
                let problem = vitals.as_ref().and_then(Vitals::problem);
                let notice = vitals.as_ref().and_then(Vitals::notice);
                // A flow reports only one problem. If the upstream is sending unusable messages, that takes priority
                // over rejected records.
                let is_symptom = vitals.as_ref().is_some_and(Vitals::has_symptom);
                let bad_records = || self.bad_records(now, &flow, local, gauge.as_deref()).filter(|_| !is_symptom);
                problem.or_else(bad_records).or(notice)
            }
            HolderStage::Starting if matches!(local.stage, Stage::Queued) => Some(queued_reason(machine, local)),
            HolderStage::Starting => blocker(local, gauge.as_deref(), pipelines).or_else(|| local.reason.clone()),
            HolderStage::Waiting | HolderStage::Stopping | HolderStage::Ended => local.reason.clone(),
        };
        let last = gauge.as_ref().map_or(0, |g| g.last_record.load(Ordering::Relaxed));
        let position = gauge.as_ref().and_then(|gauge| gauge.position());
        Some(FlowReport {
            token,
            stage,
            reason,
            last_error: local.last_error.clone(),
            rates: gauge.map(|g| self.rates(now, &flow, g, measure)).unwrap_or_default(),
            last_record_age_ms: (last > 0).then(|| now.since(Moment(last)).as_millis() as u64),
            position: position.map(|position| position.0.into()),
            flow,
        })
    }

    fn bad_records(&self, now: Moment, flow: &FlowId, local: &Local, gauge: Option<&Gauge>) -> Option<Reason> {
        let rejections =
            self.rejections.get(flow).filter(|rejections| now.since(rejections.last) < REJECTED_REASON_TTL)?;
        let latest = gauge.and_then(Gauge::last_rejected).map_or(String::new(), |it| format!("; latest error: {it}"));
        if matches!(&local.stage, Stage::Running { order, .. } if order.flow.document.sink.table().is_none()) {
            let detail = format!(
                "{} bad records were not delivered; they are in rejected/{flow}.ndjson in the node's data directory{latest}",
                rejections.count
            );
            return Some(Reason::new(Code::BadRecords, detail));
        }
        let kept = match rejections.count {
            count if count > MAX_REJECTED_PER_FLOW as u64 => {
                format!("{count} bad records were rejected; the newest {MAX_REJECTED_PER_FLOW} are kept")
            }
            1 => "1 bad record was rejected and is kept".to_owned(),
            count => format!("{count} bad records were rejected and are kept"),
        };
        let detail = format!("{kept} in the sink's table tenure_rejected{latest}");
        Some(Reason::new(Code::BadRecords, detail))
    }

    fn rates(&mut self, now: Moment, flow: &FlowId, gauge: Arc<Gauge>, measure: bool) -> Rates {
        let (bytes, committed) = (gauge.bytes.load(Ordering::Relaxed), gauge.committed.load(Ordering::Relaxed));
        let (rejected, repeated) = (gauge.rejected.load(Ordering::Relaxed), gauge.repeated.load(Ordering::Relaxed));
        let unwanted = gauge.filtered.load(Ordering::Relaxed);
        let fresh = || LastCounters { gauge: Arc::clone(&gauge), at: now, bytes, committed, rates: (0.0, 0.0) };
        let seen = self.seen.entry(flow.clone()).or_insert_with(fresh);
        if !Arc::ptr_eq(&seen.gauge, &gauge) {
            *seen = fresh();
        }
        let span = now.since(seen.at).as_secs_f64();
        if measure && span > 0.5 {
            seen.rates = ((bytes - seen.bytes) as f64 / span, (committed - seen.committed) as f64 / span);
            (seen.at, seen.bytes, seen.committed) = (now, bytes, committed);
        }
        let (bytes_per_second, records_per_second) = seen.rates;
        Rates { bytes_per_second, records_per_second, bytes, committed, rejected, repeated, filtered: unwanted }
    }
}

/// Returns the reason why a queued flow has not started yet.
fn queued_reason(machine: &NodeMachine, local: &Local) -> Reason {
    if machine.is_starting() {
        return Reason::new(
            Code::Paced,
            "waiting to start, because this node limits how many flows it starts per second",
        );
    }
    let unconfirmed = || Reason::new(Code::LeaseDoubtful, "the store has not confirmed this node's session recently");
    local.reason.clone().unwrap_or_else(unconfirmed)
}

/// Returns the reason why a starting flow is blocked while it claims its fence or opens its source.
fn blocker(local: &Local, gauge: Option<&Gauge>, pipelines: &Pipelines) -> Option<Reason> {
    let Stage::Running { order, open_since: None, .. } = &local.stage else { return None };
    match gauge?.phase() {
        PipelinePhase::Claiming => gauge?.warning().filter(|remark| remark.code == Code::SinkSlow),
        PipelinePhase::Opening => pipelines.connectors().blocker(&order.flow.document),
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

/// Collects the health measurements of a flow whose source is open.
fn vitals(now: Moment, local: &Local, gauge: Option<&Gauge>) -> Option<Vitals> {
    let Stage::Running { order, open_since: Some(open), .. } = &local.stage else { return None };
    let (gauge, document) = (gauge?, &order.flow.document);
    let last = Moment(gauge.last_record.load(Ordering::Relaxed)).max(*open);
    let columns = document.sink.table().map(|table| table.columns);
    let empty = gauge.empty_column.load(Ordering::Relaxed).checked_sub(1);
    Some(Vitals {
        silent: now.since(last),
        freshness: document.supervision.freshness.map(|span| span.0),
        reconnects_after: document.reconnects_after(),
        writing: gauge.writing.elapsed(now),
        slow: gauge.slow.elapsed(now),
        // Measure up to the arrival of the last record instead of up to now. Otherwise, one duplicate followed by
        // silence would look like a long stream of duplicates.
        repeating: gauge.repeating.elapsed(last),
        went_back: gauge.went_back.load(Ordering::Relaxed),
        unended: gauge.incomplete_record.elapsed(now),
        is_out_of_order: gauge.is_out_of_order.load(Ordering::Relaxed),
        symptom: gauge.symptom(now),
        is_polled: document.source.http.as_ref().is_some_and(|http| !http.events),
        blocked: gauge.blocked(),
        remark: gauge.warning(),
        empty_column: empty.and_then(|at| columns?.keys().nth(at as usize).cloned()),
    })
}
