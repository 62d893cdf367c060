//! Decides when a node reports the status of which flows, and pushes the reports to the servers.
//!
//! | Report | When | Flows |
//! | --- | --- | --- |
//! | Changes | Shortly after a change | Those whose stage or set of problems has changed |
//! | Periodic | Every [`REPORT_INTERVAL`] | Those that are active or have a problem, and some idle ones. The rest are confirmed. |
//! | Full | For a new session or server, and instead of a periodic report if a server needs it | All |

mod backlogs;
mod flow;
mod memory;
mod sinks;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tenure_connector::gauge::Gauge;
use tenure_control::{flow_status::memory::HolderFacts, node::Local, placement::measured::ProcessorTime};
use tenure_document::{
    flow::{Document, Reason},
    id::{FlowId, NodeName, SessionId},
    moment::Moment,
};
use tenure_pipeline::{backlog::NodeBacklogs, pipeline::WarmTotals};

pub use self::memory::EndedRun;
use self::{
    backlogs::BacklogWatch,
    flow::{Detectors, Tracked},
    sinks::WatchedSinks,
};
use super::{metrics::Metrics, processors::ProcessorMeter, sink_reads::SinkReader, totals::Totals};
use crate::status::{FlowReport, NodeReport, REPORT_INTERVAL};

/// How long changes are batched before they are pushed.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// How often running flows are checked for problems that raise no event, such as a silent feed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of flows in one push. A larger report is split into several.
const MAX_FLOWS_PER_PUSH: usize = 1000;
/// Maximum total size of the positions and problems in one push. A Kafka flow's position lists all of its partitions,
/// so far fewer than [`MAX_FLOWS_PER_PUSH`] such flows could exceed the size limit of a message between nodes.
const MAX_TEXT_BYTES_PER_PUSH: usize = 1024 * 1024;
/// Maximum number of flows that a periodic report includes regardless of whether they have changed. The flows are
/// chosen round-robin, so that a server recovers even from a loss that the node does not notice, such as an undecodable
/// report.
const MAX_REPEATED_FLOWS: usize = 500;

/// Sends a status report to every server, without waiting for a response.
pub type Push = Arc<dyn Fn(NodeReport) + Send + Sync>;

/// What a node knows about the servers that receive its reports.
pub trait ReportReceivers: Send + Sync {
    /// Returns true if a connection to a server has opened since the last call. That server may have no reports from
    /// this node yet.
    fn take_new_connection(&self) -> bool;
    /// Returns true if the next periodic report must list all flows, because a server has missed a report since the
    /// last call, or may not understand confirmations.
    fn needs_all_flows(&self) -> bool;
}

/// The state of a node, as far as its reports depend on it.
#[derive(Clone, Copy)]
pub struct ReportInput<'a> {
    /// The node's session, if it has one.
    pub session: Option<SessionId>,
    /// Whether the session is live.
    pub is_live: bool,
    /// Whether flows are queued behind the start rate limit.
    pub is_starting: bool,
    /// The flows that the node holds.
    pub flows: &'a BTreeMap<FlowId, Local>,
    /// Returns the gauge of a flow's current pipeline.
    pub gauge: &'a dyn Fn(&FlowId) -> Option<Arc<Gauge>>,
    /// Returns the runs of pipelines that have ended since the last call, oldest first.
    pub take_ended: &'a dyn Fn() -> Vec<EndedRun>,
    /// Returns the reason why a flow cannot open its source yet.
    pub blocker: &'a dyn Fn(&Document) -> Option<Reason>,
    /// Returns the totals over all of the node's pipelines.
    pub totals: &'a dyn Fn() -> Totals,
    /// Returns the latest measurement of the node's backlogs.
    pub backlogs: &'a dyn Fn() -> Option<Arc<NodeBacklogs>>,
    /// Returns the totals over the node's warm readers.
    pub warm_totals: &'a dyn Fn() -> Option<WarmTotals>,
}

