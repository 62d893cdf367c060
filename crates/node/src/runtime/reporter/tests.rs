use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use proptest::prelude::*;
use serde_json::json;
use tenure_codec::record::{Batch, Position};
use tenure_connector::{
    gauge::{PipelinePhase, Recalled},
    sink::{ClaimError, Claimed, FlowSink, PendingWrite},
};
use tenure_control::{
    flow_status::sink_watch::SinkFindings,
    node::Stage,
    store_entry::{Assignment, Flow, InboxOrder, Purpose, Why},
};
use tenure_document::{flow::reason::Code, id::Revision, token::Token};
use tenure_flow_rules::{
    backlog::BacklogStatus,
    gap::GapKind,
    grant::{Grant, Permit},
    symptom::{Symptom, SymptomKind},
};

use super::*;
use crate::status::{BacklogReport, MAX_REPORT_AGE, Statuses};

const SESSION: SessionId = SessionId(1);

#[derive(Default)]
struct Servers {
    has_new_connection: AtomicBool,
    needs_all: AtomicBool,
}

impl ReportReceivers for Servers {
    fn take_new_connection(&self) -> bool {
        self.has_new_connection.swap(false, Ordering::Relaxed)
    }

    fn needs_all_flows(&self) -> bool {
        self.needs_all.load(Ordering::Relaxed)
    }
}

/// A reporter, and a server that receives its reports.
struct Link {
    reporter: Reporter,
    servers: Arc<Servers>,
    sent: Arc<Mutex<Vec<NodeReport>>>,
    statuses: Statuses,
    is_losing: bool,
    flows_sent: usize,
    facts: Vec<HolderFacts>,
    backlogs: Vec<BacklogReport>,
}

impl Link {
    fn new(repeated_flows: usize) -> Link {
        let (servers, sent) = (Arc::<Servers>::default(), Arc::<Mutex<Vec<NodeReport>>>::default());
        let queue = Arc::clone(&sent);
        let push: Push = Arc::new(move |report| queue.lock().push(report));
        let reporter = Reporter::new(name(), push, Metrics::default()).with_receivers(servers.clone());
        let reporter = Reporter { repeated_flows, ..reporter };
        Link {
            reporter,
            servers,
            sent,
            statuses: Statuses::default(),
            is_losing: false,
            flows_sent: 0,
            facts: Vec::new(),
            backlogs: Vec::new(),
        }
    }

    /// Returns the server's status of a flow, with its times as of `now`, and whether it is fresh.
    fn status(&self, now: Moment, flow: usize) -> Option<(FlowReport, bool)> {
        let status = self.statuses.flow(&id(flow))?;
        let last_record_age_ms = status.last_record_age(now).map(|age| age.as_millis() as u64);
        let open_for_ms = status.report.open_for_ms.map(|_| status.run_time(now).as_millis() as u64);
        let report = FlowReport { last_record_age_ms, open_for_ms, ..status.report.clone() };
        Some((report, status.to_reported_status(now).fresh))
    }

    fn fresh_flows(&self, node: &Node) -> usize {
        (0..node.flows.len()).filter(|flow| self.status(node.now, *flow).is_some_and(|(_, fresh)| fresh)).count()
    }
}

/// A sink that only reports problems. The reporter never writes to a sink.
#[derive(Default)]
struct Sink {
    is_blocked: AtomicBool,
    has_warning: AtomicBool,
}

impl FlowSink for Sink {
    fn claim(&self, _: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        unreachable!()
    }

    fn fence(&self, _: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        unreachable!()
    }

    fn write(&self, _: Permit<'_>, _: u64, _: Batch) -> PendingWrite {
        unreachable!()
    }

    fn blocked(&self) -> Option<Reason> {
        self.is_blocked.load(Ordering::Relaxed).then(|| Reason::new(Code::SinkSlow, "the table is locked"))
    }

    fn warnings(&self) -> Vec<Reason> {
        let unlogged = || Reason::new(Code::UnloggedTable, "the table is unlogged");
        Vec::from_iter(self.has_warning.load(Ordering::Relaxed).then(unlogged))
    }
}

/// The flows of a node, with their gauges and sinks.
#[derive(Default)]
struct Node {
    now: Moment,
    flows: BTreeMap<FlowId, Local>,
    gauges: BTreeMap<FlowId, Arc<Gauge>>,
    sinks: BTreeMap<FlowId, Arc<Sink>>,
    changed: BTreeSet<FlowId>,
    ended: Mutex<Vec<EndedRun>>,
    epoch: u64,
    backlogs: Arc<NodeBacklogs>,
}

