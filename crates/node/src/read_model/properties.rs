//! Checks that the incremental parts of the read model agree with a computation over all flows.

use proptest::prelude::*;
use serde_json::json;
use tenure_control::{
    catalog::Owner,
    flow_status::HolderStage,
    store_entry::{Connections, Desired, Outcome, Phase, Purpose, SecondReader, SecondState, Why},
};
use tenure_document::{flow::reason::Code, id::SessionId};

use super::*;
use crate::status::{FlowReport, Rates};

const FLOWS: u8 = 4;
const NODES: u8 = 2;

#[derive(Clone, Debug)]
enum Step {
    Flow { flow: u8, desired: Option<Desired>, weight: i64, owner: Option<u64> },
    Assign { flow: u8, node: u8, session: u64, epoch: u64, phase: Phase },
    Continuity { flow: u8, mode: Option<&'static str> },
    Second { flow: u8, second: Option<(u8, SecondState)> },
    Stop { flow: u8 },
    Node { node: u8, session: Option<u64>, suspected: bool },
    Catalog { created: Option<u64> },
    Report { node: u8, flows: Vec<(u8, u64, HolderStage)>, gone: Vec<u8>, lost: bool, confirms: bool, complete: bool },
    Wait(u64),
    Unplaced(Vec<u8>),
    ListAgain { without: u8 },
}

fn flow_id(flow: u8) -> FlowId {
    FlowId::new(&format!("f{flow}")).unwrap()
}

fn node_name(node: u8) -> NodeName {
    NodeName::new(&format!("n{node}")).unwrap()
}

fn failed() -> SecondState {
    SecondState::Failed(Reason::new(Code::SourceUnreachable, "refused"))
}

fn step() -> impl Strategy<Value = Step> {
    use proptest::{bool::weighted, collection::vec, option, sample::select};
    let desired = option::weighted(0.9, select(vec![Desired::Run, Desired::Run, Desired::Run, Desired::Suspended]));
    let phase = select(vec![Phase::Held, Phase::Held, Phase::Held, Phase::Stopping, Phase::Released]);
    let stage = select(vec![HolderStage::Running, HolderStage::Starting, HolderStage::Waiting]);
    let (flows, session) = (vec((0..FLOWS, 1..3u64, stage), 0..4), || select(vec![1u64, 1, 1, 2]));
    let second = option::of((0..NODES, select(vec![SecondState::Connecting, SecondState::Ready, failed()])));
    prop_oneof![
        3 => (0..FLOWS, desired, 1..4i64, option::of(1..3u64))
            .prop_map(|(flow, desired, weight, owner)| Step::Flow { flow, desired, weight, owner }),
        3 => (0..FLOWS, 0..NODES, session(), 1..3u64, phase)
            .prop_map(|(flow, node, session, epoch, phase)| Step::Assign { flow, node, session, epoch, phase }),
        3 => prop_oneof![
            (0..FLOWS).prop_map(|flow| Step::Stop { flow }),
            (0..FLOWS, option::of(select(vec!["standby", "standby", "overlap"])))
                .prop_map(|(flow, mode)| Step::Continuity { flow, mode }),
            (0..FLOWS, second).prop_map(|(flow, second)| Step::Second { flow, second }),
        ],
        2 => (0..NODES, option::weighted(0.8, session()), weighted(0.2))
            .prop_map(|(node, session, suspected)| Step::Node { node, session, suspected }),
        1 => option::of(1..3u64).prop_map(|created| Step::Catalog { created }),
        5 => (0..NODES, flows, vec(0..FLOWS, 0..2), weighted(0.2), weighted(0.5), weighted(0.1)).prop_map(
            |(node, flows, gone, lost, confirms, complete)| Step::Report { node, flows, gone, lost, confirms, complete }
        ),
        1 => vec(0..FLOWS, 0..3).prop_map(Step::Unplaced),
        3 => (0..9000u64).prop_map(Step::Wait),
        1 => (0..FLOWS).prop_map(|without| Step::ListAgain { without }),
    ]
}

fn flow_report(flow: u8, epoch: u64, stage: HolderStage) -> FlowReport {
    FlowReport {
        flow: flow_id(flow),
        token: Token::first(1, epoch),
        stage,
        reason: (stage == HolderStage::Waiting).then(|| Reason::new(Code::SourceClosed, "closed")),
        problems: Default::default(),
        last_error: None,
        rates: Rates::default(),
        last_record_age_ms: None,
        open_for_ms: None,
        position: None,
        lag: None,
        data: None,
    }
}

/// A read model, with the clock and the counters of its inputs.
#[derive(Default)]
struct Server {
    model: ReadModel,
    now: Moment,
    revision: u64,
    numbers: [u64; NODES as usize],
}

impl Server {
    fn new() -> Server {
        let server = Server { revision: 10, ..Server::default() };
        server.model.watched(server.now, vec![WatchEvent::Begin, WatchEvent::Ready(Revision(10))]);
        server
    }

