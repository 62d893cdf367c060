use std::{collections::BTreeMap, sync::Arc};

use serde_json::json;
use tenure_document::{
    flow::Reason,
    id::{NodeName, Revision, SessionId},
    moment::Moment,
    token::Holder,
};

use super::*;
use crate::{
    cluster_state::{ClusterState, Stored},
    placement::{Policy, plan::can_have, preview},
    store_entry::{Assignment, Flow, Node, Purpose, Why},
};

mod upstreams;

/// The rounds until a node is at fault: one to publish its failure, one to see the witness's result, and five to confirm.
const ROUNDS: usize = 7;

fn document(id: &str, variable: &str) -> Document {
    let sink = json!({ "postgres": { "url": { "env": variable }, "table": "t" } });
    let flow = json!({ "id": id, "source": { "tcp": { "address": "h:1" } }, "codec": { "lines": {} }, "sink": sink });
    serde_json::from_value(flow).unwrap()
}

fn name(node: usize) -> NodeName {
    NodeName::new(&format!("n{node}")).unwrap()
}

fn failed(code: Code) -> CheckResult {
    CheckResult::Failed(Reason::new(code, "no"))
}

/// A cluster whose nodes run one round of checks per second and see each other's store records immediately.
struct Cluster {
    state: ClusterState,
    inspectors: Vec<Inspector>,
    now: Moment,
    is_cut_off: bool,
}

impl Cluster {
    fn of(nodes: usize) -> Cluster {
        let inspectors = (0..nodes).map(|node| Inspector::new(name(node))).collect();
        let mut cluster = Cluster { state: ClusterState::default(), inspectors, now: Moment(0), is_cut_off: false };
        (0..nodes).for_each(|node| cluster.publish(node));
        cluster
    }

    fn publish(&mut self, node: usize) {
        let record = Node {
            holder: Holder(1),
            boot: String::new(),
            data_dir_id: String::new(),
            api: String::new(),
            peer: None,
            runs_flows: true,
            labels: BTreeMap::new(),
            capacity: None,
            leaving: false,
            suspected: false,
            self_check: Some(self.inspectors[node].report()),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            features: Default::default(),
            lease: 1,
        };
        self.state.nodes.insert(name(node), Stored::fresh(Arc::new(record), Revision(node as u64 + 1)));
    }

    fn examine(&mut self, node: usize, document: &Document, is_from_start: bool) -> bool {
        self.inspectors[node].examine(self.now, (CheckKind::Resources, Needs::of(document)), document, is_from_start)
    }

    /// Runs `rounds` rounds in which every check on node `n` returns `results[n]`.
    fn run(&mut self, rounds: usize, results: &[CheckResult]) {
        for _ in 0..rounds {
            self.now.0 += 1000;
            for (node, result) in results.iter().enumerate() {
                self.check(node, |_| result.clone());
                self.publish(node);
            }
        }
    }

    fn check(&mut self, node: usize, result: impl Fn(Needs) -> CheckResult) {
        let due = self.inspectors[node].begin_round(&self.state).into_iter();
        let results = due.map(|Subject { needs, .. }| Checked { needs, started: self.now, result: result(needs) });
        self.inspectors[node].end_round(self.now, self.is_cut_off, &self.state, results.collect());
    }

    fn report(&self, node: usize) -> SelfCheck {
        self.inspectors[node].report()
    }

    fn add_flow(&mut self, document: Document, holder: Option<usize>) {
        let (id, at) = (document.id.clone(), Revision(9));
        if let Some(node) = holder {
            let assignment = Assignment::first(name(node), SessionId(node as u64 + 1), 1, Purpose::Run, at, Why::New);
            self.state.assignments.insert(id.clone(), Stored::fresh(Arc::new(assignment), at));
        }
        self.state.flows.insert(id, Stored::fresh(Arc::new(Flow::new(document)), at));
    }

    /// Gives the node a sample with `count` flows for each variable.
    fn count(&mut self, node: usize, groups: &[(&str, usize)]) {
        let flows = groups.iter().flat_map(|(variable, count)| vec![document("a", variable); *count]);
        self.inspectors[node].count_flows(self.now, Vec::from_iter(flows).iter());
    }

    fn moves(&self) -> Vec<String> {
        preview(&self.state, &Policy::default()).moves.iter().map(|it| format!("{} {}", it.flow, it.to)).collect()
    }
}

