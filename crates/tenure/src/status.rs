//! The status reports that nodes send about the flows they hold. Reports are informational; only the store is
//! authoritative. Each node pushes changes to every server immediately, and a full report every
//! [`FULL_REPORT_INTERVAL`]. Servers keep the reports in memory, and use the fencing token to decide which report is
//! newer.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tenure_core::{
    flow::{HolderStage, Reason, state::ReportedStatus},
    id::{FlowId, NodeName, SessionId},
    moment::Moment,
    placement::measured::{CounterSample, ProcessorTime, Processors},
    token::Token,
};

/// Interval between a node's full reports, which are sent even if nothing has changed.
pub const FULL_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// A report older than this is stale, because two full reports in a row have been missed.
pub const MAX_REPORT_AGE: Duration = Duration::from_secs(12);

/// A status report that a node pushes to the servers.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct NodeReport {
    /// The node that sent the report.
    pub node: NodeName,
    /// The node's session. A later session has a higher ID.
    pub session: SessionId,
    /// A sequence number within the session, used to detect reports that arrive out of order.
    pub number: u64,
    /// Whether `flows` lists all of the node's flows. If so, the receiving server discards this node's earlier reports
    /// about any flows that are not listed.
    pub complete: bool,
    /// The node's CPU time. It is sent with full reports, if the operating system provides it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<ProcessorTime>,
    /// The flows whose status changed, or all of the node's flows if `complete` is set.
    pub flows: Vec<FlowReport>,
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
    /// The most recent failure since the flow was assigned to this node, even if the flow has recovered.
    pub last_error: Option<Reason>,
    /// The flow's throughput and counters.
    pub rates: Rates,
    /// Milliseconds since data last arrived from the upstream, at the time of the report. `None` if no data has arrived
    /// yet.
    pub last_record_age_ms: Option<u64>,
    /// The feed's position as stored in the sink, if the feed has positions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<String>,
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
#[derive(Clone, PartialEq, Debug)]
pub struct FlowStatus {
    /// The contents of the report.
    pub report: FlowReport,
    /// The node that sent the report.
    pub node: NodeName,
    /// The sender's session.
    pub session: SessionId,
    /// When the report was received, by the receiver's clock.
    pub received_at: Moment,
    /// The time at which the flow first reported its current stage with its current fencing token. Measured on the
    /// receiving server's clock.
    pub since: Moment,
}

/// The latest status report for every flow. This type only stores reports; a flow's state is derived from them by
/// [`tenure_core::flow::state::observed`].
#[derive(Debug, Default)]
pub struct Statuses {
    flows: HashMap<FlowId, FlowStatus>,
    nodes: BTreeMap<NodeName, LastNodeReport>,
}

/// The metadata of the latest report received from a node.
#[derive(Clone, Copy, Debug)]
struct LastNodeReport {
    session: SessionId,
    number: u64,
    at: Moment,
    time: Option<ProcessorTime>,
    /// The node's CPU load between its last two CPU time samples.
    processors: Option<Processors>,
}

impl Statuses {
    /// Stores a node's status report, and returns the flows whose stage, reason or fencing token changed. A report that
    /// arrives out of order is ignored. A flow's entry is ignored if a higher fencing token is already known for that
    /// flow.
    pub fn receive(&mut self, now: Moment, push: NodeReport) -> Vec<FlowId> {
        let NodeReport { node, session, number, complete, time, flows } = push;
        if self.nodes.get(&node).is_some_and(|known| (known.session, known.number) >= (session, number)) {
            return Vec::new();
        }
        let known = self.nodes.get(&node).filter(|known| known.session == session);
        let before = known.and_then(|known| known.time);
        let processors = time.zip(before).and_then(|(time, before)| time.since(before)).or_else(|| known?.processors);
        self.nodes.insert(node.clone(), LastNodeReport { session, number, at: now, time: time.or(before), processors });
        if complete {
            let named: std::collections::HashSet<&FlowId> = flows.iter().map(|f| &f.flow).collect();
            self.flows.retain(|id, status| status.node != node || named.contains(id));
        }
        flows.into_iter().filter_map(|report| self.receive_flow(now, report, &node, session)).collect()
    }

    fn receive_flow(&mut self, now: Moment, report: FlowReport, node: &NodeName, session: SessionId) -> Option<FlowId> {
        let known = self.flows.get(&report.flow);
        if known.is_some_and(|k| k.report.token > report.token) {
            return None;
        }
        let same = known.is_some_and(|k| {
            (k.report.token, k.report.stage, &k.report.reason) == (report.token, report.stage, &report.reason)
        });
        let since =
            known.filter(|k| (k.report.token, k.report.stage) == (report.token, report.stage)).map_or(now, |k| k.since);
        let id = report.flow.clone();
        self.flows.insert(id.clone(), FlowStatus { report, node: node.clone(), session, received_at: now, since });
        (!same).then_some(id)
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

    /// Discards the report of a flow that was removed.
    pub fn forget(&mut self, id: &FlowId) {
        self.flows.remove(id);
    }
}

impl FlowStatus {
    /// Converts the report into the input that [`tenure_core::flow::state::observed`] requires.
    pub fn to_reported_status(&self, now: Moment) -> ReportedStatus<'_> {
        let FlowReport { token, stage, reason, .. } = &self.report;
        ReportedStatus {
            token: *token,
            stage: *stage,
            reason: reason.as_ref(),
            fresh: now.since(self.received_at) <= MAX_REPORT_AGE,
        }
    }