    fn perform(&mut self, step: Step) {
        self.revision += 1;
        let (at, catalog) = (Revision(self.revision), CatalogName::new("c").unwrap());
        let fact = match step {
            Step::Flow { flow, desired, weight, owner } => {
                let document = json!({
                    "id": flow_id(flow), "source": {"tcp": {"address": "h:1"}}, "codec": {"lines": {}},
                    "sink": {"stdout": {}}, "placement": {"weight": weight},
                });
                let owner = owner.map(|created| Owner { catalog, created: Revision(created) });
                let record = |desired| Flow { desired, owner, ..Flow::new(serde_json::from_value(document).unwrap()) };
                Fact::Flow(flow_id(flow), desired.map(|desired| Stored::fresh(Arc::new(record(desired)), at)))
            }
            Step::Assign { flow, node, session, epoch, phase } => {
                let first = Assignment::first(node_name(node), SessionId(session), 1, Purpose::Run, at, Why::New);
                let assignment = Assignment { token: Token::first(1, epoch), phase, ..first };
                Fact::Assignment(flow_id(flow), Some(Stored::fresh(Arc::new(assignment), at)))
            }
            Step::Continuity { flow, mode } => {
                let Some(stored) = self.model.snapshot().records().flows.get(&flow_id(flow)).cloned() else { return };
                let mut record = Flow::clone(&stored.value);
                record.document.continuity = mode.map(|mode| serde_json::from_value(json!({"mode": mode})).unwrap());
                Fact::Flow(flow_id(flow), Some(Stored::fresh(Arc::new(record), at)))
            }
            Step::Second { flow, second } => {
                let stored = self.model.snapshot().records().assignments.get(&flow_id(flow)).cloned();
                let Some(stored) = stored else { return };
                let second =
                    second.map(|(node, state)| SecondReader { node: node_name(node), session: SessionId(1), state });
                let connections = Some(Box::new(Connections { second, wants_standby: true, ..Connections::default() }));
                let assignment = Assignment { connections, generation: at, ..Assignment::clone(&stored.value) };
                Fact::Assignment(flow_id(flow), Some(Stored::fresh(Arc::new(assignment), at)))
            }
            Step::Stop { flow } => {
                let token = Token::first(1, 1);
                let record = StopRecord { outcome: Outcome::Suspended, generation: at, token, forced: false };
                Fact::StopRecord(flow_id(flow), Some(Stored::fresh(record, at)))
            }
            Step::Node { node, session, suspected } => {
                let record = json!({
                    "holder": 1, "boot": "", "home": "", "api": "", "runs_flows": true, "version": "", "lease": 1,
                    "suspected": suspected,
                });
                let value = Arc::new(serde_json::from_value(record).unwrap());
                Fact::Node(node_name(node), session.map(|it| Stored { value, created: Revision(it), modified: at }))
            }
            Step::Catalog { created } => {
                let record = json!({"document": {"catalog": "c", "from": {"file": {"path": "/c.csv"}}, "flow": {}}});
                let value = Arc::new(serde_json::from_value(record).unwrap());
                Fact::Catalog(catalog, created.map(|it| Stored { value, created: Revision(it), modified: at }))
            }
            Step::Report { node, flows, gone, lost, confirms, complete } => {
                let number = &mut self.numbers[usize::from(node)];
                *number += 1 + u64::from(lost);
                let flows = flows.into_iter().map(|(flow, epoch, stage)| flow_report(flow, epoch, stage)).collect();
                let report = NodeReport::partial(node_name(node), SessionId(1), *number, flows);
                let gone = gone.into_iter().map(flow_id).collect();
                return self.model.reported(self.now, NodeReport { gone, confirms, complete, ..report });
            }
            Step::Unplaced(flows) => {
                let unplaced = |flow| (flow_id(flow), Reason::new(Code::Paced, "no node"));
                return self.model.set_unplaced(self.now, flows.into_iter().map(unplaced).collect());
            }
            Step::Wait(milliseconds) => return self.now = Moment(self.now.0 + milliseconds),
            Step::ListAgain { without } => return self.list_again(at, &flow_id(without)),
        };
        self.model.watched(self.now, vec![WatchEvent::Changed(fact), WatchEvent::At(at)]);
    }