#[test]
fn flows_move_off_a_node_that_cannot_reach_their_sink_while_other_nodes_can() {
    let mut cluster = Cluster::of(2);
    cluster.add_flow(document("a", "A"), Some(0));
    cluster.add_flow(document("b", "B"), Some(0));
    cluster.add_flow(document("c", "B"), Some(1));
    cluster.examine(0, &document("a", "A"), false);
    cluster.run(ROUNDS - 1, &[failed(Code::SinkUnreachable), CheckResult::Passed]);
    assert!(cluster.report(0).takes_flows(), "the witness may not have noticed an outage yet");
    cluster.run(1, &[failed(Code::SinkUnreachable), CheckResult::Passed]);
    assert!(cluster.report(0).own_fault().is_some());
    cluster.add_flow(document("d", "B"), None);
    assert_eq!(cluster.moves(), ["d n1", "a n1"]);

    cluster.run(60, &[failed(Code::SinkUnreachable), failed(Code::SinkUnreachable)]);
    assert!(cluster.report(0).own_fault().is_some(), "it does not depend on the witness any more");
    cluster.run(1, &[CheckResult::Passed, CheckResult::Passed]);
    assert_eq!([cluster.report(0), cluster.report(1)], [SelfCheck::default(), SelfCheck::default()]);
}

#[test]
fn a_sink_outage_that_affects_all_nodes_makes_no_node_unfit() {
    for outage in 1..30 {
        let mut cluster = Cluster::of(3);
        for second in 0..40 {
            (0..3).for_each(|node| _ = cluster.examine(node, &document("a", "A"), false));
            // The first node notices the end of the outage one round after the others.
            let result = |lag| if second < outage + lag { failed(Code::SinkUnreachable) } else { CheckResult::Passed };
            cluster.run(1, &[result(1), result(0), result(0)]);
            assert!((0..3).all(|node| cluster.report(node).takes_flows()), "second {second} of {outage}");
        }
    }
}

#[test]
fn the_first_node_to_notice_a_cluster_wide_sink_outage_does_not_become_unfit() {
    const LAG: usize = 4;
    for outage in 2..60 {
        let mut cluster = Cluster::of(3);
        for second in 0..outage + 3 * LAG {
            (0..3).for_each(|node| _ = cluster.examine(node, &document("a", "A"), false));
            let result = |lag| match (LAG - lag..LAG + outage + lag).contains(&second) {
                true => failed(Code::SinkUnreachable),
                false => CheckResult::Passed,
            };
            cluster.run(1, &[result(LAG), result(LAG / 2), result(0)]);
            assert!((0..3).all(|node| cluster.report(node).takes_flows()), "second {second} of {outage}");
        }
    }
}

#[test]
fn a_check_that_gets_no_response_counts_from_when_it_is_slow() {
    let mut cluster = Cluster::of(2);
    cluster.add_flow(document("a", "A"), Some(0));
    cluster.examine(0, &document("a", "A"), false);
    cluster.run(ROUNDS, &[CheckResult::Slow, CheckResult::Passed]);
    assert_eq!(cluster.moves(), ["a n1"]);
}

#[test]
fn a_witness_whose_own_check_has_become_slow_does_not_count_against_a_node() {
    let mut cluster = Cluster::of(2);
    cluster.examine(0, &document("a", "A"), false);
    cluster.run(2, &[CheckResult::Slow, CheckResult::Passed]);
    cluster.run(60, &[CheckResult::Slow, CheckResult::Slow]);
    assert!(cluster.report(0).takes_flows());
}

#[test]
fn a_node_does_not_become_unfit_while_it_cannot_reach_the_store() {
    let mut cluster = Cluster::of(2);
    cluster.examine(0, &document("a", "A"), false);
    cluster.run(1, &[failed(Code::SinkUnreachable), CheckResult::Passed]);
    cluster.is_cut_off = true;
    cluster.run(600, &[failed(Code::SinkUnreachable)]);
    assert!(cluster.report(0).takes_flows());
}

#[test]
fn a_missing_secret_makes_a_node_unfit_even_while_the_database_is_down() {
    let mut cluster = Cluster::of(2);
    cluster.examine(0, &document("a", "A"), true);
    cluster.run(ROUNDS, &[failed(Code::SecretMissing), failed(Code::SinkUnreachable)]);
    assert!(cluster.report(0).own_fault().is_some());
    cluster.run(ROUNDS, &[failed(Code::SinkUnreachable), failed(Code::SinkUnreachable)]);
    assert!(cluster.report(0).takes_flows(), "once it has the secret, the failure is shared");
}

