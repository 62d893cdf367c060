//! The status reports that nodes send about the flows they hold. Reports are informational; only the store is
//! authoritative. Servers keep the reports in memory, and use the fencing token to decide which report is newer.
//!
//! Each node pushes changes to every server immediately. Every [`REPORT_INTERVAL`], it also sends the flows whose
//! counters have changed, and *confirms* the status of all its other flows without listing them. A confirmation is
//! valid only for a server that has missed no report in between, which the server detects from the sequence numbers.

mod backlogs;

use std::{
    collections::{BTreeMap, HashMap, HashSet, hash_map::Entry},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tenure_control::{
    flow_status::{HolderStage, data_health::DataHealth, memory::HolderFacts, state::ReportedStatus},
    placement::measured::{CounterSample, ProcessorTime, Processors},
};
use tenure_document::{
    flow::Reason,
    id::{FlowId, NodeName, SessionId},
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::{problems::ProblemSet, symptom::MAX_GREETING_RECORDS};

pub use self::backlogs::{BacklogReport, ReportedBacklog, SpoolProblems};

/// Interval between a node's periodic reports, which are sent even if nothing has changed.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// A report older than this is stale, because two periodic reports in a row have been missed.
pub const MAX_REPORT_AGE: Duration = Duration::from_secs(12);

/// A status report that a node pushes to the servers.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct NodeReport {
    /// The node that sent the report.
    pub node: NodeName,
    /// The node's session. A later session has a higher ID.
    pub session: SessionId,
    /// A sequence number within the session, used to detect reports that are lost or arrive out of order.
    pub number: u64,
    /// Whether `flows` lists all of the node's flows. If so, the receiving server discards this node's earlier reports
    /// about any flows that are not listed.
    pub complete: bool,
    /// The node's CPU time. It is sent with periodic reports, if the operating system provides it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<ProcessorTime>,
    /// The flows whose status changed, or all of the node's flows if `complete` is set.
    pub flows: Vec<FlowReport>,
    /// Facts about the past of some of `flows`, and of the flows that have just left the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub facts: Vec<HolderFacts>,
    /// The flows that the node reported earlier and has since stopped holding.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gone: Vec<FlowId>,
    /// Whether the node confirms that its latest report about each of its flows is still accurate.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub confirms: bool,
    /// The node's backlogs. A report that confirms and lacks this field means that the node has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlogs: Option<Box<BacklogReport>>,
}

impl NodeReport {
    /// Creates a report about the given flows that implies nothing about the node's other flows.
    pub fn partial(node: NodeName, session: SessionId, number: u64, flows: Vec<FlowReport>) -> NodeReport {
        let (facts, gone) = (Vec::new(), Vec::new());
        NodeReport {
            node,
            session,
            number,
            complete: false,
            time: None,
            flows,
            facts,
            gone,
            confirms: false,
            backlogs: None,
        }
    }
}

/// The status of one flow, as reported by the node that holds it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct FlowReport {
    /// The ID of the flow.
    pub flow: FlowId,
    /// The fencing token under which the flow runs, including the attempt number.
    pub token: Token,
    /// The stage of the flow's pipeline.
    pub stage: HolderStage,
    /// The reason why the flow is not running. For a running flow, this may hold a warning such as `quiet`.
    pub reason: Option<Reason>,
    /// All problems of the flow, from which the holder has derived `reason` and the problems in `data`.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub problems: ProblemSet,
    /// The most recent failure since the flow was assigned to this node, even if the flow has recovered.
    pub last_error: Option<Reason>,
    /// The flow's throughput and counters.
    pub rates: Rates,
    /// Milliseconds since data last arrived from the upstream, at the time of the report. `None` if no data has arrived
    /// on this node yet.
    pub last_record_age_ms: Option<u64>,
    /// Milliseconds since the source of the current run was opened, at the time of the report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open_for_ms: Option<u64>,
    /// The feed's position as stored in the sink, if the feed has positions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<String>,
    /// The number of messages that the flow's broker is known to have, and that are not committed yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// The flow's data problems. `None` stands for [`DataHealth::GOOD`]. They never appear in `reason`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<Box<DataHealth>>,
}