    /// Delivers a new listing, from which one flow and the first node are missing.
    fn list_again(&self, at: Revision, without: &FlowId) {
        let ClusterState { flows, nodes, assignments, .. } = self.model.snapshot().records().clone();
        let flows = flows.into_iter().filter(|(id, _)| id != without).map(|(id, it)| Fact::Flow(id, Some(it)));
        let nodes = nodes.into_iter().skip(1).map(|(name, it)| Fact::Node(name, Some(it)));
        let assignments = assignments.into_iter().map(|(id, it)| Fact::Assignment(id, Some(it)));
        let facts = flows.chain(nodes).chain(assignments).map(WatchEvent::Has);
        let events = [WatchEvent::Begin].into_iter().chain(facts).chain([WatchEvent::Ready(at)]);
        self.model.watched(self.now, events.collect());
    }

    fn report(&mut self, flows: Vec<(u8, u64, HolderStage)>, confirms: bool) {
        self.perform(Step::Report { node: 0, flows, gone: Vec::new(), lost: false, confirms, complete: false });
    }

    /// Returns each flow's state and time since it last ran, and the events about states.
    fn visible(&self) -> (Vec<(State, Option<Duration>)>, BTreeSet<String>) {
        let states = self.model.snapshot().flows(self.now, None).map(|flow| (flow.state, flow.down_for)).collect();
        let events = self.model.events().after(0).into_iter().filter(|event| event.kind == "flow.state");
        (states, events.map(|event| format!("{} {:?} {}", event.at, event.flow, event.detail)).collect())
    }
}

const CREATE: Step = Step::Flow { flow: 0, desired: Some(Desired::Run), weight: 1, owner: None };
const DELETE: Step = Step::Flow { flow: 0, desired: None, weight: 1, owner: None };

fn assign(epoch: u64) -> Step {
    Step::Assign { flow: 0, node: 0, session: 1, epoch, phase: Phase::Held }
}

/// Returns a server that knows two nodes, and a flow that the first node has reported as running.
fn server_with_a_running_flow() -> Server {
    let mut server = Server::new();
    (0..NODES).for_each(|node| server.perform(Step::Node { node, session: Some(1), suspected: false }));
    [CREATE, assign(1)].into_iter().for_each(|step| server.perform(step));
    server.report(vec![(0, 1, HolderStage::Running)], false);
    server
}

#[test]
fn a_late_deletion_event_does_not_erase_the_status_of_a_recreated_flow() {
    let mut server = server_with_a_running_flow();
    server.report(vec![(0, 2, HolderStage::Running)], false);
    [DELETE, CREATE, assign(2)].into_iter().for_each(|step| server.perform(step));
    assert_eq!(server.model.snapshot().flow(server.now, &flow_id(0)).unwrap().state, State::Running);
    server.perform(DELETE);
    assert!(server.model.snapshot().statuses().flow(&flow_id(0)).is_none());
}

#[test]
fn pending_health_checks_do_not_leak_when_a_node_stops_reporting_a_flow() {
    let rechecks = |server: &Server| server.model.snapshot().rechecks.values().map(BTreeSet::len).sum::<usize>();
    let report =
        |node, flows, complete| Step::Report { node, flows, gone: Vec::new(), lost: false, confirms: false, complete };
    // Either the first node sends a complete report, or the flow is deleted after another node has reported it.
    let moved = vec![(0, 2, HolderStage::Running)];
    for steps in [vec![report(0, Vec::new(), true)], vec![report(1, moved, false), assign(2), DELETE]] {
        let mut server = server_with_a_running_flow();
        server.perform(assign(1));
        assert_eq!(rechecks(&server), 1);
        steps.into_iter().for_each(|step| server.perform(step));
        assert_eq!(rechecks(&server), 0);
    }
}

/// Delivers a report about a running flow, without any optional field.
fn report_running(server: &mut Server, node: u8, epoch: u64, last_record_age_ms: Option<u64>) {
    let flow = json!({
        "flow": "f0", "token": Token::first(1, epoch), "stage": "running", "reason": null, "last_error": null,
        "rates": Rates::default(), "last_record_age_ms": last_record_age_ms, "position": "63",
    });
    let number = &mut server.numbers[usize::from(node)];
    *number += 1;
    let report = json!({"node": node_name(node), "session": 1, "number": number, "complete": false, "flows": [flow]});
    server.model.reported(server.now, serde_json::from_value(report).unwrap());
}

#[test]
fn the_idle_time_of_a_flow_keeps_growing_after_its_holder_changes() {
    let mut server = server_with_a_running_flow();
    let mut flow = Flow::clone(&server.model.snapshot().records().flows[&flow_id(0)].value);
    let mut document = serde_json::to_value(&flow.document).unwrap();
    document["supervision"] = json!({"freshness": "30s"});
    flow.document = serde_json::from_value(document).unwrap();
    let fact = Fact::Flow(flow_id(0), Some(Stored::fresh(Arc::new(flow), Revision(server.revision))));
    server.model.watched(server.now, vec![WatchEvent::Changed(fact)]);
    report_running(&mut server, 0, 1, Some(20_000));
    server.perform(assign(2));
    report_running(&mut server, 0, 2, None);
    let codes = |server: &Server| {
        let snapshot = server.model.snapshot();
        let shown = snapshot.flow(server.now, &flow_id(0)).unwrap().reason.map(|reason| reason.code);
        [shown, snapshot.counts(server.now).next().unwrap().reason]
    };
    for expected in [None, None, Some(Code::Quiet), Some(Code::Quiet)] {
        server.perform(Step::Wait(5000));
        server.report(Vec::new(), true);
        assert_eq!(codes(&server), [expected; 2]);
    }
    report_running(&mut server, 0, 2, Some(0));
    assert_eq!(codes(&server), [None; 2]);
}

#[test]
fn a_flow_without_a_holder_still_shows_its_last_position() {
    let mut server = server_with_a_running_flow();
    report_running(&mut server, 0, 1, Some(1000));
    let gone = Step::Report { node: 0, flows: Vec::new(), gone: vec![0], lost: false, confirms: true, complete: false };
    [gone, Step::Wait(2000)].into_iter().for_each(|step| server.perform(step));
    let facts = |server: &Server| {
        let snapshot = server.model.snapshot();
        let flow = snapshot.flow(server.now, &flow_id(0)).unwrap();
        (flow.last_record_age, flow.position.map(str::to_owned))
    };
    assert_eq!(facts(&server), (Some(Duration::from_secs(3)), Some("63".to_owned())));
    [DELETE, CREATE].into_iter().for_each(|step| server.perform(step));
    assert_eq!(facts(&server), (None, None));
}

#[test]
fn a_flow_tracks_the_age_of_its_current_reason_separately_from_its_downtime() {
    let mut server = server_with_a_running_flow();
    let ages = |server: &Server| {
        let snapshot = server.model.snapshot();
        let flow = snapshot.flow(server.now, &flow_id(0)).unwrap();
        (flow.reason.unwrap().code, flow.reason_for.unwrap().as_secs(), flow.down_for.unwrap().as_secs())
    };
    for stage in [HolderStage::Waiting, HolderStage::Starting, HolderStage::Waiting] {
        server.perform(Step::Wait(10_000));
        server.report(vec![(0, 1, stage)], true);
    }
    assert_eq!(ages(&server), (Code::SourceClosed, 20, 30));
    server.perform(Step::Node { node: 0, session: None, suspected: false });
    server.perform(Step::Wait(3000));
    assert_eq!(ages(&server), (Code::NoNews, 3, 33));
    server.model.set_unplaced(server.now, BTreeMap::from([(flow_id(0), Reason::new(Code::NoNode, "x"))]));
    server.perform(Step::Wait(2000));
    assert_eq!(ages(&server), (Code::NoNode, 2, 35));
}

fn report_data(server: &mut Server, epoch: u64, reason: Option<Code>, data: Option<DataHealth>) {
    let (reason, data) = (reason.map(|code| Reason::new(code, "x")), data.map(Box::new));
    let flow = FlowReport { reason, data, ..flow_report(0, epoch, HolderStage::Running) };
    server.numbers[0] += 1;
    server.model.reported(server.now, NodeReport::partial(node_name(0), SessionId(1), server.numbers[0], vec![flow]));
}

#[test]
fn the_problems_of_a_flow_include_its_reason_and_its_data_problems() {
    let mut server = server_with_a_running_flow();
    let problems = vec![Reason::new(Code::RecordsMissing, "x")];
    let damaged = DataHealth { problems, missing: Some(231), ..DataHealth::GOOD };
    report_data(&mut server, 1, Some(Code::BadRecords), Some(damaged));
    let listed = |server: &Server| {
        let snapshot = server.model.snapshot();
        let problems = snapshot.flows_with_reason(server.now).flat_map(|flow| flow.problems(server.now));
        Vec::from_iter(problems.map(|it| (it.reason.code, it.count)))
    };
    assert_eq!(listed(&server), [(Code::BadRecords, None), (Code::RecordsMissing, Some(231))]);
    report_data(&mut server, 1, None, None);
    assert_eq!(listed(&server), []);
    server.perform(Step::Wait(13_000));
    assert_eq!(listed(&server), [(Code::NoNews, None)]);
}

#[test]
fn data_problems_are_still_shown_after_a_flow_moves_to_another_node() {
    let mut server = server_with_a_running_flow();
    let problems = [Code::RecordsMissing, Code::RejectedWaiting].map(|code| Reason::new(code, "x")).to_vec();
    let damaged = DataHealth { problems, missing: Some(231), waiting: Some(28), ..DataHealth::GOOD };
    let shown = |server: &Server| {
        let snapshot = server.model.snapshot();
        let flow = snapshot.flow(server.now, &flow_id(0)).unwrap();
        let code = flow.reason.map(|reason| reason.code);
        assert_eq!(snapshot.counts(server.now).next().unwrap().reason, code);
        assert_eq!(snapshot.flows_with_reason(server.now).find_map(|flow| flow.data), flow.data);
        (code, flow.data.map_or(0, |data| data.problems.len()))
    };
    report_data(&mut server, 1, Some(Code::BadRecords), Some(damaged.clone()));
    assert_eq!(shown(&server), (Some(Code::BadRecords), 2));
    server.perform(Step::Wait(6000));
    report_data(&mut server, 1, None, Some(damaged));
    assert_eq!(shown(&server), (Some(Code::RecordsMissing), 2));
    assert_eq!(server.model.snapshot().activity(server.now, &flow_id(0)), Activity::Steady);

    server.perform(assign(2));
    report_data(&mut server, 2, None, Some(DataHealth::UNREAD));
    assert_eq!(shown(&server), (Some(Code::RecordsMissing), 2));
    server.perform(Step::Flow { flow: 0, desired: Some(Desired::Suspended), weight: 1, owner: None });
    assert_eq!(shown(&server), (Some(Code::Stopping), 0));
    server.perform(CREATE);
    report_data(&mut server, 2, None, None);
    assert_eq!(shown(&server), (None, 0));

    let events = server.model.events().after(0).into_iter().filter(|event| event.kind.starts_with("flow.data_"));
    assert_eq!(
        Vec::from_iter(events.map(|event| event.detail)),
        ["records_missing: x", "rejected_waiting: x", "records_missing has cleared", "rejected_waiting has cleared"]
    );
}

const STANDBY_MODE: Step = Step::Continuity { flow: 0, mode: Some("standby") };

fn standby(state: SecondState) -> Step {
    Step::Second { flow: 0, second: Some((1, state)) }
}

#[test]
fn a_missing_standby_raises_an_event_only_if_it_stays_missing() {
    let mut server = server_with_a_running_flow();
    server.perform(STANDBY_MODE);
    // A wave first waits for the pipeline to restart with the edit.
    for _ in 0..16 {
        server.perform(Step::Wait(5000));
        server.report(Vec::new(), true);
    }
    let (warning, no_standby) = (Some(Code::NoStandby), Step::Second { flow: 0, second: None });
    for (step, code, ready, events) in [
        (no_standby, warning, 0, 1),
        (standby(SecondState::Connecting), warning, 0, 1),
        (standby(SecondState::Ready), None, 1, 1),
        (standby(failed()), warning, 0, 2),
        (standby(SecondState::Connecting), warning, 0, 2),
        (standby(SecondState::Ready), None, 1, 3),
        (Step::Node { node: 1, session: Some(1), suspected: true }, warning, 0, 3),
    ] {
        server.perform(step.clone());
        {
            let snapshot = server.model.snapshot();
            assert_eq!(snapshot.counts(server.now).next().unwrap().reason, code, "{step:?}");
            assert_eq!((snapshot.continuity().standbys_wanted(), snapshot.continuity().standbys_ready()), (1, ready));
            assert_eq!(snapshot.activity(server.now, &flow_id(0)), Activity::Steady);
        }
        server.perform(Step::Wait(1000));
        server.report(Vec::new(), true);
        assert_eq!(server.visible().1.len(), events, "{step:?}");
    }
}

#[test]
fn a_standby_failure_takes_precedence_over_data_problems_in_a_flow_status() {
    let mut server = server_with_a_running_flow();
    let problems = vec![Reason::new(Code::RecordsMissing, "x")];
    let damaged = DataHealth { problems, missing: Some(1), ..DataHealth::GOOD };
    server.perform(STANDBY_MODE);
    for (state, reported, shown) in [
        (SecondState::Connecting, None, Code::RecordsMissing),
        (failed(), None, Code::NoStandby),
        (failed(), Some(Code::SinkSlow), Code::SinkSlow),
    ] {
        server.perform(standby(state));
        report_data(&mut server, 1, reported, Some(damaged.clone()));
        let snapshot = server.model.snapshot();
        let flow = snapshot.flow(server.now, &flow_id(0)).unwrap();
        assert_eq!([flow.reason, flow.continuity_warning].map(|it| it.unwrap().code), [shown, Code::NoStandby]);
    }
}

#[test]
fn a_wave_waits_for_an_edited_flow_whose_old_pipeline_is_still_running() {
    let mut server = server_with_a_running_flow();
    let activity_after = |server: &mut Server, epoch: u64, milliseconds: u64| {
        server.report(vec![(0, epoch, HolderStage::Running)], true);
        server.perform(Step::Wait(milliseconds));
        server.model.snapshot().activity(server.now, &flow_id(0))
    };
    assert_eq!(activity_after(&mut server, 1, 10_000), Activity::Steady);
    [STANDBY_MODE, assign(1)].into_iter().for_each(|step| server.perform(step));
    assert_eq!(activity_after(&mut server, 1, 10_000), Activity::Unsettled);
    server.perform(assign(2));
    assert_eq!(activity_after(&mut server, 2, 5000), Activity::Steady);
}

#[test]
fn a_flow_shows_the_reason_why_its_standby_could_not_be_placed() {
    let mut server = server_with_a_running_flow();
    [STANDBY_MODE, Step::Second { flow: 0, second: None }].into_iter().for_each(|step| server.perform(step));
    server.report(Vec::new(), true);
    let reason = Reason::new(Code::NoStandby, "no other node");
    server.model.set_unplaced(server.now, BTreeMap::from([(flow_id(0), reason.clone())]));
    server.report(Vec::new(), true);
    assert_eq!(server.model.events().after(0).pop().unwrap().reason.as_ref(), Some(&reason));
    assert_eq!(server.model.snapshot().flow(server.now, &flow_id(0)).unwrap().reason, Some(reason));
}

fn continuity_totals(counts: &ContinuityCounts) -> (u64, u64, [ContinuityOnNode; 2]) {
    (counts.standbys_wanted(), counts.standbys_ready(), [0, 1].map(|node| counts.on_node(&node_name(node))))
}

type Totals<'a> = BTreeMap<(State, Option<Code>, Option<&'a NodeName>, Option<&'a CatalogName>), (u64, u64)>;

fn totals<'a>(counts: impl Iterator<Item = FlowCount<'a>>) -> Totals<'a> {
    let mut totals = Totals::new();
    for count in counts {
        let (flows, weight) = totals.entry((count.state, count.reason, count.node, count.catalog)).or_default();
        (*flows, *weight) = (*flows + count.flows, *weight + count.weight);
    }
    totals
}