#[test]
fn a_new_node_that_fails_a_health_check_accepts_flows_if_other_nodes_fail_it_as_well() {
    for (results, rounds) in [(vec![failed(Code::SinkRefuses); 2], 1), (vec![failed(Code::SinkRefuses)], 20)] {
        let mut cluster = Cluster::of(2);
        cluster.examine(0, &document("a", "A"), true);
        cluster.run(rounds, &results);
        assert!(!cluster.report(0).takes_flows());
        cluster.run(1, &results);
        assert!(cluster.report(0).takes_flows());
        assert!(!cluster.examine(0, &document("a", "A"), false), "a shared failure is not checked again at once");
    }
}

#[test]
fn a_new_node_accepts_no_flows_while_its_failed_health_check_is_unpublished() {
    let (mut cluster, flow) = (Cluster::of(2), document("a", "A"));
    cluster.examine(0, &flow, true);
    for _ in 0..60 {
        cluster.now.0 += 1000;
        cluster.check(0, |_| failed(Code::SecretMissing));
        assert!(!cluster.report(0).takes_flows());
    }
    cluster.run(ROUNDS, &[failed(Code::SecretMissing), CheckResult::Passed]);
    assert!(cluster.report(0).own_fault().is_some());
}

#[test]
fn when_every_node_is_unfit_new_flows_still_get_a_node() {
    let mut cluster = Cluster::of(2);
    for node in 0..2 {
        cluster.examine(node, &document("a", &format!("V{node}")), false);
    }
    let lacks = |node: usize, needs: Needs| needs == Needs::of(&document("a", &format!("V{node}")));
    for node in [0, 1].repeat(2 * ROUNDS) {
        cluster.now.0 += 500;
        cluster.check(node, |needs| if lacks(node, needs) { failed(Code::SecretMissing) } else { CheckResult::Passed });
        cluster.publish(node);
    }
    assert!((0..2).all(|node| cluster.report(node).own_fault().is_some()));
    cluster.add_flow(document("b", "B"), None);
    cluster.add_flow(document("c", "B"), None);
    assert_eq!(cluster.moves(), ["b n0", "c n1"]);
}

#[test]
fn a_node_that_fails_too_many_health_checks_gives_up_all_its_flows() {
    let mut cluster = Cluster::of(2);
    let added = (0..100).filter(|n| cluster.examine(0, &document("a", &format!("V{n}")), false)).count();
    assert_eq!(added, MAX_FAILURES);
    cluster.run(ROUNDS, &[failed(Code::SinkUnreachable), CheckResult::Passed]);
    assert!(cluster.report(0).gives_back(&document("z", "V99")));
}

#[test]
fn health_checks_start_with_the_configuration_that_most_flows_use() {
    let documents = [document("a", "A"), document("b", "B"), document("b1", "B")];
    let chosen: Vec<&str> =
        representatives(CheckKind::Resources, documents.iter()).iter().map(|(_, it)| it.id.as_str()).collect();
    assert_eq!(chosen, ["b1", "a"]);
}

/// Returns two nodes, of which the first fails the check for the variable `A`. One flow in ten uses that variable.
fn with_minor_fault() -> Cluster {
    let mut cluster = Cluster::of(2);
    cluster.examine(0, &document("a", "A"), false);
    cluster.count(0, &[("A", 1), ("B", 9)]);
    cluster.run(ROUNDS, &[failed(Code::SinkUnreachable), CheckResult::Passed]);
    cluster
}

#[test]
fn a_node_that_cannot_run_a_few_flows_still_accepts_the_other_flows() {
    let mut cluster = with_minor_fault();
    let report = cluster.report(0);
    assert!(report.takes_flows() && report.own_fault().is_none() && report.minor_fault().is_some());
    cluster.add_flow(document("a", "A"), Some(0));
    cluster.add_flow(document("a2", "A"), None);
    cluster.add_flow(document("b", "B"), Some(0));
    cluster.add_flow(document("c", "B"), None);
    assert_eq!(cluster.moves(), ["a2 n1", "c n0", "a n1"]);
    let request = |flow: &str| can_have(&cluster.state, &document(flow, "A").id, &name(0)).map_err(|it| it.to_string());
    assert_eq!(request("b"), Ok(()));
    assert_eq!(request("a2"), Err("no eligible node is accepting flows: n0 is failing its checks".to_owned()));
}