/// A flow's throughput and counters. The counters restart from zero when the flow moves to another node.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Rates {
    /// Bytes received per second, over the last few seconds.
    pub bytes_per_second: f64,
    /// Records committed per second, over the last few seconds.
    pub records_per_second: f64,
    /// Total number of bytes received.
    pub bytes: u64,
    /// Number of records committed (durable in the sink).
    #[serde(rename = "settled")]
    pub committed: u64,
    /// Number of records rejected as invalid.
    pub rejected: u64,
    /// Number of records dropped as duplicates, because their position was not higher than the last committed position.
    pub repeated: u64,
    /// Number of records filtered out by the codec's `where`.
    #[serde(default, rename = "unwanted")]
    pub filtered: u64,
}

/// The latest report about a flow, with its sender and the time it was received.
#[derive(Clone, Debug)]
pub struct FlowStatus {
    /// The contents of the report.
    pub report: FlowReport,
    /// The series of reports that this report arrived in.
    pub series: Arc<Series>,
    /// When the report was received, by the receiver's clock. New counters of a steady flow do not change this time.
    pub received_at: Moment,
    /// When the report's counters, position and ages were received.
    pub counted_at: Moment,
    /// Whether the server has found nothing to report about the running flow, and only its counters have changed since.
    /// Like an idle flow, such a flow is not examined again.
    pub is_steady: bool,
    /// The time at which the flow first reported its current stage with its current fencing token. Measured on the
    /// receiving server's clock.
    pub since: Moment,
}

/// The consecutive reports that a server has received from one session of a node. A lost report ends the series.
///
/// The statuses that arrived in a series share this value, so one confirmation renews all of them at once. The
/// statuses of a series that has ended become stale, unless the node reports them again.
#[derive(Debug)]
pub struct Series {
    /// Identifies the series on this server.
    pub id: u64,
    /// The node that sent the reports.
    pub node: NodeName,
    /// When the latest confirmation arrived, as the milliseconds of a [`Moment`].
    confirmed_at: AtomicU64,
}

/// The effect of one report on the stored statuses.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Received {
    /// The flows in the report, except for those that are steady.
    pub listed: Vec<FlowId>,
    /// The flows whose stage, reason, kinds of problem or fencing token changed.
    pub changed: Vec<FlowId>,
    /// The flows whose status was discarded, because the node has stopped holding them.
    pub discarded: Vec<FlowId>,
    /// The report's facts about the past of flows, which [`Statuses`] does not store.
    pub facts: Vec<HolderFacts>,
    /// What the report says about the node's backlogs, which [`Statuses`] does not store either.
    pub backlogs: Option<BacklogReport>,
}

/// The latest status report for every flow. This type only stores reports; a flow's state is derived from them by
/// [`tenure_control::flow_status::state::observed`].
#[derive(Debug, Default)]
pub struct Statuses {
    flows: HashMap<FlowId, FlowStatus>,
    /// The mean time between the rows of each slow flow, in its latest earlier run that had enough of them.
    intervals: HashMap<FlowId, Duration>,
    nodes: BTreeMap<NodeName, LastNodeReport>,
    last_series: u64,
}

/// The metadata of the latest report received from a node.
#[derive(Debug)]
struct LastNodeReport {
    session: SessionId,
    number: u64,
    series: Arc<Series>,
    at: Moment,
    time: Option<ProcessorTime>,
    /// The node's CPU load between its last two CPU time samples.
    processors: Option<Processors>,
}

impl Statuses {
    /// Stores a node's status report. A report that arrives out of order is ignored. A flow's entry is ignored if a
    /// higher fencing token is already known for that flow. `note` gets each status that is stored.
    pub fn receive(&mut self, now: Moment, push: NodeReport, mut note: impl FnMut(&FlowStatus)) -> Received {
        let NodeReport { node, session, number, complete, time, flows, facts, gone, confirms, backlogs } = push;
        if self.nodes.get(&node).is_some_and(|known| (known.session, known.number) >= (session, number)) {
            return Received::default();
        }
        let known = self.nodes.get(&node).filter(|known| known.session == session);
        let before = known.and_then(|known| known.time);
        let processors = time.zip(before).and_then(|(time, before)| time.since(before)).or_else(|| known?.processors);
        let series = match known.filter(|known| known.number + 1 == number) {
            Some(known) => Arc::clone(&known.series),
            None => {
                self.last_series += 1;
                Arc::new(Series { id: self.last_series, node: node.clone(), confirmed_at: AtomicU64::new(0) })
            }
        };
        if confirms {
            series.confirmed_at.store(now.0, Ordering::Relaxed);
        }
        let mut discarded = gone;
        if complete {
            let named: HashSet<&FlowId> = flows.iter().map(|report| &report.flow).collect();
            let unnamed = self.flows.iter().filter(|(id, status)| status.series.node == node && !named.contains(id));
            discarded.extend(unnamed.map(|(id, _)| id.clone()));
        }
        discarded.retain(|id| self.discard(id, &node));
        let (mut listed, mut changed) = (Vec::new(), Vec::new());
        for report in flows {
            match self.flows.get_mut(&report.flow).filter(|known| known.only_counts_on(&report, &series, now)) {
                Some(known) => {
                    (known.report, known.counted_at) = (report, now);
                    note(known);
                }
                None => {
                    listed.push(report.flow.clone());
                    changed.extend(self.receive_flow(now, report, &series, &mut note));
                }
            }
        }
        self.nodes.insert(node, LastNodeReport { session, number, series, at: now, time: time.or(before), processors });
        let backlogs = backlogs.map(|report| *report).or_else(|| confirms.then(BacklogReport::default));
        Received { listed, changed, discarded, facts, backlogs }
    }