/// Builds and pushes a node's status reports. Each node has one.
pub struct Reporter {
    node: NodeName,
    push: Push,
    receivers: Option<Arc<dyn ReportReceivers>>,
    metrics: Metrics,
    meter: ProcessorMeter,
    /// How often a periodic report is sent.
    interval: Duration,
    number: u64,
    /// The session in which the last periodic or full report was sent.
    reported_session: Option<SessionId>,
    pushed_at: Moment,
    periodic_report_at: Moment,
    swept_at: Moment,
    flows: BTreeMap<FlowId, Tracked>,
    backlogs: BacklogWatch,
    sinks: Option<WatchedSinks>,
    /// The flows to include in the next report of changes.
    dirty: BTreeSet<FlowId>,
    /// The flows that the node has stopped holding since the last periodic report.
    gone: BTreeSet<FlowId>,
    /// The last facts about the flows that the node has stopped holding since its last report.
    final_facts: Vec<HolderFacts>,
    /// The number of unchanged flows that each periodic report repeats, and the index of the next flow to repeat.
    repeated_flows: usize,
    next_repeated: usize,
}

/// What a report says about one flow.
type FlowEntry = (Option<FlowReport>, Option<HolderFacts>);

/// The parts of a periodic or full report that concern the node as a whole.
#[derive(Default)]
struct Summary {
    time: Option<ProcessorTime>,
    gone: Vec<FlowId>,
    confirms: bool,
    is_full: bool,
}

impl Reporter {
    /// Creates a reporter that has not sent anything yet.
    pub fn new(node: NodeName, push: Push, metrics: Metrics) -> Reporter {
        Reporter {
            node,
            push,
            receivers: None,
            metrics,
            meter: Box::new(|_| None),
            interval: REPORT_INTERVAL,
            number: 0,
            reported_session: None,
            pushed_at: Moment(0),
            periodic_report_at: Moment(0),
            swept_at: Moment(0),
            flows: BTreeMap::new(),
            backlogs: BacklogWatch::default(),
            sinks: None,
            dirty: BTreeSet::new(),
            gone: BTreeSet::new(),
            final_facts: Vec::new(),
            repeated_flows: MAX_REPEATED_FLOWS,
            next_repeated: 0,
        }
    }

    /// Makes the reporter send a full report whenever a server in `receivers` needs one.
    #[must_use]
    pub fn with_receivers(self, receivers: Arc<dyn ReportReceivers>) -> Reporter {
        Reporter { receivers: Some(receivers), ..self }
    }

    /// Makes the reporter include the node's CPU load. `round` is the interval at which the coordinator considers
    /// swapping flows between nodes. The reporter sends a periodic report at least twice per `round`.
    #[must_use]
    pub fn with_meter(self, meter: ProcessorMeter, round: Duration) -> Reporter {
        Reporter { meter, interval: REPORT_INTERVAL.min(round / 2), ..self }
    }

    /// Makes the reporter include the flows' missing and rejected records, which `reader` reads from their sinks.
    #[must_use]
    pub fn with_sink_reader(self, reader: SinkReader) -> Reporter {
        Reporter { sinks: Some(WatchedSinks::new(reader)), ..self }
    }

    /// Pushes any reports that are due. `changed` holds the flows for which the node state machine has reported a
    /// change since the last call.
    ///
    /// A full report is sent as soon as this node starts a session, so that the servers can match the node's connection
    /// to that session.
    pub fn push_due(&mut self, now: Moment, node: &ReportInput<'_>, changed: BTreeSet<FlowId>) {
        if !changed.is_empty() {
            self.update_all(now, changed, node);
        }
        if let Some(sinks) = &mut self.sinks {
            self.dirty.extend(sinks.finish_reads(now));
        }
        if now >= self.swept_at.after(SWEEP_INTERVAL) {
            self.swept_at = now;
            self.sweep(now, node);
        }
        let can_push = now >= self.pushed_at.after(BATCH_DELAY);
        let has_new_connection = || self.receivers.as_ref().is_some_and(|receivers| receivers.take_new_connection());
        let is_new =
            can_push && node.session.is_some() && (has_new_connection() || node.session != self.reported_session);
        if is_new || now >= self.periodic_report_at.after(self.interval) {
            (self.periodic_report_at, self.pushed_at, self.reported_session) = (now, now, node.session);
            let is_full = self.receivers.as_ref().is_some_and(|receivers| receivers.needs_all_flows()) || is_new;
            self.push_periodic(now, node, is_full);
            if let Some(labelled) = &self.metrics.labelled {
                labelled.refresh(now, node.flows);
            }
        } else if can_push && (!self.dirty.is_empty() || !self.final_facts.is_empty() || self.backlogs.has_changed) {
            self.pushed_at = now;
            let dirty = std::mem::take(&mut self.dirty).into_iter();
            let detectors = Detectors { node, backlogs: &self.backlogs, sinks: self.sinks.as_ref() };
            let reports = dirty
                .filter_map(|flow| self.flows.get_mut(&flow)?.entry_to_send(now, &flow, detectors, false))
                .collect();
            self.send(node, reports, Summary::default());
        }
    }