fn name() -> NodeName {
    NodeName::new("n1").unwrap()
}

fn id(flow: usize) -> FlowId {
    FlowId::new(&format!("f{flow}")).unwrap()
}

impl Node {
    fn with_idle_flows(count: usize) -> Node {
        let mut node = Node::default();
        (0..count).for_each(|flow| node.start(flow, true, false));
        node
    }

    fn start(&mut self, flow: usize, is_open: bool, has_freshness: bool) {
        let document = json!({
            "id": id(flow), "source": {"tcp": {"address": "h:1"}}, "codec": {"lines": {}}, "sink": {"stdout": {}},
            "supervision": if has_freshness { json!({"freshness": "8s"}) } else { json!({}) },
        });
        let assignment = Assignment::first(name(), SESSION, 1, Purpose::Run, Revision(1), Why::New);
        let order = Arc::new(InboxOrder { assignment, flow: Flow::new(serde_json::from_value(document).unwrap()) });
        self.epoch += 1;
        let (token, open_since) = (Token::first(1, self.epoch), is_open.then_some(self.now));
        self.flows.entry(id(flow)).or_default().stage = Stage::Running { token, order, open_since };
        let (gauge, sink) = (Arc::<Gauge>::default(), Arc::<Sink>::default());
        gauge.set_sink(sink.clone());
        self.gauges.insert(id(flow), gauge);
        self.sinks.insert(id(flow), sink);
        self.changed.insert(id(flow));
    }

    /// Ends the flow's pipeline and starts the next attempt, without a pause in which the reporter could run.
    fn reconnect(&mut self, flow: usize) {
        let Stage::Running { token, open_since, .. } = &mut self.flows.get_mut(&id(flow)).unwrap().stage else {
            return;
        };
        let gauge = self.gauges.insert(id(flow), Arc::default()).unwrap();
        self.ended.lock().push(EndedRun::new(id(flow), *token, 0, &gauge, None));
        (*token, *open_since) = (token.next_attempt(), Some(self.now));
        self.changed.insert(id(flow));
    }

    fn commit(&mut self, flow: usize, position: &str) {
        self.gauges[&id(flow)].last_record.store(self.now.0, Ordering::Relaxed);
        self.gauges[&id(flow)].set_position(Position(position.into()));
    }

    fn remove(&mut self, flow: usize) {
        self.flows.remove(&id(flow));
        self.gauges.remove(&id(flow));
        self.changed.insert(id(flow));
    }

    /// Lets time pass in steps of half a second, and delivers the reports.
    fn run(&mut self, span: Duration, links: &mut [&mut Link]) {
        for _ in 0..span.as_millis() / 500 {
            self.now = Moment(self.now.0 + 500);
            let changed = std::mem::take(&mut self.changed);
            let view = ReportInput {
                session: Some(SESSION),
                is_live: true,
                is_starting: false,
                flows: &self.flows,
                gauge: &|flow| self.gauges.get(flow).cloned(),
                take_ended: &|| std::mem::take(&mut *self.ended.lock()),
                blocker: &|_| None,
                totals: &Totals::default,
                backlogs: &|| Some(Arc::clone(&self.backlogs)),
                warm_totals: &|| None,
            };
            for link in links.iter_mut() {
                link.reporter.push_due(self.now, &view, changed.clone());
                for report in link.sent.lock().drain(..).filter(|_| !link.is_losing) {
                    assert!(serde_json::to_vec(&report).unwrap().len() < tenure_store_embedded::MAX_APP_FRAME_BYTES);
                    link.flows_sent += report.flows.len();
                    let received = link.statuses.receive(self.now, report, |_| ());
                    link.facts.extend(received.facts);
                    link.backlogs.extend(received.backlogs);
                }
            }
        }
    }
}

#[test]
fn an_idle_flow_is_not_included_in_every_status_report() {
    let (mut node, mut link) = (Node::with_idle_flows(2500), Link::new(10));
    node.run(REPORT_INTERVAL, &mut [&mut link]);
    link.flows_sent = 0;
    node.run(REPORT_INTERVAL * 6, &mut [&mut link]);
    assert_eq!((link.flows_sent, link.fresh_flows(&node)), (6 * 10, 2500));
    assert_eq!(link.reporter.metrics.running.get(), 2500);
}

