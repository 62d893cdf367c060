//! Tests of what the API shows about the second connection of a flow with `continuity`.

use serde_json::json;
use tenure_control::{
    cluster_state::Stored,
    store_entry::{Assignment, Connections, Flow, Purpose, SecondReader, SecondState, Why},
};
use tenure_document::id::Revision;

use super::*;

fn name(name: &str) -> NodeName {
    NodeName::new(name).unwrap()
}

/// Returns a cluster with the running flow `a`, which has the mode `standby` and the weight 3.
fn with_a_standby_flow() -> (Arc<FakeBackend>, Router) {
    let (backend, router) = fixture();
    let mut document: Value = serde_json::from_str(&document("a")).unwrap();
    document["continuity"] = json!({ "mode": "standby" });
    document["placement"] = json!({ "weight": 3 });
    let flow = Arc::new(Flow::new(serde_json::from_value(document).unwrap()));
    backend.write(|at| Fact::Flow(FlowId::new("a").unwrap(), Some(Stored::fresh(flow, at))));
    report_status(&backend, "a", HolderStage::Running, None);
    (backend, router)
}

fn on_n2(state: SecondState) -> Connections {
    let second = Some(SecondReader { node: name("n2"), session: SessionId(7), state });
    Connections { second, wants_standby: true, ..Connections::default() }
}

/// Assigns the flow to n1.
fn assign(backend: &FakeBackend, phase: Phase, connections: Connections) {
    backend.write(|at: Revision| {
        let first = Assignment::first(name("n1"), SessionId(7), 1, Purpose::Run, at, Why::New);
        let assignment = Assignment { phase, connections: Some(Box::new(connections)), ..first };
        Fact::Assignment(FlowId::new("a").unwrap(), Some(Stored::fresh(Arc::new(assignment), at)))
    });
}

async fn get(router: &Router, path: &str) -> Value {
    call(router, "GET", path, "").await.1
}

#[tokio::test]
async fn a_standby_is_shown_in_the_status_of_its_flow_and_its_node() {
    let (backend, router) = with_a_standby_flow();
    for (state, is_ready, reason) in
        [(SecondState::Connecting, false, json!("no_standby")), (SecondState::Ready, true, Value::Null)]
    {
        assign(&backend, Phase::Held, on_n2(state));
        let flow = get(&router, "/v1/flows/a").await;
        assert_eq!(flow["standby"], json!({ "node": "n2", "ready": is_ready }));
        assert_eq!(flow["reason"]["code"], reason);
        let node = get(&router, "/v1/nodes/n2").await;
        assert_eq!([&node["flows"], &node["standbys"], &node["weight"]], [&json!(0), &json!(1), &json!(3)]);
        let body = axum::body::to_bytes(send(&router, "GET", "/metrics", "").await.into_body(), usize::MAX).await;
        let text = String::from_utf8(body.unwrap().to_vec()).unwrap();
        let samples = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("tenure_cluster_standbys_")));
        assert_eq!(samples, ["wanted 1", if is_ready { "ready 1" } else { "ready 0" }]);
    }
    applied(&router, &["b"]).await;
    let plain = get(&router, "/v1/flows/b").await;
    assert_eq!((plain.get("standby"), plain.get("continuity")), (None, None));
}

#[tokio::test]
async fn the_flow_status_shows_the_progress_of_a_move_in_overlap_mode() {
    let (backend, router) = with_a_standby_flow();
    assign(&backend, Phase::Held, Connections::default());
    let (_, reached) = call(&router, "POST", "/v1/flows/a/move", r#"{"to": "n2"}"#).await;
    assert_eq!(reached["overlaps"], true);
    assert_eq!(get(&router, "/v1/flows/a").await["continuity"]["requested_node"], "n2");

    let leaving = Phase::Leaving { to: name("n2"), to_session: SessionId(7), why: Why::Requested };
    assign(&backend, leaving.clone(), on_n2(SecondState::Connecting));
    let flow = get(&router, "/v1/flows/a").await;
    assert_eq!((flow["condition"].as_str(), flow.get("standby")), (Some("running"), None));
    assert_eq!(flow["continuity"]["waits_for_overlap"], true);
    assert_eq!(get(&router, "/v1/nodes/n1").await["overlapping_moves"], 1);

    assign(&backend, leaving, on_n2(SecondState::Failed(Reason::new(Code::SourceUnreachable, "h:1 refused"))));
    assign(&backend, Phase::Held, Connections { is_pinned: true, ..Connections::default() });
    let continuity = get(&router, "/v1/flows/a").await["continuity"].clone();
    let cause = "the move to n2 was cancelled, because that node cannot connect to the upstream: h:1 refused";
    assert_eq!((continuity["cancelled_move"].as_str(), continuity["requested_node"].as_str()), (Some(cause), None));
    let kinds = Vec::from_iter(backend.read_model().events().after(0).into_iter().map(|event| event.kind));
    assert!(kinds.ends_with(&["flow.wished", "flow.leaving", "flow.move_cancelled"]), "{kinds:?}");
}