    /// Returns the time since data last arrived from the upstream, including the age of the report itself.
    pub fn last_record_age(&self, now: Moment) -> Option<Duration> {
        self.report.last_record_age_ms.map(|ms| Duration::from_millis(ms) + now.since(self.received_at))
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
            last_error: None,
            rates: Rates::default(),
            last_record_age_ms: Some(5),
            position: None,
        }
    }

    fn push(node: &str, session: u64, number: u64, complete: bool, flows: Vec<FlowReport>) -> NodeReport {
        NodeReport {
            node: NodeName::new(node).unwrap(),
            session: SessionId(session),
            number,
            complete,
            time: None,
            flows,
        }
    }

    fn stage(statuses: &Statuses, id: &str) -> Option<HolderStage> {
        statuses.flow(&FlowId::new(id).unwrap()).map(|t| t.report.stage)
    }

    #[test]
    fn a_lesser_token_does_not_overwrite_a_greater_one() {
        let mut statuses = Statuses::default();
        statuses.receive(Moment(0), push("n1", 1, 1, false, vec![flow("a", 2, HolderStage::Running)]));
        statuses.receive(Moment(1), push("n2", 1, 1, false, vec![flow("a", 1, HolderStage::Ended)]));
        assert_eq!(stage(&statuses, "a"), Some(HolderStage::Running));
    }

    #[test]
    fn a_late_push_is_ignored_and_a_new_life_starts_counting_anew() {
        let mut statuses = Statuses::default();
        statuses.receive(Moment(0), push("n1", 1, 7, false, vec![flow("a", 1, HolderStage::Running)]));
        assert!(
            statuses.receive(Moment(1), push("n1", 1, 6, false, vec![flow("a", 1, HolderStage::Starting)])).is_empty()
        );
        assert_eq!(stage(&statuses, "a"), Some(HolderStage::Running));
        assert_eq!(
            statuses.receive(Moment(2), push("n1", 2, 1, false, vec![flow("a", 1, HolderStage::Waiting)])).len(),
            1
        );
    }

    #[test]
    fn a_complete_push_forgets_what_it_does_not_name() {
        let mut statuses = Statuses::default();
        statuses.receive(
            Moment(0),
            push("n1", 1, 1, false, vec![flow("a", 1, HolderStage::Running), flow("b", 1, HolderStage::Running)]),
        );
        statuses.receive(Moment(0), push("n2", 1, 1, false, vec![flow("c", 1, HolderStage::Running)]));
        statuses.receive(Moment(1), push("n1", 1, 2, true, vec![flow("b", 1, HolderStage::Running)]));
        assert_eq!(
            [stage(&statuses, "a"), stage(&statuses, "b"), stage(&statuses, "c")].map(|s| s.is_some()),
            [false, true, true]
        );
    }

    #[test]
    fn a_stage_is_known_since_it_was_first_said() {
        let mut statuses = Statuses::default();
        let since = |statuses: &Statuses| statuses.flow(&FlowId::new("a").unwrap()).unwrap().since;
        statuses.receive(Moment(1), push("n1", 1, 1, false, vec![flow("a", 1, HolderStage::Running)]));
        statuses.receive(Moment(9), push("n1", 1, 2, false, vec![flow("a", 1, HolderStage::Running)]));
        assert_eq!(since(&statuses), Moment(1));
        statuses.receive(Moment(10), push("n1", 1, 3, false, vec![flow("a", 1, HolderStage::Waiting)]));
        assert_eq!(since(&statuses), Moment(10));
    }

    #[test]
    fn a_node_that_used_to_tell_is_silent_when_it_does_not_even_if_it_had_nothing_to_tell() {
        let (mut statuses, n1) = (Statuses::default(), NodeName::new("n1").unwrap());
        assert!(!statuses.is_silent(&n1, SessionId(1), Moment(99_000)));
        statuses.receive(Moment(0), push("n1", 1, 1, true, vec![]));
        assert!(!statuses.is_silent(&n1, SessionId(1), Moment(12_000)));
        assert!(statuses.is_silent(&n1, SessionId(1), Moment(12_001)));
        assert!(!statuses.is_silent(&n1, SessionId(2), Moment(12_001)));
    }

    #[test]
    fn a_word_grows_stale_and_an_age_grows() {
        let mut statuses = Statuses::default();
        statuses.receive(Moment(0), push("n1", 1, 1, false, vec![flow("a", 1, HolderStage::Running)]));
        let status = statuses.flow(&FlowId::new("a").unwrap()).unwrap();
        assert!(status.to_reported_status(Moment(12_000)).fresh);
        assert!(!status.to_reported_status(Moment(12_001)).fresh);
        assert_eq!(status.last_record_age(Moment(100)), Some(Duration::from_millis(105)));
    }
}