    /// Discards the status of a flow if it came from `node`, and returns whether it did.
    fn discard(&mut self, id: &FlowId, node: &NodeName) -> bool {
        let is_of_node = self.flows.get(id).is_some_and(|status| status.series.node == *node);
        if let Some(status) = is_of_node.then(|| self.flows.remove(id)).flatten() {
            note_interval(&mut self.intervals, &status);
        }
        is_of_node
    }

    fn receive_flow(
        &mut self,
        now: Moment,
        report: FlowReport,
        series: &Arc<Series>,
        note: &mut impl FnMut(&FlowStatus),
    ) -> Option<FlowId> {
        let id = report.flow.clone();
        let mut status = FlowStatus {
            report,
            series: Arc::clone(series),
            received_at: now,
            counted_at: now,
            is_steady: false,
            since: now,
        };
        let known = match self.flows.entry(id.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                note(unknown.insert(status));
                return Some(id);
            }
        };
        if known.report.token > status.report.token {
            return None;
        }
        let is_same_stage = (known.report.token, known.report.stage) == (status.report.token, status.report.stage);
        let has_same_problems = known.report.problems.kinds().eq(status.report.problems.kinds());
        let is_same = is_same_stage && has_same_problems && known.report.reason == status.report.reason;
        if is_same_stage {
            status.since = known.since;
        } else {
            note_interval(&mut self.intervals, known);
        }
        // Keep the ID that shares its memory with the map's key.
        std::mem::swap(&mut status.report.flow, &mut known.report.flow);
        *known = status;
        note(known);
        (!is_same).then_some(id)
    }

    /// Returns whether a node has stopped sending status reports in this session. Returns false if no report has ever
    /// arrived from the node, because this server may have only just started.
    pub fn is_silent(&self, node: &NodeName, session: SessionId, now: Moment) -> bool {
        self.nodes.get(node).is_some_and(|last| last.session == session && now.since(last.at) > MAX_REPORT_AGE)
    }

    /// Returns a node's CPU load over the last few seconds, if the node has reported it recently.
    pub fn processors(&self, node: &NodeName, session: SessionId, now: Moment) -> Option<Processors> {
        self.nodes.get(node).filter(|last| last.session == session && now.since(last.at) <= MAX_REPORT_AGE)?.processors
    }

    /// Returns the CPU times of the nodes that reported recently, and the counters of all running flows.
    pub fn sample(&self, now: Moment) -> CounterSample {
        let nodes = self.nodes.iter().filter(|(_, last)| now.since(last.at) <= MAX_REPORT_AGE);
        let flows = self.flows.values().map(|status| &status.report).filter(|it| it.stage == HolderStage::Running);
        CounterSample {
            nodes: nodes.filter_map(|(name, last)| Some((name.clone(), (last.session, last.time?)))).collect(),
            flows: flows.map(|it| (it.flow.clone(), (it.token, it.rates.bytes, it.rates.committed))).collect(),
        }
    }

    /// Returns the latest report about a flow.
    pub fn flow(&self, id: &FlowId) -> Option<&FlowStatus> {
        self.flows.get(id)
    }

    /// Sets [`FlowStatus::is_steady`].
    pub(crate) fn set_steady(&mut self, id: &FlowId, is_steady: bool) {
        self.flows.get_mut(id).into_iter().for_each(|status| status.is_steady = is_steady);
    }

    /// Discards the report of a flow that was removed.
    pub fn forget(&mut self, id: &FlowId) {
        self.flows.remove(id);
        self.intervals.remove(id);
    }

    /// Returns the mean time between a flow's rows before its current run, if that was longer than a second.
    pub fn earlier_interval(&self, id: &FlowId) -> Option<Duration> {
        self.intervals.get(id).copied()
    }
}