fn count_of<'a>(flow: ObservedFlow<'a>) -> FlowCount<'a> {
    let (node, weight) = (flow.held().map(|held| &held.node), flow.record.value.document.placement.weight as u64);
    let reason = flow.reason.map(|reason| reason.code);
    FlowCount { state: flow.state, reason, node, catalog: flow.catalog, flows: 1, weight }
}

proptest! {
    #[test]
    fn incremental_counts_equal_a_recount_of_all_flows(steps in proptest::collection::vec(step(), 0..80)) {
        let mut server = Server::new();
        for step in steps {
            server.perform(step);
            let snapshot = server.model.snapshot();
            prop_assert_eq!(totals(snapshot.counts(server.now)), totals(snapshot.flows(server.now, None).map(count_of)));
            let mut recounted = ContinuityCounts::default();
            for (id, flow) in &snapshot.records().flows {
                recounted.set(snapshot.records(), id, &flow.value);
            }
            prop_assert_eq!(continuity_totals(snapshot.continuity()), continuity_totals(&recounted));
        }
    }

    /// One server receives all of a node's flows in each periodic report, and another only a confirmation.
    #[test]
    fn a_report_that_nothing_has_changed_is_equivalent_to_resending_every_status(steps in proptest::collection::vec(step(), 0..80)) {
        let (mut repeated, mut confirmed) = (Server::new(), Server::new());
        let mut latest = BTreeMap::new();
        let joined = Step::Node { node: 0, session: Some(1), suspected: false };
        for step in [joined].into_iter().chain(steps) {
            match step {
                Step::Report { confirms: true, .. } => {
                    repeated.report(latest.values().copied().collect(), false);
                    confirmed.report(Vec::new(), true);
                }
                Step::Report { flows, .. } => {
                    let flows: Vec<_> = flows.into_iter().map(|(flow, _, stage)| (flow, 1, stage)).collect();
                    latest.extend(flows.iter().map(|report| (report.0, *report)));
                    repeated.report(flows.clone(), false);
                    confirmed.report(flows, false);
                }
                // A node does not keep reporting a flow that was deleted, and does not report without a session.
                Step::Flow { desired: None, .. } | Step::ListAgain { .. } | Step::Node { session: None, .. } => (),
                // The planner's reasons change the counts at once, but raise an event only with the flow's next report.
                Step::Unplaced(_) => (),
                step => {
                    repeated.perform(step.clone());
                    confirmed.perform(step);
                }
            }
            prop_assert_eq!(repeated.visible(), confirmed.visible());
        }
    }
}
