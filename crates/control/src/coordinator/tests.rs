//! Tests of the coordinator's timers and retries, which need to feed it inputs one at a time.

use std::{collections::BTreeMap, sync::Arc};

use tenure_document::{features::Features, token::Holder};

use super::*;
use crate::{
    cluster_state::{CoordinatorRecord, Stored},
    placement::Processors,
    store_entry::{Assignment, ClusterRecord, Desired, Flow, Node, Purpose, Why},
};

/// A coordinator whose watch events are supplied by the test. Each change gets the next revision.
struct Harness {
    machine: Coordinator,
    revision: u64,
}

const SESSION: SessionId = SessionId(2);

impl Harness {
    /// Creates a cluster with one node, which is the coordinator's own, and no leader yet.
    fn new() -> Harness {
        let machine = Coordinator::new(name("n1"), Settings::default());
        let mut writer = Harness { machine, revision: 2 };
        let cluster = Stored::fresh(
            ClusterRecord { id: "story".to_owned(), lineage: 1, loss: None, began_sealed: true },
            Revision(1),
        );
        writer.step(0, Input::Session(Some(SESSION)));
        writer.step(0, Input::Watched(WatchEvent::Begin));
        writer.step(0, Input::Watched(WatchEvent::Has(Fact::Cluster(Some(cluster)))));
        writer
            .step(0, Input::Watched(WatchEvent::Has(Fact::Node(name("n1"), Some(Stored::fresh(node(), Revision(2)))))));
        let campaigns = writer.step(0, Input::Watched(WatchEvent::Ready(Revision(2))));
        assert_eq!(campaigns, [Effect::Campaign(SESSION)]);
        writer
    }

    fn as_leader() -> Harness {
        let mut writer = Harness::new();
        writer.wins(0);
        assert_eq!(writer.machine.role(), CoordinatorRole::Active);
        writer
    }

    /// Creates a cluster with one node that holds two flows. Advances the clock until the coordinator considers the set
    /// of nodes stable.
    fn with_two_flows() -> Harness {
        let mut writer = Harness::as_leader();
        for (ms, id) in [(100, "f1"), (200, "f2")] {
            let (batch, _, id, assignment) = only(&writer.sees(ms, |at| flow(id, Desired::Run, at)));
            writer.sees(ms + 50, |at| Fact::Assignment(id, Some(Stored::fresh(Arc::new(assignment), at))));
            let shown = Revision(writer.revision);
            writer.step(ms + 60, Input::CommitResult(batch, BatchResult::Done(shown)));
        }
        writer.step(1500, Input::Tick);
        writer
    }

    fn wins(&mut self, ms: u64) -> Vec<Effect> {
        let record = CoordinatorRecord { node: name("n1"), session: SESSION };
        self.sees(ms, |at| Fact::Leadership(Some(Stored::fresh(record, at))))
    }

    fn step(&mut self, ms: u64, input: Input) -> Vec<Effect> {
        self.machine.step(at(ms), input)
    }

    /// Sends the coordinator one store change, then the watch event that marks the change's revision as complete.
    fn sees(&mut self, ms: u64, fact: impl FnOnce(Revision) -> Fact) -> Vec<Effect> {
        self.revision += 1;
        let at = Revision(self.revision);
        self.step(ms, Input::Watched(WatchEvent::Changed(fact(at))));
        self.step(ms, Input::Watched(WatchEvent::At(at)))
    }
}

pub(super) fn flow(id: &str, desired: Desired, at: Revision) -> Fact {
    let document = serde_json::json!({
        "id": id,
        "source": {"tcp": {"address": "feeds:9001"}},
        "codec": {"ndjson": {"position": "/seq"}},
        "sink": {"sqlite": {"path": "feeds.db", "table": "feeds"}},
    });
    let document = serde_json::from_value(document).unwrap();
    let flow = Flow { desired, ..Flow::new(document) };
    Fact::Flow(FlowId::new(id).unwrap(), Some(Stored::fresh(Arc::new(flow), at)))
}