#[test]
fn an_operator_can_move_a_live_feed_to_an_older_node_while_another_node_is_new() {
    let mut cluster = Cluster::of(3);
    cluster.add_flow(document("a", "A"), Some(0));
    let newcomer = Arc::make_mut(&mut cluster.state.nodes.get_mut(&name(2)).unwrap().value);
    newcomer.self_check = Some(SelfCheck { is_newcomer: true, ..SelfCheck::default() });
    assert_eq!(can_have(&cluster.state, &document("a", "A").id, &name(1)), Ok(()));
}

#[test]
fn a_flow_is_still_assigned_if_no_node_can_run_it() {
    let mut cluster = with_minor_fault();
    cluster.state.nodes.remove(&name(1));
    cluster.add_flow(document("a", "A"), Some(0));
    cluster.add_flow(document("a2", "A"), None);
    assert_eq!(cluster.moves(), ["a2 n0"]);
}

#[test]
fn a_node_is_unfit_if_more_than_a_quarter_of_the_flows_fail_on_it() {
    for (healthy, is_fit) in [(100, true), (6, true), (5, false), (0, false)] {
        let mut cluster = Cluster::of(2);
        cluster.examine(0, &document("a", "A"), false);
        cluster.examine(0, &document("b", "B"), false);
        cluster.count(0, &[("A", 1), ("B", 1), ("C", healthy)]);
        cluster.run(ROUNDS, &[failed(Code::SecretMissing), CheckResult::Passed]);
        assert_eq!(cluster.report(0).own_fault().is_none(), is_fit, "{healthy} healthy flows");
    }
}

#[test]
fn a_new_node_accepts_flows_if_only_a_few_of_its_checks_fail() {
    let variables = Vec::from_iter((0..1000).map(|n| format!("V{n}")));
    let groups = Vec::from_iter(variables.iter().map(|variable| (variable.as_str(), 1)));
    for (failures, takes_flows) in [(1, true), (4, true), (5, false)] {
        let mut cluster = Cluster::of(2);
        variables[..failures].iter().for_each(|it| _ = cluster.examine(0, &document("a", it), true));
        // The witness has not responded yet.
        cluster.run(1, &[failed(Code::SinkUnreachable)]);
        assert!(cluster.inspectors[0].needs_count(cluster.now));
        cluster.count(0, &groups);
        assert!(!cluster.inspectors[0].needs_count(cluster.now));
        let report = cluster.report(0);
        assert_eq!((report.takes_flows(), report.excludes(&document("z", "V0"))), (takes_flows, takes_flows));
    }
}

#[test]
fn a_new_node_accepts_flows_if_it_can_run_most_flows_of_the_cluster() {
    let variables = Vec::from_iter((0..990).map(|n| format!("V{n}")));
    for (largest, takes_flows) in [(10, true), (1000, false)] {
        let groups = Vec::from_iter(variables.iter().map(|it| (it.as_str(), 1)).chain([("A", largest)]));
        let mut cluster = Cluster::of(2);
        cluster.examine(0, &document("a", "A"), true);
        cluster.run(1, &[failed(Code::SinkUnreachable)]);
        cluster.count(0, &groups);
        assert_eq!(cluster.report(0).takes_flows(), takes_flows, "{largest} flows");
    }
}

#[test]
fn a_node_is_unfit_once_it_reaches_the_maximum_number_of_failed_checks() {
    let mut cluster = Cluster::of(2);
    (0..MAX_FAILURES).for_each(|n| _ = cluster.examine(0, &document("a", &format!("V{n}")), false));
    cluster.count(0, &[("V0", 1), ("B", 1000)]);
    cluster.run(ROUNDS, &[failed(Code::SinkUnreachable), CheckResult::Passed]);
    assert!(cluster.report(0).own_fault().is_some());
}

#[test]
fn a_failed_check_in_the_format_of_release_0_3_always_makes_the_node_unfit() {
    let mut stored = serde_json::to_value(with_minor_fault().report(0)).unwrap();
    assert_eq!(stored["failures"][0].as_object_mut().unwrap().remove("is_minor"), Some(json!(true)));
    let read: SelfCheck = serde_json::from_value(stored.clone()).unwrap();
    assert!(read.own_fault().is_some());
    assert_eq!(serde_json::to_value(read).unwrap(), stored);
}