/// Remembers the rate of a run that has ended, because the next run of a slow feed needs minutes to show it again.
fn note_interval(intervals: &mut HashMap<FlowId, Duration>, FlowStatus { report, .. }: &FlowStatus) {
    let active_ms = report.open_for_ms.zip(report.last_record_age_ms).map(|(open, age)| open.saturating_sub(age));
    let Some(active_ms) = active_ms.filter(|_| report.rates.committed > MAX_GREETING_RECORDS) else { return };
    match Duration::from_millis(active_ms / report.rates.committed) {
        interval if interval > Duration::from_secs(1) => intervals.insert(report.flow.clone(), interval),
        _ => intervals.remove(&report.flow),
    };
}

impl Series {
    /// Returns when a report of this series that arrived at `received_at` was last known to be accurate.
    pub fn accurate_at(&self, received_at: Moment) -> Moment {
        received_at.max(Moment(self.confirmed_at.load(Ordering::Relaxed)))
    }

    /// Returns whether a report of this series that arrived at `received_at` is recent enough to be trusted.
    pub fn is_fresh(&self, received_at: Moment, now: Moment) -> bool {
        now.since(self.accurate_at(received_at)) <= MAX_REPORT_AGE
    }
}

impl FlowStatus {
    /// True if the flow is steady, and `next` differs only in counters that no state or problem depends on.
    fn only_counts_on(&self, next: &FlowReport, series: &Arc<Series>, now: Moment) -> bool {
        // Destructure every field, so that a new field does not compile until it is handled here.
        let FlowReport {
            flow: _,
            token,
            stage,
            reason,
            problems,
            last_error: _,
            rates,
            last_record_age_ms,
            open_for_ms: _,
            position: _,
            lag: _,
            data,
        } = next;
        let known = &self.report;
        self.is_steady
            && Arc::ptr_eq(&self.series, series)
            && series.is_fresh(self.received_at, now)
            && (token, stage, data) == (&known.token, &known.stage, &known.data)
            && (rates.rejected, rates.committed > 0) == (known.rates.rejected, known.rates.committed > 0)
            && last_record_age_ms.is_some() == known.last_record_age_ms.is_some()
            && reason.is_none()
            && problems.is_empty()
    }

    /// Returns when the node last sent or confirmed this status. New counters of a steady flow count as neither.
    pub fn accurate_at(&self) -> Moment {
        self.series.accurate_at(self.received_at)
    }