/// Asserts that `effects` is one commit with one write, and returns its batch number, action, flow and assignment.
fn only(effects: &[Effect]) -> (BatchNumber, Action, FlowId, Assignment) {
    let [Effect::Commit { batch, writes, .. }] = effects else { panic!("{effects:?}") };
    let [write] = writes.as_slice() else { panic!("{writes:?}") };
    (*batch, write.action, write.flow.clone(), write.assignment().unwrap().clone())
}

pub(super) fn at(ms: u64) -> Moment {
    Moment(0).after(Duration::from_millis(ms))
}

pub(super) fn name(name: &str) -> NodeName {
    NodeName::new(name).unwrap()
}

pub(super) fn node() -> Arc<Node> {
    Arc::new(Node {
        holder: Holder(0),
        boot: String::new(),
        data_dir_id: String::new(),
        api: String::new(),
        peer: None,
        runs_flows: true,
        labels: BTreeMap::new(),
        capacity: None,
        leaving: false,
        suspected: false,
        self_check: None,
        features: Default::default(),
        version: String::new(),
        lease: 0,
    })
}

#[test]
fn a_server_resigns_as_coordinator_if_it_wins_an_election_after_withdrawing() {
    let mut writer = Harness::new();
    assert_eq!(writer.step(10, Input::Resign), []);
    assert_eq!(writer.machine.wake_at(), None);
    let effects = writer.wins(20);
    assert!(matches!(effects.as_slice(), [Effect::Resign(office)] if office.created() == Revision(3)), "{effects:?}");
    assert_eq!(writer.machine.role(), CoordinatorRole::Retired);
}

#[test]
fn the_coordinator_retries_its_resignation_until_the_store_confirms_it() {
    let mut writer = Harness::as_leader();
    let resigns = writer.step(100, Input::Resign);
    assert!(matches!(resigns.as_slice(), [Effect::Resign(_)]), "{resigns:?}");
    assert_eq!(writer.step(100, Input::Resign), [], "a second request to resign does not reset the timer");
    assert_eq!(writer.machine.wake_at(), Some(at(600)));
    assert_eq!(writer.step(599, Input::Tick), []);
    // The coordinator must keep retrying its resignation, even when it can no longer confirm that its session is live.
    assert_eq!(writer.step(599, Input::Session(None)), []);
    assert_eq!(writer.step(600, Input::Tick), resigns);
    assert_eq!(writer.machine.wake_at(), Some(at(1100)));
    assert_eq!(writer.sees(700, |_| Fact::Leadership(None)), []);
    assert_eq!(writer.machine.wake_at(), None);
    assert_eq!(writer.step(5000, Input::Tick), []);
}

#[test]
fn the_coordinator_waits_for_an_assignment_to_commit_before_it_stops_the_flow() {
    let mut writer = Harness::as_leader();
    let (given, _, id, assignment) = only(&writer.sees(100, |at| flow("f1", Desired::Run, at)));
    // Start a write for a second flow. This write stays pending for the rest of the test.
    only(&writer.sees(200, |at| flow("f2", Desired::Run, at)));
    let stored = |at| Stored::fresh(Arc::new(assignment), at);
    assert_eq!(writer.sees(300, |at| Fact::Assignment(id.clone(), Some(stored(at)))), []);
    let shown = Revision(writer.revision);
    assert_eq!(writer.sees(400, |at| flow("f1", Desired::Suspended, at)), []);
    let (_, action, stopped, _) = only(&writer.step(500, Input::CommitResult(given, BatchResult::Done(shown))));
    assert_eq!((action, stopped), (Action::Stop, id));
}

#[test]
fn the_coordinator_sets_no_retry_timer_while_it_has_no_session() {
    let mut writer = Harness::as_leader();
    let (batch, ..) = only(&writer.sees(100, |at| flow("f1", Desired::Run, at)));
    writer.step(200, Input::CommitResult(batch, BatchResult::Unavailable));
    assert_eq!(writer.machine.wake_at(), Some(at(400)), "the commit is retried after a delay");
    writer.step(300, Input::Session(None));
    assert_eq!(writer.machine.wake_at(), None);
    writer.step(5000, Input::Tick);
    assert_eq!(writer.machine.wake_at(), None);
    only(&writer.step(6000, Input::Session(Some(SESSION))));
    // No timer is set while the cluster state is being reloaded.
    writer.step(6100, Input::Watched(WatchEvent::Begin));
    writer.step(6200, Input::Tick);
    assert_eq!(writer.machine.wake_at(), None);
}