#[test]
fn a_node_reports_the_backlogs_of_flows_that_it_no_longer_holds() {
    let (mut node, mut link) = (Node::with_idle_flows(1), Link::new(0));
    let backlog = BacklogStatus { records: 7, age: Duration::from_secs(60), ..BacklogStatus::default() };
    Arc::make_mut(&mut node.backlogs).flows = (0..2500).map(|flow| (id(flow), backlog)).collect();
    node.run(REPORT_INTERVAL * 3, &mut [&mut link]);
    link.backlogs.clear();
    node.run(REPORT_INTERVAL, &mut [&mut link]);
    link.backlogs.sort_by_key(|report| report.from.clone());
    assert_eq!(Vec::from_iter(link.backlogs.iter().map(|report| report.flows.len())), [1000, 1000, 500]);
    assert!((0..3).all(|part| link.backlogs[part].until == link.backlogs[(part + 1) % 3].from));
    assert_eq!(link.status(node.now, 0).unwrap().0.reason.unwrap().code, Code::SinkSlow);

    node.backlogs = Arc::default();
    node.run(Duration::from_secs(3), &mut [&mut link]);
    assert_eq!(link.backlogs.last(), Some(&BacklogReport::default()));
    assert_eq!(link.status(node.now, 0).unwrap().0.reason, None);
}

#[test]
fn a_change_in_lag_triggers_exactly_one_status_update() {
    let (mut node, mut link) = (Node::with_idle_flows(3), Link::new(0));
    node.gauges[&id(1)].set_lag(100);
    node.run(REPORT_INTERVAL * 2, &mut [&mut link]);
    for lag in [0, 40, 7] {
        link.flows_sent = 0;
        node.gauges[&id(0)].set_lag(lag);
        node.run(REPORT_INTERVAL * 3, &mut [&mut link]);
        assert_eq!([0, 2].map(|flow| link.status(node.now, flow).unwrap().0.lag), [Some(lag), None]);
        assert_eq!((link.flows_sent, link.reporter.metrics.lag.get()), (1, 100 + lag as i64));
    }
}

#[test]
fn a_report_with_long_positions_is_split_into_messages_that_fit() {
    let (mut node, mut link) = (Node::with_idle_flows(70), Link::new(0));
    let position = "7".repeat(tenure_document::flow::broker_position::MAX_BROKER_POSITION_BYTES);
    (0..70).for_each(|flow| node.commit(flow, &position));
    node.run(Duration::from_secs(1), &mut [&mut link]);
    assert_eq!(link.fresh_flows(&node), 70);
}

#[test]
fn every_periodic_report_lists_all_flows_if_a_server_requires_full_reports() {
    let (mut node, mut link) = (Node::with_idle_flows(30), Link::new(10));
    node.run(REPORT_INTERVAL, &mut [&mut link]);
    link.flows_sent = 0;
    link.servers.needs_all.store(true, Ordering::Relaxed);
    node.run(REPORT_INTERVAL * 3, &mut [&mut link]);
    assert_eq!(link.flows_sent, 3 * 30);
}

#[test]
fn a_restarted_server_immediately_receives_the_status_of_every_flow() {
    let (mut node, mut link) = (Node::with_idle_flows(30), Link::new(0));
    node.run(REPORT_INTERVAL * 2, &mut [&mut link]);
    link.statuses = Statuses::default();
    link.servers.has_new_connection.store(true, Ordering::Relaxed);
    node.run(Duration::from_millis(500), &mut [&mut link]);
    assert_eq!(link.fresh_flows(&node), 30);
}

#[test]
fn periodic_reports_eventually_resend_all_lost_flow_statuses() {
    let (mut node, mut link) = (Node::with_idle_flows(50), Link::new(10));
    node.run(REPORT_INTERVAL, &mut [&mut link]);
    link.is_losing = true;
    node.run(MAX_REPORT_AGE * 2, &mut [&mut link]);
    link.is_losing = false;
    for turns in 0..=5 {
        assert_eq!(link.fresh_flows(&node), turns * 10);
        node.run(REPORT_INTERVAL, &mut [&mut link]);
    }
}

#[test]
fn a_flow_without_new_data_is_reported_as_quiet_soon_after_its_freshness_timeout() {
    let (mut node, mut link) = (Node::default(), Link::new(0));
    node.start(0, true, true);
    let code = |link: &Link| link.status(Moment(0), 0).unwrap().0.reason.map(|reason| reason.code);
    node.run(Duration::from_millis(7500), &mut [&mut link]);
    assert_eq!(code(&link), None);
    node.run(SWEEP_INTERVAL, &mut [&mut link]);
    assert_eq!(code(&link), Some(Code::Quiet));
}