    /// Converts the report into the input that [`tenure_control::flow_status::state::observed`] requires.
    pub fn to_reported_status(&self, now: Moment) -> ReportedStatus<'_> {
        let FlowReport { token, stage, reason, .. } = &self.report;
        ReportedStatus {
            token: *token,
            stage: *stage,
            reason: reason.as_ref(),
            fresh: self.series.is_fresh(self.received_at, now),
        }
    }

    /// Returns the time since data last arrived from the upstream, including the age of the report itself.
    pub fn last_record_age(&self, now: Moment) -> Option<Duration> {
        self.report.last_record_age_ms.map(|ms| Duration::from_millis(ms) + now.since(self.counted_at))
    }

    /// Returns the time that the counters of a running flow cover, which may begin before this server started.
    pub fn run_time(&self, now: Moment) -> Duration {
        let reported = self.report.open_for_ms.map(|ms| Duration::from_millis(ms) + now.since(self.counted_at));
        reported.unwrap_or_else(|| now.since(self.since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(id: &str, epoch: u64, stage: HolderStage) -> FlowReport {
        FlowReport {
            flow: FlowId::new(id).unwrap(),
            token: Token::first(1, epoch),
            stage,
            reason: None,
            problems: Default::default(),
            last_error: None,
            rates: Rates::default(),
            last_record_age_ms: Some(5),
            open_for_ms: None,
            position: None,
            lag: None,
            data: None,
        }
    }

    fn push(node: &str, session: u64, number: u64, complete: bool, flows: Vec<FlowReport>) -> NodeReport {
        NodeReport { complete, ..NodeReport::partial(NodeName::new(node).unwrap(), SessionId(session), number, flows) }
    }

    impl Statuses {
        fn take(&mut self, now: Moment, push: NodeReport) -> Received {
            self.receive(now, push, |_| ())
        }
    }

    #[test]
    fn only_new_counters_of_a_steady_flow_need_no_examination() {
        let (mut statuses, id) = (Statuses::default(), FlowId::new("a").unwrap());
        let counted = |committed, rejected| FlowReport {
            rates: Rates { committed, rejected, ..Rates::default() },
            ..flow("a", 1, HolderStage::Running)
        };
        let stopping = FlowReport { stage: HolderStage::Stopping, ..counted(4, 1) };
        // The report 6 is lost.
        for (number, report, is_listed) in [
            (1, counted(1, 0), true),
            (2, counted(2, 0), false),
            (3, counted(3, 1), true),
            (4, counted(4, 1), false),
            (5, stopping.clone(), true),
            (7, stopping, true),
        ] {
            let now = Moment(number * 5_000);
            let received =
                statuses.take(now, NodeReport { confirms: true, ..push("n1", 1, number, false, vec![report.clone()]) });
            let status = statuses.flow(&id).unwrap();
            assert_eq!((received.listed.len(), &status.report), (usize::from(is_listed), &report), "{number}");
            assert_eq!((status.last_record_age(now), status.accurate_at()), (Some(Duration::from_millis(5)), now));
            statuses.set_steady(&id, true);
        }
    }

    fn confirmation(session: u64, number: u64) -> NodeReport {
        NodeReport { confirms: true, ..push("n1", session, number, false, vec![]) }
    }

    fn is_fresh(statuses: &Statuses, id: &str, now: u64) -> bool {
        statuses.flow(&FlowId::new(id).unwrap()).unwrap().to_reported_status(Moment(now)).fresh
    }

    fn stage(statuses: &Statuses, id: &str) -> Option<HolderStage> {
        statuses.flow(&FlowId::new(id).unwrap()).map(|t| t.report.stage)
    }

    #[test]
    fn data_problems_are_serialised_in_a_separate_optional_field() {
        let healthy = flow("a", 1, HolderStage::Running);
        let problems = vec![Reason::new(tenure_document::flow::reason::Code::RecordsMissing, "x")];
        let data = Some(Box::new(DataHealth { problems, missing: Some(3), waiting: None, ..DataHealth::GOOD }));
        let damaged = FlowReport { data, ..healthy.clone() };
        let mut sent = serde_json::to_value(&damaged).unwrap();
        assert_eq!(serde_json::from_value::<FlowReport>(sent.clone()).unwrap(), damaged);
        sent.as_object_mut().unwrap().remove("data");
        assert_eq!(serde_json::to_value(&healthy).unwrap(), sent);
        assert_eq!(serde_json::from_value::<FlowReport>(sent).unwrap(), healthy);
    }

    #[test]
    fn a_status_with_a_lower_token_does_not_overwrite_a_status_with_a_higher_token() {
        let mut statuses = Statuses::default();
        statuses.take(Moment(0), push("n1", 1, 1, false, vec![flow("a", 2, HolderStage::Running)]));
        statuses.take(Moment(1), push("n2", 1, 1, false, vec![flow("a", 1, HolderStage::Ended)]));
        assert_eq!(stage(&statuses, "a"), Some(HolderStage::Running));
    }

    #[test]
    fn an_out_of_order_report_from_the_same_session_is_ignored() {
        let mut statuses = Statuses::default();
        statuses.take(Moment(0), push("n1", 1, 7, false, vec![flow("a", 1, HolderStage::Running)]));
        assert!(
            statuses
                .take(Moment(1), push("n1", 1, 6, false, vec![flow("a", 1, HolderStage::Starting)]))
                .changed
                .is_empty()
        );
        assert_eq!(stage(&statuses, "a"), Some(HolderStage::Running));
        assert_eq!(
            statuses.take(Moment(2), push("n1", 2, 1, false, vec![flow("a", 1, HolderStage::Waiting)])).changed.len(),
            1
        );
    }

    #[test]
    fn a_status_is_removed_if_a_full_report_from_its_node_omits_it() {
        let mut statuses = Statuses::default();
        statuses.take(
            Moment(0),
            push("n1", 1, 1, false, vec![flow("a", 1, HolderStage::Running), flow("b", 1, HolderStage::Running)]),
        );
        statuses.take(Moment(0), push("n2", 1, 1, false, vec![flow("c", 1, HolderStage::Running)]));
        statuses.take(Moment(1), push("n1", 1, 2, true, vec![flow("b", 1, HolderStage::Running)]));
        assert_eq!(
            [stage(&statuses, "a"), stage(&statuses, "b"), stage(&statuses, "c")].map(|s| s.is_some()),
            [false, true, true]
        );
    }

    #[test]
    fn statuses_stay_fresh_while_their_node_keeps_reporting_that_nothing_has_changed() {
        let mut statuses = Statuses::default();
        statuses.take(Moment(0), push("n1", 1, 1, false, vec![flow("a", 1, HolderStage::Running)]));
        statuses.take(Moment(0), push("n2", 1, 1, false, vec![flow("b", 1, HolderStage::Running)]));
        statuses.take(Moment(10_000), confirmation(1, 2));
        statuses.take(Moment(11_000), push("n1", 1, 3, false, vec![]));
        assert!(is_fresh(&statuses, "a", 22_000) && !is_fresh(&statuses, "a", 22_001));
        assert!(!is_fresh(&statuses, "b", 12_001), "the status came from another node");
        let age = statuses.flow(&FlowId::new("a").unwrap()).unwrap().last_record_age(Moment(20_000));
        assert_eq!(age, Some(Duration::from_millis(20_005)));
    }

    #[test]
    fn a_flow_status_goes_stale_if_a_report_from_its_node_was_lost() {
        for (session, number) in [(1, 4), (2, 3)] {
            let mut statuses = Statuses::default();
            statuses.take(Moment(0), push("n1", 1, 1, false, vec![flow("a", 1, HolderStage::Running)]));
            statuses.take(Moment(5000), confirmation(1, 2));
            let later = vec![flow("b", 1, HolderStage::Running)];
            statuses.take(Moment(6000), push("n1", session, number, false, later));
            statuses.take(Moment(15_000), confirmation(session, number + 1));
            assert!(is_fresh(&statuses, "a", 17_000) && !is_fresh(&statuses, "a", 17_001));
            assert!(is_fresh(&statuses, "b", 27_000));
        }
    }

    #[test]
    fn a_node_cannot_remove_a_flow_status_reported_by_another_node() {
        let mut statuses = Statuses::default();
        statuses.take(Moment(0), push("n1", 1, 1, false, vec![flow("a", 1, HolderStage::Running)]));
        statuses.take(Moment(0), push("n2", 1, 1, false, vec![flow("b", 2, HolderStage::Running)]));
        let gone = ["a", "b"].map(|id| FlowId::new(id).unwrap());
        let received = statuses.take(Moment(1), NodeReport { gone: gone.to_vec(), ..confirmation(1, 2) });
        assert_eq!(received.discarded, gone[..1]);
        assert_eq!([stage(&statuses, "a"), stage(&statuses, "b")], [None, Some(HolderStage::Running)]);
    }

    #[test]
    fn a_repeated_report_does_not_reset_the_time_at_which_a_flow_entered_its_state() {
        let mut statuses = Statuses::default();
        let since = |statuses: &Statuses| statuses.flow(&FlowId::new("a").unwrap()).unwrap().since;
        statuses.take(Moment(1), push("n1", 1, 1, false, vec![flow("a", 1, HolderStage::Running)]));
        statuses.take(Moment(9), push("n1", 1, 2, false, vec![flow("a", 1, HolderStage::Running)]));
        assert_eq!(since(&statuses), Moment(1));
        statuses.take(Moment(10), push("n1", 1, 3, false, vec![flow("a", 1, HolderStage::Waiting)]));
        assert_eq!(since(&statuses), Moment(10));
    }

    #[test]
    fn a_node_without_flows_is_considered_silent_when_its_reports_stop() {
        let (mut statuses, n1) = (Statuses::default(), NodeName::new("n1").unwrap());
        assert!(!statuses.is_silent(&n1, SessionId(1), Moment(99_000)));
        statuses.take(Moment(0), push("n1", 1, 1, true, vec![]));
        assert!(!statuses.is_silent(&n1, SessionId(1), Moment(12_000)));
        assert!(statuses.is_silent(&n1, SessionId(1), Moment(12_001)));
        assert!(!statuses.is_silent(&n1, SessionId(2), Moment(12_001)));
    }

    #[test]
    fn a_status_becomes_stale_after_twelve_seconds_without_a_report() {
        let mut statuses = Statuses::default();
        statuses.take(Moment(0), push("n1", 1, 1, false, vec![flow("a", 1, HolderStage::Running)]));
        let status = statuses.flow(&FlowId::new("a").unwrap()).unwrap();
        assert!(status.to_reported_status(Moment(12_000)).fresh);
        assert!(!status.to_reported_status(Moment(12_001)).fresh);
        assert_eq!(status.last_record_age(Moment(100)), Some(Duration::from_millis(105)));
    }
}