#[test]
fn no_retry_timer_is_set_while_the_maximum_number_of_commits_is_in_flight() {
    let mut writer = Harness::as_leader();
    let settings = Settings { commits_in_flight: 1, ..Settings::default() };
    writer.machine.settings = settings;
    let (batch, ..) = only(&writer.sees(100, |at| flow("f1", Desired::Run, at)));
    writer.step(150, Input::CommitResult(batch, BatchResult::Unavailable));
    only(&writer.step(350, Input::Tick));
    assert_eq!(writer.sees(1000, |at| flow("f2", Desired::Run, at)), []);
    assert_eq!(writer.machine.wake_at(), Some(at(6000)), "the next sweep");
}

#[test]
fn the_coordinator_wakes_up_to_rebalance_once_membership_is_stable() {
    let mut writer = Harness::with_two_flows();
    assert_eq!(writer.sees(2000, |at| Fact::Node(name("n2"), Some(Stored::fresh(node(), at)))), []);
    assert_eq!(writer.machine.wake_at(), Some(at(3000)));
    let (_, action, _, _) = only(&writer.step(3000, Input::Tick));
    assert_eq!(action, Action::Leave);
}

#[test]
fn constant_membership_changes_delay_rebalancing_by_only_about_ten_seconds() {
    let mut writer = Harness::with_two_flows();
    let comes =
        |writer: &mut Harness, ms| writer.sees(ms, |at| Fact::Node(name("n2"), Some(Stored::fresh(node(), at))));
    let first = (0..20).map(|n| 2000 + n * 900).find(|ms| !comes(&mut writer, *ms).is_empty());
    assert_eq!(first, Some(12_800), "rebalancing starts with the first change after 12 s");
}

#[test]
fn the_coordinator_retries_all_moves_of_a_rejected_commit_together() {
    let mut writer = Harness::with_two_flows();
    writer.sees(2000, |at| Fact::Node(name("n2"), Some(Stored::fresh(node(), at))));
    let session = SessionId(writer.revision);
    for id in ["f3", "f4"] {
        writer
            .machine
            .step(at(2000), Input::Watched(WatchEvent::Changed(flow(id, Desired::Run, Revision(writer.revision)))));
        let first = Assignment::first(name("n2"), session, 1, Purpose::Run, Revision(writer.revision), Why::New);
        let (id, first) = (FlowId::new(id).unwrap(), Arc::new(first));
        writer.sees(2000, |at| Fact::Assignment(id, Some(Stored::fresh(first, at))));
    }
    assert_eq!(writer.step(4000, Input::Tick), [], "each node has two flows");
    let Fact::Flow(id, Some(requested)) = flow("f1", Desired::Run, Revision(writer.revision + 1)) else { panic!() };
    let requested = Arc::new(Flow { requested_node: Some(name("n2")), ..requested.value.as_ref().clone() });
    let moves = |effects: &[Effect]| -> Vec<String> {
        let writes = effects.iter().flat_map(|effect| match effect {
            Effect::Commit { writes, .. } => writes.as_slice(),
            Effect::Campaign(_) | Effect::Resign(_) => &[],
        });
        writes.map(ToString::to_string).collect()
    };
    let swap = [
        "leave f1: n1 -> n2 @1 (requested by an operator)",
        "leave f3: n2 -> n1 @1 (balance, n2 had more than its share)",
    ];
    let effects = writer.sees(5000, |at| Fact::Flow(id.clone(), Some(Stored::fresh(requested, at))));
    assert_eq!(moves(&effects), swap);
    let [Effect::Commit { batch, .. }] = effects.as_slice() else { panic!("{effects:?}") };
    let refused = writer.step(5100, Input::CommitResult(*batch, BatchResult::Refused { by: Some(id) }));
    assert_eq!(moves(&refused), [""; 0]);
    assert_eq!(moves(&writer.step(5300, Input::Tick)), swap, "the retry includes both moves");
}