#[test]
fn a_flow_is_not_reported_as_quiet_while_it_keeps_rejecting_records() {
    let (mut node, mut link) = (Node::default(), Link::new(0));
    node.start(0, true, true);
    let code = |link: &Link| link.status(Moment(0), 0).unwrap().0.reason.map(|reason| reason.code);
    for _ in 0..10 {
        node.gauges[&id(0)].rejected.fetch_add(1, Ordering::Relaxed);
        node.run(Duration::from_secs(2), &mut [&mut link]);
        assert_eq!(code(&link), Some(Code::BadRecords));
    }
    node.run(Duration::from_secs(8), &mut [&mut link]);
    assert_eq!(code(&link), Some(Code::Quiet));
}

#[test]
fn a_flow_gets_a_warning_if_all_its_rows_are_skipped_as_repeats() {
    let (mut node, mut link) = (Node::with_idle_flows(1), Link::new(0));
    let document = json!({
        "id": id(0), "source": {"tcp": {"address": "h:1"}}, "codec": {"lines": {}}, "continuity": {"mode": "overlap"},
        "sink": {"sqlite": {"path": "f", "table": "t", "on_conflict": "skip"}},
    });
    let Stage::Running { order, .. } = &mut node.flows.get_mut(&id(0)).unwrap().stage else { panic!() };
    let flow = Flow::new(serde_json::from_value(document).unwrap());
    *order = Arc::new(InboxOrder { assignment: order.assignment.clone(), flow });
    let gauge = Arc::clone(&node.gauges[&id(0)]);
    for (counter, seconds, expected) in
        [(&gauge.repeated, 50, None), (&gauge.repeated, 20, Some(Code::RepeatsOnly)), (&gauge.committed, 20, None)]
    {
        for _ in 0..seconds {
            counter.fetch_add(10, Ordering::Relaxed);
            node.run(Duration::from_secs(1), &mut [&mut link]);
        }
        assert_eq!(link.status(node.now, 0).unwrap().0.reason.map(|reason| reason.code), expected);
    }
}

#[test]
fn each_problem_of_an_idle_flow_is_raised_and_cleared_on_its_own() {
    let (mut node, mut link) = (Node::with_idle_flows(1), Link::new(0));
    let (gauge, sink) = (Arc::clone(&node.gauges[&id(0)]), Arc::clone(&node.sinks[&id(0)]));
    let mut next_report = || {
        node.run(REPORT_INTERVAL, &mut [&mut link]);
        let (report, _) = link.status(node.now, 0).unwrap();
        let ages = Vec::from_iter(report.problems.iter().map(|it| (it.reason.code, it.for_ms.unwrap())));
        (report.reason.map(|reason| reason.to_string()), ages)
    };
    assert_eq!([next_report(), next_report()], [(None, vec![]), (None, vec![])]);
    gauge.set_problem(Code::OutOfOrder, Some("late"));
    assert_eq!(next_report(), (Some("notice: late".into()), vec![(Code::OutOfOrder, 0)]));
    sink.has_warning.store(true, Ordering::Relaxed);
    let unlogged = Some("notice: the table is unlogged".to_owned());
    assert_eq!(next_report(), (unlogged.clone(), vec![(Code::UnloggedTable, 0), (Code::OutOfOrder, 5000)]));
    gauge.set_problem(Code::OutOfOrder, None);
    assert_eq!(next_report(), (unlogged, vec![(Code::UnloggedTable, 5000)]));
    sink.has_warning.store(false, Ordering::Relaxed);
    assert_eq!(next_report(), (None, vec![]));
}

#[test]
fn a_position_set_just_after_a_report_is_sent_in_the_next_report() {
    let (mut node, mut link) = (Node::with_idle_flows(1), Link::new(0));
    node.run(REPORT_INTERVAL + SWEEP_INTERVAL, &mut [&mut link]);
    node.gauges[&id(0)].bytes.fetch_add(1, Ordering::Relaxed);
    node.changed.insert(id(0));
    node.run(Duration::from_millis(500), &mut [&mut link]);
    node.gauges[&id(0)].set_position(Position("7".into()));
    node.run(REPORT_INTERVAL, &mut [&mut link]);
    assert_eq!(link.status(node.now, 0).unwrap().0.position.as_deref(), Some("7"));
}