    /// Returns a report about one flow, without sending it.
    pub(super) fn flow_report(
        &mut self,
        now: Moment,
        flow: &FlowId,
        session: SessionId,
        node: &ReportInput<'_>,
    ) -> NodeReport {
        let mut report = NodeReport::partial(self.node.clone(), session, 1, Vec::new());
        if let Some(tracked) = self.flows.get_mut(flow) {
            let detectors = Detectors { node, backlogs: &self.backlogs, sinks: self.sinks.as_ref() };
            report.flows.extend(tracked.report(now, flow, detectors));
            report.facts.extend(tracked.facts(now, flow));
            report.backlogs = self.backlogs.report_of(flow).map(Box::new);
        }
        report
    }

    fn update_all(&mut self, now: Moment, changed: BTreeSet<FlowId>, node: &ReportInput<'_>) {
        // Read the gauges first. A pipeline that has no gauge any more is then certain to be among the ended runs.
        let gauges = Vec::from_iter(changed.iter().map(node.gauge));
        for run in (node.take_ended)() {
            if self.flows.contains_key(&run.flow) || changed.contains(&run.flow) {
                self.flows.entry(run.flow.clone()).or_insert_with(Tracked::newly_assigned).run_ended(now, run);
            }
        }
        changed.into_iter().zip(gauges).for_each(|(flow, gauge)| self.update(now, flow, gauge, node));
    }

    fn update(&mut self, now: Moment, flow: FlowId, gauge: Option<Arc<Gauge>>, node: &ReportInput<'_>) {
        if let Some(local) = node.flows.get(&flow) {
            let tracked = self.flows.entry(flow.clone()).or_insert_with(Tracked::newly_assigned);
            let ended = tracked.update(now, local, gauge);
            if let Some(sinks) = &mut self.sinks {
                sinks.update(now, &mut tracked.noted, local, ended.as_deref());
            }
            self.gone.remove(&flow);
            self.dirty.insert(flow);
        } else if let Some(mut tracked) = self.flows.remove(&flow) {
            self.final_facts.extend(tracked.facts(now, &flow));
            if let Some(sinks) = &mut self.sinks {
                sinks.watch.forget(&flow);
            }
            self.gone.insert(flow);
        }
    }

    fn push_periodic(&mut self, now: Moment, node: &ReportInput<'_>, is_full: bool) {
        self.dirty.extend(self.backlogs.shown().map(|(flow, _)| flow.clone()));
        let (dirty, count) = (std::mem::take(&mut self.dirty), self.flows.len().max(1));
        let first = self.next_repeated % count;
        self.next_repeated = first + self.repeated_flows;
        let mut reports = Vec::new();
        let detectors = Detectors { node, backlogs: &self.backlogs, sinks: self.sinks.as_ref() };
        for (index, (flow, tracked)) in self.flows.iter_mut().enumerate() {
            let is_repeated = (index + count - first) % count < self.repeated_flows;
            tracked.measure(now);
            if is_full || is_repeated || !tracked.is_unchanged(now, flow, detectors) || dirty.contains(flow) {
                reports.extend(tracked.entry_to_send(now, flow, detectors, is_full));
            }
        }
        let gone = std::mem::take(&mut self.gone).into_iter().collect();
        let time = (self.meter)(now);
        self.send(node, reports, Summary { time, gone, confirms: true, is_full });
    }