#[test]
fn a_move_request_is_fulfilled_if_rebalancing_moves_the_flow_to_the_requested_node() {
    let mut harness = Harness::as_leader();
    let (batch, _, id, first) = only(&harness.sees(100, |at| flow("f1", Desired::Run, at)));
    harness.sees(150, |at| Fact::Assignment(id.clone(), Some(Stored::fresh(Arc::new(first.clone()), at))));
    harness.step(160, Input::CommitResult(batch, BatchResult::Done(Revision(harness.revision))));
    // The coordinator sees the request and the handover that follows it together.
    harness.revision += 1;
    let requested_at = Revision(harness.revision);
    let Fact::Flow(_, Some(stored)) = flow("f1", Desired::Run, requested_at) else { panic!() };
    let requested = Arc::new(Flow { requested_node: Some(name("n1")), ..stored.value.as_ref().clone() });
    let request = Fact::Flow(id.clone(), Some(Stored::fresh(requested, requested_at)));
    harness.step(2000, Input::Watched(WatchEvent::Changed(request)));
    let arrived = Arc::new(Assignment { why: Why::Balance { node: name("n2"), busy: None }, ..first });
    let (_, _, _, updated) = only(&harness.sees(2000, |at| Fact::Assignment(id, Some(Stored::fresh(arrived, at)))));
    assert_eq!((updated.why, updated.generation), (Why::Requested, requested_at));
}

#[test]
fn flows_are_swapped_only_after_a_recent_load_measurement_of_all_nodes() {
    let mut harness = Harness::as_leader();
    harness.sees(50, |at| Fact::Node(name("n2"), Some(Stored::fresh(node(), at))));
    for (ms, id) in [(100, "f1"), (200, "f2"), (300, "f3"), (400, "f4")] {
        let (batch, _, id, given) = only(&harness.sees(ms, |at| flow(id, Desired::Run, at)));
        harness.sees(ms + 50, |at| Fact::Assignment(id, Some(Stored::fresh(Arc::new(given), at))));
        let shown = Revision(harness.revision);
        harness.step(ms + 60, Input::CommitResult(batch, BatchResult::Done(shown)));
    }
    let node = |wanted| Processors { allowed: 1000, wanted };
    let flows = [("f1", 500), ("f2", 10), ("f3", 400), ("f4", 20)].map(|(id, work)| (FlowId::new(id).unwrap(), work));
    let measured = Measured {
        nodes: [(name("n1"), node(900)), (name("n2"), node(30))].into(),
        flows: flows.into(),
        started: [].into(),
    };
    assert_eq!(harness.step(500, Input::Measured(measured.clone())), [], "membership is not stable yet");
    assert_eq!(harness.step(9000, Input::Tick), [], "the earlier measurement was discarded");
    let mut partly = measured.clone();
    partly.nodes.pop_last();
    assert_eq!(harness.step(9050, Input::Measured(partly)), [], "one node has reported no load");
    harness.step(9100, backlogged(&["f1", "f3"]));
    assert_eq!(harness.step(9200, Input::Measured(measured.clone())), [], "the busy node's flows have backlogs");
    harness.step(9300, backlogged(&[]));
    let effects = harness.step(9400, Input::Measured(measured));
    let [Effect::Commit { writes, .. }] = effects.as_slice() else { panic!("{effects:?}") };
    let lines: Vec<String> = writes.iter().map(ToString::to_string).collect();
    assert_eq!(lines, ["leave f3: n1 -> n2 @1 (swap, n1 was busy)", "leave f2: n2 -> n1 @1 (swap, n1 was busy)"]);
}

fn backlogged(flows: &[&str]) -> Input {
    Input::Backlogged(flows.iter().map(|id| FlowId::new(id).unwrap()).collect())
}