#[test]
fn a_restarted_server_learns_how_long_a_flow_has_been_running() {
    let (mut node, mut link) = (Node::with_idle_flows(1), Link::new(0));
    node.run(Duration::from_secs(60), &mut [&mut link]);
    link.statuses = Statuses::default();
    link.servers.has_new_connection.store(true, Ordering::Relaxed);
    node.run(Duration::from_secs(10), &mut [&mut link]);
    assert_eq!(link.statuses.flow(&id(0)).unwrap().run_time(node.now), Duration::from_secs(70));
}

#[test]
fn a_flow_still_reports_its_position_and_idle_time_after_reconnecting() {
    let (mut node, mut link) = (Node { now: Moment(1000), ..Node::default() }, Link::new(0));
    node.start(0, true, true);
    node.commit(0, "63");
    node.reconnect(0);
    node.run(Duration::from_secs(10), &mut [&mut link]);
    node.reconnect(0);
    node.run(Duration::from_millis(500), &mut [&mut link]);
    let (report, _) = link.status(node.now, 0).unwrap();
    assert_eq!((report.position.as_deref(), report.last_record_age_ms), (Some("63"), Some(10_500)));
    assert!(report.reason.unwrap().detail.starts_with("no record for 10 s"));
}

#[test]
fn a_node_reports_the_final_position_of_a_flow_when_the_flow_leaves_the_node() {
    let (mut node, mut link) = (Node::with_idle_flows(1), Link::new(10));
    node.run(SWEEP_INTERVAL, &mut [&mut link]);
    node.commit(0, "1");
    node.run(REPORT_INTERVAL * 2, &mut [&mut link]);
    link.facts.clear();
    link.servers.needs_all.store(true, Ordering::Relaxed);
    node.run(REPORT_INTERVAL * 2, &mut [&mut link]);
    assert_eq!(link.facts, []);
    node.commit(0, "2");
    node.reconnect(0);
    node.remove(0);
    node.run(Duration::from_millis(500), &mut [&mut link]);
    assert_eq!((link.facts[0].position.as_deref(), link.facts[0].last_record_ms), (Some("2"), Some(500)));
}

#[test]
fn the_last_commit_time_of_a_flow_is_still_reported_after_its_pipeline_ends() {
    let (mut node, mut link) = (Node::with_idle_flows(1), Link::new(0));
    node.gauges[&id(0)].enter(PipelinePhase::Opening);
    let slot = Arc::downgrade(node.gauges[&id(0)].recall_slot());
    node.reconnect(0);
    node.run(SWEEP_INTERVAL, &mut [&mut link]);
    let last_commit_age = Some(Duration::from_secs(3600));
    let recalled = Recalled { at: node.now, last_commit_age, kind: GapKind::Failure, gap_age: None };
    slot.upgrade().unwrap().set(Box::new(recalled)).unwrap();
    node.run(SWEEP_INTERVAL, &mut [&mut link]);
    assert_eq!(link.facts.last().unwrap().last_commit_ms, Some(3_601_000));
}

