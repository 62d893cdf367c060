//! Tests of the plan that the API shows after a node has died.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::json;
use tenure_control::{
    cluster_state::{ClusterState, Stored},
    placement::{Policy, unplaced_reasons},
    store_entry::{Assignment, Desired, Flow, Node, Purpose, Why},
};
use tenure_document::{
    flow::Document,
    id::{FlowId, NodeName, Revision, SessionId},
    token::Holder,
};
use tenure_node::runtime::preview::plan_preview;

use crate::views::PlanView;

/// The current session of node n1, which has capacity for two flows and no labels.
const NOW: SessionId = SessionId(20);

fn n1() -> NodeName {
    NodeName::new("n1").unwrap()
}

fn node() -> Node {
    let text = String::new;
    let (boot, home, api, version) = (text(), text(), text(), text());
    Node {
        holder: Holder(1),
        boot,
        data_dir_id: home,
        api,
        peer: None,
        runs_flows: true,
        labels: BTreeMap::new(),
        capacity: Some(2),
        leaving: false,
        suspected: false,
        self_check: None,
        features: Default::default(),
        version,
        lease: 1,
    }
}

fn add(cluster_state: &mut ClusterState, id: &str, desired: Desired, require: serde_json::Value, session: SessionId) {
    let document: Document = serde_json::from_value(json!({
            "id": id, "source": { "tcp": { "address": "h:1" } }, "codec": { "lines": {} },
            "sink": { "sqlite": { "path": "x", "table": "t" } }, "placement": { "require": require } }))
    .unwrap();
    let id = FlowId::new(id).unwrap();
    let flow = Flow { desired, ..Flow::new(document) };
    cluster_state.flows.insert(id.clone(), Stored::fresh(Arc::new(flow), Revision(30)));
    let held = Assignment::first(n1(), session, 1, Purpose::Run, Revision(30), Why::New);
    cluster_state.assignments.insert(id, Stored::fresh(Arc::new(held), Revision(31)));
}

/// Builds a state in which flows a, b and c are assigned to an expired session of node n1. The current session of
/// n1 still holds flow d.
fn after_a_death() -> ClusterState {
    let mut cluster_state = ClusterState::default();
    cluster_state.nodes.insert(n1(), Stored::fresh(Arc::new(node()), Revision(NOW.0)));
    let ended = SessionId(10);
    for id in ["a", "b"] {
        add(&mut cluster_state, id, Desired::Run, json!({}), ended);
    }
    add(&mut cluster_state, "c", Desired::Run, json!({ "zone": "eu" }), ended);
    add(&mut cluster_state, "d", Desired::Suspended, json!({}), NOW);
    cluster_state
}

#[test]
fn the_plan_marks_a_move_that_is_waiting_for_capacity() {
    let plan = PlanView::from(plan_preview(&after_a_death(), Revision(31)));
    let moves: Vec<_> = plan.moves.iter().map(|m| (&*m.flow, m.to.as_deref(), m.waits_for_room)).collect();
    assert_eq!(moves, [("a", Some("n1"), false), ("b", Some("n1"), true)]);
    assert_eq!(plan.held_back, 1);
    assert_eq!(plan.unplaced.iter().map(|u| &*u.flow).collect::<Vec<_>>(), ["c"]);
}

/// An unplaced flow gets an explanation even if it is still assigned to a node whose session has ended.
#[test]
fn the_plan_explains_why_a_flow_on_a_dead_node_cannot_be_reassigned() {
    let why = unplaced_reasons(&after_a_death(), &Policy::default());
    let why: Vec<_> = why.iter().map(|(flow, reason)| (flow.as_str(), &*reason.detail)).collect();
    let waits = "waiting for capacity on n1; other flows have to move off that node first";
    assert_eq!(why, [("b", waits), ("c", "no live node has the label zone=eu")]);
}

#[test]
fn the_plan_is_empty_if_no_flow_needs_a_node() {
    let mut cluster_state = after_a_death();
    for flow in ["a", "b", "c"] {
        cluster_state.flows.remove(&FlowId::new(flow).unwrap());
    }
    assert_eq!(unplaced_reasons(&cluster_state, &Policy::default()), BTreeMap::new());
    let plan = PlanView::from(plan_preview(&cluster_state, Revision(31)));
    assert_eq!((plan.moves, plan.unplaced, plan.held_back), (vec![], vec![], 0));
}