/// Returns a cluster in which both flows are on n1 and have a backlog, and n2 is empty.
fn unbalanced_with_backlogs() -> Harness {
    let mut harness = Harness::with_two_flows();
    harness.machine.settings.cross_check = true;
    harness.sees(2000, |at| Fact::Node(name("n2"), Some(Stored::fresh(node(), at))));
    harness.step(2500, backlogged(&["f1", "f2"]));
    assert_eq!(harness.step(20_000, Input::Tick), []);
    harness
}

#[test]
fn rebalancing_does_not_move_a_flow_that_has_a_backlog() {
    for (stays, moves) in [("f1", "f2"), ("f2", "f1")] {
        let (_, action, id, _) = only(&unbalanced_with_backlogs().step(20_100, backlogged(&[stays])));
        assert_eq!((action, id.as_str()), (Action::Leave, moves));
    }
}

#[test]
fn a_shutdown_moves_flows_off_the_node_even_if_they_have_backlogs() {
    let leaving = Stored::fresh(Arc::new(Node { leaving: true, ..Node::clone(&node()) }), Revision(SESSION.0));
    let effects = unbalanced_with_backlogs().sees(20_100, |_| Fact::Node(name("n1"), Some(leaving)));
    let [Effect::Commit { writes, .. }] = effects.as_slice() else { panic!("{effects:?}") };
    assert_eq!(Vec::from_iter(writes.iter().map(|write| write.action)), [Action::Leave; 2]);
}

fn nats_flow(id: &str, desired: Desired, at: Revision) -> Fact {
    let document = serde_json::json!({
        "id": id,
        "source": {"nats": {"url": "nats://h", "stream": "S"}},
        "codec": {"ndjson": {}},
        "sink": {"sqlite": {"path": "feeds.db", "table": "feeds"}},
    });
    let flow = Flow { desired, ..Flow::new(serde_json::from_value(document).unwrap()) };
    Fact::Flow(FlowId::new(id).unwrap(), Some(Stored::fresh(Arc::new(flow), at)))
}

fn node_with(features: Features, node_name: &str, at: Revision) -> Fact {
    let node = Node { features, version: env!("CARGO_PKG_VERSION").to_owned(), ..Node::clone(&node()) };
    Fact::Node(name(node_name), Some(Stored::fresh(Arc::new(node), at)))
}

#[test]
fn a_flow_stays_unassigned_until_a_node_supports_its_source() {
    let mut harness = Harness::as_leader();
    harness.sees(50, |at| node_with(Features::default(), "n2", at));
    assert_eq!(harness.sees(100, |at| nats_flow("f1", Desired::Run, at)), []);
    let (batch, action, id, given) = only(&harness.sees(200, |at| node_with(Features::ALL, "n3", at)));
    assert_eq!((action, &given.node), (Action::Give, &name("n3")));
    harness.sees(300, |at| Fact::Assignment(id, Some(Stored::fresh(Arc::new(given), at))));
    harness.step(400, Input::CommitResult(batch, BatchResult::Done(Revision(harness.revision))));

    assert_eq!(harness.sees(500, |_| Fact::Node(name("n3"), None)), []);
    let (_, action, _, closing) = only(&harness.sees(600, |at| nats_flow("f1", Desired::Terminated, at)));
    assert_eq!((action, closing.node), (Action::Close, name("n1")));
}

#[test]
fn a_running_flow_moves_when_an_update_needs_a_feature_that_its_holder_lacks() {
    let mut harness = Harness::with_two_flows();
    harness.sees(1600, |_| node_with(Features::default(), "n1", Revision(SESSION.0)));
    assert_eq!(harness.sees(2000, |at| node_with(Features::ALL, "n2", at)), []);
    let effects = harness.sees(2100, |at| nats_flow("f1", Desired::Run, at));
    let [Effect::Commit { writes, .. }] = effects.as_slice() else { panic!("{effects:?}") };
    let lines: Vec<String> = writes.iter().map(ToString::to_string).collect();
    assert_eq!(lines, ["leave f1: n1 -> n2 @1 (n1 is no longer eligible)"]);
}