#[test]
fn the_sink_is_queried_for_data_problems_only_when_they_may_have_changed() {
    let (stored, reads) = (Arc::new(Mutex::new(2_u64)), Arc::new(Mutex::new(0)));
    let (in_sink, count) = (Arc::clone(&stored), Arc::clone(&reads));
    let reader: SinkReader = Box::new(move |_, _| {
        *count.lock() += 1;
        let waiting = BTreeMap::from([(id(0), *in_sink.lock())]);
        let (sender, receiver) = tokio::sync::oneshot::channel();
        sender.send(SinkFindings { losses: Some(BTreeMap::new()), waiting: Some(waiting) }).unwrap();
        receiver
    });
    let (mut node, mut link) = (Node::with_idle_flows(1), Link::new(0));
    link.reporter = link.reporter.with_sink_reader(reader);
    let Stage::Running { order, .. } = &mut node.flows.get_mut(&id(0)).unwrap().stage else { unreachable!() };
    let sink = json!({"sqlite": {"path": "x.db", "table": "t"}});
    Arc::make_mut(order).flow.document.sink = serde_json::from_value(sink).unwrap();
    let mut after = |node: &mut Node, seconds| {
        node.run(Duration::from_secs(seconds), &mut [&mut link]);
        (*reads.lock(), link.status(node.now, 0).unwrap().0.data.map(|data| data.waiting))
    };
    assert_eq!(after(&mut node, 1), (0, Some(None)));
    assert_eq!(after(&mut node, 10), (1, Some(Some(2))));
    *stored.lock() = 3;
    node.gauges[&id(0)].rejected.fetch_add(1, Ordering::Relaxed);
    assert_eq!(after(&mut node, 10), (2, Some(Some(3))));
    *stored.lock() = 0;
    node.gauges[&id(0)].is_replay_done.store(true, Ordering::Relaxed);
    assert_eq!(after(&mut node, 3), (3, None));
    node.reconnect(0);
    assert_eq!(after(&mut node, 300), (3, None));
    node.gauges[&id(0)].committed.fetch_add(1, Ordering::Relaxed);
    node.reconnect(0);
    assert_eq!(after(&mut node, 300), (4, None));
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Start {
        is_open: bool,
        has_freshness: bool,
    },
    Remove,
    Count(usize),
    Timer(usize, bool),
    Blocked(bool),
    Warning(bool),
    /// Receives a message that starts or ends a symptom.
    Symptom(bool),
    /// Commits a record that has a position.
    Commit,
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (proptest::bool::weighted(0.8), proptest::bool::weighted(0.3))
            .prop_map(|(is_open, has_freshness)| Step::Start { is_open, has_freshness }),
        1 => Just(Step::Remove),
        4 => (0..6usize).prop_map(Step::Count),
        2 => (0..4usize, proptest::bool::weighted(0.3)).prop_map(|(timer, is_set)| Step::Timer(timer, is_set)),
        1 => any::<bool>().prop_map(Step::Blocked),
        1 => any::<bool>().prop_map(Step::Warning),
        1 => any::<bool>().prop_map(Step::Symptom),
        1 => Just(Step::Commit),
        8 => (1..30u64).prop_map(Step::Wait),
    ]
}

proptest! {
    #[test]
    fn incremental_reports_give_a_server_the_same_statuses_as_full_reports(steps in proptest::collection::vec((0..3usize, step()), 0..60)) {
        let (mut node, mut changes, mut all) = (Node::with_idle_flows(3), Link::new(0), Link::new(0));
        all.servers.needs_all.store(true, Ordering::Relaxed);
        // This makes every periodic report coincide with a sweep. A full report between two sweeps can include a flow's
        // first record. Only the other link would then report it at the next sweep, and would have a newer status.
        node.now = Moment(500);
        for (flow, step) in steps {
            match (step, node.gauges.get(&id(flow))) {
                (Step::Start { is_open, has_freshness }, _) => node.start(flow, is_open, has_freshness),
                (Step::Remove, _) => node.remove(flow),
                (Step::Count(5), Some(gauge)) => gauge.last_record.store(node.now.0, Ordering::Relaxed),
                (Step::Count(counter), Some(it)) => {
                    let counters = [&it.bytes, &it.committed, &it.rejected, &it.repeated, &it.filtered];
                    counters[counter].fetch_add(1, Ordering::Relaxed);
                }
                (Step::Timer(timer, is_set), Some(it)) => {
                    let timer = [&it.writing, &it.slow, &it.repeating, &it.incomplete_record][timer];
                    if is_set { timer.start(node.now) } else { timer.clear() }
                }
                (Step::Blocked(is_set), Some(_)) => node.sinks[&id(flow)].is_blocked.store(is_set, Ordering::Relaxed),
                (Step::Warning(is_set), Some(_)) => node.sinks[&id(flow)].has_warning.store(is_set, Ordering::Relaxed),
                (Step::Symptom(is_set), Some(gauge)) => {
                    let (kind, sample) = (SymptomKind::NoArray, "{}".to_owned());
                    let symptom = Symptom { kind, count: 1, sample, follows_good_records: false };
                    gauge.bytes.fetch_add(1, Ordering::Relaxed);
                    gauge.set_symptom(node.now, is_set.then_some(symptom));
                }
                (Step::Commit, Some(gauge)) => {
                    let committed = gauge.committed.fetch_add(1, Ordering::Relaxed);
                    gauge.set_position(Position(committed.to_string().into()));
                }
                (Step::Wait(ticks), _) => node.run(Duration::from_millis(500 * ticks), &mut [&mut changes, &mut all]),
                (_, None) => (),
            }
            for flow in 0..3 {
                prop_assert_eq!(changes.status(node.now, flow), all.status(node.now, flow));
            }
        }
    }
}