    fn send(&mut self, node: &ReportInput<'_>, mut flows: Vec<FlowEntry>, mut summary: Summary) {
        flows.extend(std::mem::take(&mut self.final_facts).into_iter().map(|facts| (None, Some(facts))));
        let mut backlogs = self.backlogs.take_reports(summary.confirms);
        let Some(session) = node.session else { return };
        let counts = flows_per_push(&flows);
        let pushes = counts.len().max(summary.gone.len().div_ceil(MAX_FLOWS_PER_PUSH)).max(backlogs.len());
        let (mut flows, mut gone) = (flows.into_iter(), summary.gone.into_iter());
        for push in 1..=pushes {
            self.number += 1;
            let count = counts.get(push - 1).copied().unwrap_or(0);
            let (mut reports, mut facts) = (Vec::with_capacity(count), Vec::new());
            for (report, of_flow) in flows.by_ref().take(count) {
                reports.extend(report);
                facts.extend(of_flow);
            }
            (self.push)(NodeReport {
                node: self.node.clone(),
                session,
                number: self.number,
                // Mark a report as covering all of the node's flows only if it fits in a single push.
                complete: summary.is_full && pushes == 1,
                time: summary.time.take(),
                flows: reports,
                facts,
                gone: gone.by_ref().take(MAX_FLOWS_PER_PUSH).collect(),
                // The earlier statuses are all accurate only once the last changed flow has been sent.
                confirms: summary.confirms && push == pushes,
                // The backlogs go into the last pushes, because a confirmation without any means that there are none.
                backlogs: if pushes - push < backlogs.len() { backlogs.pop().map(Box::new) } else { None },
            });
        }
    }

    /// Checks every flow for changes that raise no event, and updates the node's metrics.
    fn sweep(&mut self, now: Moment, node: &ReportInput<'_>) {
        let (mut running, mut lag) = (0, 0_i64);
        for (flow, tracked) in &mut self.flows {
            running += i64::from(tracked.is_open());
            lag = lag.saturating_add_unsigned(tracked.lag().unwrap_or(0));
            let detectors = Detectors { node, backlogs: &self.backlogs, sinks: self.sinks.as_ref() };
            let has_changed = tracked.check(now, flow, detectors);
            let has_new_loss = self.sinks.as_mut().is_some_and(|sinks| tracked.check_sink(now, sinks));
            if has_changed || has_new_loss {
                self.dirty.insert(flow.clone());
            }
        }
        if let Some(measured) = (node.backlogs)() {
            self.dirty.extend(self.backlogs.observe(now, &measured));
            self.metrics.backlogs.set(&measured, self.backlogs.far_behind());
        }
        if let Some(sinks) = &mut self.sinks {
            for (flow, backlog) in self.backlogs.shown().filter(|(_, backlog)| backlog.has_recent_drop()) {
                if self.flows.get(flow).is_some_and(|tracked| sinks.lost(now, &tracked.noted, backlog.dropped)) {
                    self.dirty.insert(flow.clone());
                }
            }
            self.dirty.extend(sinks.watch.expire(now));
            sinks.start_reads(now, node.is_starting, node.flows);
        }
        if let Some(totals) = (node.warm_totals)() {
            self.metrics.warm_readers.set(&totals);
        }
        self.metrics.flows.set(node.flows.len() as i64);
        self.metrics.running.set(running);
        self.metrics.lag.set(lag);
        self.metrics.live.set(i64::from(node.is_live));
        let totals = (node.totals)();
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
}

/// Splits a report into one or more pushes, and returns the number of flows in each.
fn flows_per_push(flows: &[FlowEntry]) -> Vec<usize> {
    let (mut counts, mut count, mut bytes) = (Vec::new(), 0, 0);
    for (report, facts) in flows {
        let positions = [
            report.as_ref().and_then(|it| it.position.as_deref()),
            facts.as_ref().and_then(|it| it.position.as_deref()),
            facts.as_ref().and_then(|it| it.replaced.as_ref()?.position.as_deref()),
        ];
        let details = report.iter().flat_map(|it| it.problems.iter()).map(|it| it.reason.detail.as_str());
        let size: usize = positions.into_iter().flatten().chain(details).map(str::len).sum();
        if count == MAX_FLOWS_PER_PUSH || count > 0 && bytes + size > MAX_TEXT_BYTES_PER_PUSH {
            counts.push(count);
            (count, bytes) = (0, 0);
        }
        (count, bytes) = (count + 1, bytes + size);
    }
    counts.push(count);
    counts
}
