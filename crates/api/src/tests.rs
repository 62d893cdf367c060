use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use axum::{
    body::{Body, Bytes},
    http::{Request, Response, header},
};
use futures_util::StreamExt;
use prometheus_client::encoding::text::encode;
use serde_json::Value;
use tenure_control::{
    cluster_state::{Fact, Stored},
    flow_status::{HolderStage, data_health::DataHealth},
    store_entry::{ClusterRecord, Outcome, Phase, StopRecord},
};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::{FlowId, NodeName, Revision, SessionId},
    moment::Moment,
    release::{Release, Unread},
    token::Token,
};
use tenure_identity::{http, http::NeighbourClients};
use tenure_node::{
    backend::{BackendError, MAX_BODY_BYTES},
    runtime::metrics::Metrics,
    status::{FlowReport, NodeReport, Rates},
};
use tower::ServiceExt;

use super::{fake::*, *};

mod continuity;
mod plan_preview;
mod watching;

fn document(id: &str) -> String {
    format!(
        r#"{{"id":"{id}","labels":{{"customer":"acme"}},"source":{{"tcp":{{"address":"h:1"}}}},"codec":{{"lines":{{}}}},"sink":{{"stdout":{{}}}}}}"#
    )
}

fn fixture() -> (Arc<FakeBackend>, Router) {
    let backend = Arc::new(FakeBackend::new());
    backend.add_node("n1");
    backend.add_node("n2");
    let router = router(backend.clone(), settings());
    (backend, router)
}

async fn send(router: &Router, method: &str, path: &str, body: impl Into<Body>) -> Response<Body> {
    send_with(router, method, path, &[], body).await
}

async fn send_with(
    router: &Router,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: impl Into<Body>,
) -> Response<Body> {
    let mut request = Request::builder().method(method).uri(path).header("host", "127.0.0.1:7070");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    router.clone().oneshot(request.body(body.into()).unwrap()).await.unwrap()
}

async fn json(response: Response<Body>) -> (u16, Value) {
    let status = response.status().as_u16();
    let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
    (status, serde_json::from_slice(&bytes).unwrap_or(Value::Null))
}

async fn call(router: &Router, method: &str, path: &str, body: impl Into<Body>) -> (u16, Value) {
    json(send(router, method, path, body).await).await
}

async fn applied(router: &Router, ids: &[&str]) {
    for id in ids {
        assert_eq!(call(router, "PUT", &format!("/v1/flows/{id}"), document(id)).await.0, 201);
    }
}

fn report_status(backend: &FakeBackend, flow: &str, stage: HolderStage, reason: Option<Reason>) {
    send_status(backend, flow_report(flow, stage, reason));
}

fn flow_report(flow: &str, stage: HolderStage, reason: Option<Reason>) -> FlowReport {
    FlowReport {
        flow: FlowId::new(flow).unwrap(),
        token: Token { lineage: 1, epoch: 1, attempt: 2 },
        stage,
        reason,
        problems: Default::default(),
        last_error: None,
        rates: Rates { records_per_second: 5.0, ..Rates::default() },
        last_record_age_ms: Some(10),
        open_for_ms: None,
        lag: Some(7),
        position: None,
        data: None,
    }
}

fn send_status(backend: &FakeBackend, report: FlowReport) {
    let node = NodeName::new("n1").unwrap();
    let push = NodeReport::partial(node, SessionId(7), 1, vec![report]);
    backend.read_model().reported(Moment(900), push);
}

#[tokio::test]
async fn a_flow_can_be_created_read_and_deleted() {
    let (backend, router) = fixture();
    let (status, put) = call(&router, "PUT", "/v1/flows/a", document("a")).await;
    assert_eq!((status, put["outcome"].as_str(), put["revision"].as_u64()), (201, Some("created"), Some(1)));
    assert_eq!(call(&router, "PUT", "/v1/flows/a", document("a")).await.1["outcome"], "unchanged");
    backend.assign("a", "n1", Phase::Held);
    report_status(&backend, "a", HolderStage::Running, None);

    let (status, flow) = call(&router, "GET", "/v1/flows/a", "").await;
    assert_eq!(status, 200);
    for (key, expected) in [
        ("id", "a".into()),
        ("desired", "run".into()),
        ("state", "running".into()),
        ("reason", Value::Null),
        ("node", "n1".into()),
        ("token", "1.1.2".into()),
        ("generation", 1.into()),
        ("session", 7.into()),
        ("last_error", Value::Null),
        ("state_for_ms", 100.into()),
    ] {
        assert_eq!(flow[key], expected, "{key}");
    }
    assert_eq!(flow["spec"], serde_json::from_str::<Value>(&document("a")).unwrap());
    assert_eq!(flow["holder"]["api"], "n1.example:7070");
    assert_eq!((&flow["why"]["code"], &flow["past"][0]["epoch"]), (&"new".into(), &1.into()));
    assert_eq!(flow["lag"], 7);
    assert_eq!(
        (&flow["rates"]["records_per_second"], &flow["rates"]["last_record_age_ms"]),
        (&5.0.into(), &110.into())
    );

    assert_eq!(call(&router, "DELETE", "/v1/flows/a", "").await.1["state"], "forgotten");
    let (status, problem) = call(&router, "GET", "/v1/flows/a", "").await;
    assert_eq!((status, problem["code"].as_str()), (404, Some("flow_not_found")));
}

#[tokio::test]
async fn a_path_that_is_not_utf8_is_rejected_with_bad_path() {
    let (_, router) = fixture();
    for path in ["/v1/flows/%ff", "/v1/nodes/%ff", "/v1/locate/a%c3"] {
        let (status, problem) = call(&router, "GET", path, "").await;
        assert_eq!((status, problem["code"].as_str()), (400, Some("bad_path")), "{path}");
    }
}

#[tokio::test]
async fn the_flow_list_supports_paging_and_filters() {
    let (backend, router) = fixture();
    applied(&router, &["a", "b", "c", "d", "e"]).await;
    backend.assign("b", "n2", Phase::Held);
    let (_, first) = call(&router, "GET", "/v1/flows?limit=2", "").await;
    assert_eq!((first["flows"].as_array().unwrap().len(), &first["next"]), (2, &"b".into()));
    let (_, second) = call(&router, "GET", "/v1/flows?limit=3&cursor=b", "").await;
    assert_eq!((second["flows"][0]["id"].as_str(), &second["next"]), (Some("c"), &Value::Null));
    let ids = async |query: &str| {
        let (_, page) = call(&router, "GET", &format!("/v1/flows?{query}"), "").await;
        page["flows"].as_array().unwrap().iter().map(|f| f["id"].as_str().unwrap().to_owned()).collect::<String>()
    };
    assert_eq!(ids("node=n2").await, "b");
    assert_eq!(ids("state=starting").await, "b");
    assert_eq!(ids("state=pending,running").await, "acde");
    assert_eq!(ids("label=customer=acme").await, "abcde");
    assert_eq!(ids("label=customer=other").await, "");
    call(&router, "POST", "/v1/flows", document("f").replace("acme", "Acme, Inc.")).await;
    assert_eq!(ids("label=customer=Acme%5C,%20Inc.,customer=Acme%5C,%20Inc.").await, "f");
    for bad in ["state=runing", "label=x", "limt=3", "cursor=%20"] {
        assert_eq!(call(&router, "GET", &format!("/v1/flows?{bad}"), "").await.0, 400, "{bad}");
    }
}

#[tokio::test]
async fn the_flow_list_shows_why_a_flow_is_not_running() {
    let (backend, router) = fixture();
    applied(&router, &["a", "b"]).await;
    backend.assign("a", "n1", Phase::Held);
    report_status(&backend, "a", HolderStage::Waiting, Some(Reason::new(Code::SourceUnreachable, "h:1 refused")));
    let why = Reason::new(Code::NoNode, "no node has zone=eu");
    backend.read_model().set_unplaced(Moment(900), BTreeMap::from([(FlowId::new("b").unwrap(), why)]));
    let (_, page) = call(&router, "GET", "/v1/flows", "").await;
    let actual: Vec<_> = page["flows"]
        .as_array()
        .unwrap()
        .iter()
        .map(|f| (f["state"].as_str().unwrap(), f["reason"]["code"].as_str().unwrap()))
        .collect();
    assert_eq!(actual, [("waiting", "source_unreachable"), ("pending", "no_node")]);
}

#[tokio::test]
async fn suspend_responds_once_the_flow_has_stopped() {
    let (_, router) = fixture();
    applied(&router, &["a"]).await;
    let (status, reached) = call(&router, "POST", "/v1/flows/a/suspend", "").await;
    assert_eq!((status, reached["state"].as_str(), reached["revision"].as_u64()), (200, Some("suspended"), Some(2)));
    assert_eq!(call(&router, "POST", "/v1/flows/a/resume", "").await.1["state"], "pending");
    assert_eq!(call(&router, "POST", "/v1/flows/a/terminate", "").await.1["state"], "terminated");
    assert_eq!(call(&router, "POST", "/v1/flows/zz/suspend", "").await.0, 404);
}

#[tokio::test]
async fn a_suspend_that_times_out_returns_504_and_stays_in_progress() {
    let (backend, router) = fixture();
    applied(&router, &["a"]).await;
    backend.assign("a", "n1", Phase::Stopping);
    backend.behaviour().stops = false;
    let response = send(&router, "POST", "/v1/flows/a/suspend", "").await;
    assert_eq!(response.headers()[header::CONTENT_TYPE], "application/problem+json");
    let (status, problem) = json(response).await;
    assert_eq!((status, problem["code"].as_str()), (504, Some("stop_pending")));
    assert!(problem["changed"].as_str().unwrap().contains("the stop is still in progress"));
    assert_eq!(call(&router, "GET", "/v1/flows/a", "").await.1["state"], "suspending");
}

#[tokio::test]
async fn restart_and_move_reject_unknown_or_missing_options() {
    let (_, router) = fixture();
    applied(&router, &["a"]).await;
    assert_eq!(call(&router, "POST", "/v1/flows/a/restart", "").await.0, 200);
    assert_eq!(call(&router, "POST", "/v1/flows/a/restart", r#"{"from_start":true}"#).await.0, 200);
    assert_eq!(call(&router, "POST", "/v1/flows/a/restart", r#"{"form_start":true}"#).await.0, 422);
    assert_eq!(call(&router, "POST", "/v1/flows/a/move", r#"{"to":"n2"}"#).await.0, 200);
    assert_eq!(call(&router, "POST", "/v1/flows/a/move", "").await.0, 422);
}

#[tokio::test]
async fn a_put_with_if_match_succeeds_only_for_the_current_revision() {
    let (_, router) = fixture();
    applied(&router, &["a"]).await;
    let changed = document("a").replace("acme", "other");
    let (status, problem) =
        json(send_with(&router, "PUT", "/v1/flows/a", &[("if-match", "\"99\"")], changed.clone()).await).await;
    assert_eq!(
        (status, problem["code"].as_str(), problem["revision"].as_u64()),
        (412, Some("stale_revision"), Some(1))
    );
    assert_eq!(problem["changed"], "nothing was changed");
    assert_eq!(send_with(&router, "PUT", "/v1/flows/a", &[("if-match", "1")], changed).await.status(), 200);
    assert_eq!(send_with(&router, "PUT", "/v1/flows/a", &[("if-match", "x")], document("a")).await.status(), 400);
}

#[tokio::test]
async fn a_wildcard_precondition_restricts_a_put_to_either_creating_or_updating_a_flow() {
    let (_, router) = fixture();
    let put = async |header: &str, id: &str, customer: &str| {
        let document = document(id).replace("acme", customer);
        json(send_with(&router, "PUT", &format!("/v1/flows/{id}"), &[(header, "*")], document).await).await
    };
    let (status, problem) = put("if-match", "a", "x").await;
    assert_eq!((status, &problem["code"], &problem["revision"]), (412, &"stale_revision".into(), &0.into()));
    assert_eq!(put("if-none-match", "a", "x").await.0, 201);
    assert_eq!(put("if-none-match", "a", "y").await.0, 412);
    assert_eq!(put("if-match", "a", "z").await.0, 200);
    let read = send(&router, "GET", "/v1/flows/a", "").await;
    let actual = [header::ETAG, header::CACHE_CONTROL].map(|name| read.headers()[name].to_str().unwrap().to_owned());
    assert_eq!(actual, ["\"2\"", "no-store"]);
}

#[tokio::test]
async fn an_invalid_document_is_rejected_with_the_line_and_column_of_the_error() {
    let (backend, router) = fixture();
    let wrong = document("a").replace("\"codec\"", "\"codex\"");
    let (status, problem) = call(&router, "PUT", "/v1/flows/a", wrong).await;
    assert_eq!((status, problem["code"].as_str()), (422, Some("bad_document")));
    assert!(
        problem["mistakes"][0].as_str().unwrap().starts_with("body:1:75: unknown key `codex`; did you mean `codec`?"),
        "{problem}"
    );
    assert_eq!(call(&router, "PUT", "/v1/flows/b", document("a")).await.1["code"], "id_mismatch");
    assert_eq!(call(&router, "PUT", "/v1/flows/B", document("a")).await.1["code"], "bad_name");
    assert!(backend.flows() == 0);
}

#[tokio::test]
async fn many_flows_are_applied_in_one_request_as_a_json_array_or_ndjson() {
    let (_, router) = fixture();
    let array = format!("[{}]", (0..600).map(|n| document(&format!("f{n}"))).collect::<Vec<_>>().join(",\n"));
    let (status, all) = call(&router, "POST", "/v1/flows", array).await;
    assert_eq!((status, &all["applied"], &all["failed"]), (200, &600.into(), &0.into()));
    let lines = format!("{}\n{}\n\n{}\n{}", document("f1"), "{\"id\": \"x\"}", document("y"), document("y"));
    let response = send_with(&router, "POST", "/v1/flows", &[("content-type", "application/x-ndjson")], lines).await;
    let (_, all) = json(response).await;
    let actual: Vec<_> = all["outcomes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|o| (o["id"].as_str().unwrap(), o["outcome"].as_str().unwrap()))
        .collect();
    assert_eq!(actual, [("f1", "unchanged"), ("x", "failed"), ("y", "created"), ("y", "failed")]);
    assert_eq!(all["outcomes"][1]["error"]["detail"], "body:2:1: the key `source` is missing");
    assert_eq!(all["outcomes"][3]["error"]["code"], "given_twice");
}

#[tokio::test]
async fn a_dry_run_changes_nothing() {
    let (backend, router) = fixture();
    applied(&router, &["a"]).await;
    let body = format!("[{},{}]", document("a"), document("b"));
    let (_, all) = call(&router, "POST", "/v1/flows?dry_run=true", body).await;
    assert_eq!((&all["applied"], &all["unchanged"]), (&1.into(), &1.into()));
    assert_eq!(backend.flows(), 1);
}

#[test]
fn a_field_that_an_older_node_cannot_read_is_refused_with_the_code_older_node() {
    let nodes = vec![(NodeName::new("n1").unwrap(), "1.1.0".to_owned())];
    let unread = Unread { place: "sink.sqlite.key", since: Release(1, 2, 0), nodes };
    let problem = crate::problem::Problem::from(BackendError::OlderNode(unread));
    assert_eq!(problem.code, "older_node");
    assert_eq!(problem.detail, "n1 (release 1.1.0) cannot read sink.sqlite.key, which was added in release 1.2.0");
}

#[tokio::test]
async fn a_body_that_is_too_long_is_refused() {
    let (backend, router) = fixture();
    let long = vec![b' '; MAX_BODY_BYTES + 1];
    let (status, problem) = call(&router, "PUT", "/v1/flows/a", long.clone()).await;
    assert_eq!((status, problem["code"].as_str()), (413, Some("body_too_large")));
    // The limit also applies without a `Content-Length`, because the body is counted as it arrives.
    let parts = (0..40).map(|_| Ok::<_, std::io::Error>(Bytes::from(vec![b' '; 1024 * 1024])));
    let stream = || Body::from_stream(futures_util::stream::iter(parts.clone()));
    assert_eq!(call(&router, "PUT", "/v1/flows/a", stream()).await.0, 413);
    assert_eq!(call(&router, "POST", "/v1/flows", stream()).await.0, 200);
    let declared = [("content-length", "67108865")];
    assert_eq!(send_with(&router, "POST", "/v1/flows", &declared, "").await.status(), 413);
    let first = futures_util::stream::iter([Ok(Bytes::from(format!("{}\n", document("a")).repeat(1)))]);
    let blank_lines = Bytes::from((" ".repeat(1023) + "\n").repeat(1024));
    let rest = futures_util::stream::iter((0..65).map(move |_| Ok::<_, std::io::Error>(blank_lines.clone())));
    let body = Body::from_stream(first.chain(rest));
    let (status, problem) =
        json(send_with(&router, "POST", "/v1/flows", &[("content-type", "application/x-ndjson")], body).await).await;
    assert_eq!((status, problem["code"].as_str()), (413, Some("body_too_large")));
    assert!(backend.flows() == 0, "the partly filled chunk was not applied");
}

#[tokio::test]
async fn suspend_rejects_force_as_a_query_parameter() {
    let (_, router) = fixture();
    let (status, problem) = call(&router, "POST", "/v1/flows/a/suspend?force=true", "").await;
    assert_eq!((status, &problem["code"]), (400, &"bad_query".into()), "{problem}");
}

#[tokio::test]
async fn a_graceful_suspend_returns_409_if_the_flow_ends_up_being_stopped_by_force() {
    let (backend, router) = fixture();
    applied(&router, &["a"]).await;
    backend.behaviour().by_force = true;
    let (status, problem) = call(&router, "POST", "/v1/flows/a/suspend", "").await;
    assert_eq!((status, &problem["code"]), (409, &"stopped_by_force".into()), "{problem}");
    let (status, reached) = call(&router, "POST", "/v1/flows/a/suspend", r#"{"force": true}"#).await;
    assert_eq!((status, &reached["state"]), (200, &"suspended".into()), "{reached}");
}

#[tokio::test]
async fn a_graceful_delete_returns_409_if_the_flow_ends_up_being_stopped_by_force() {
    let (backend, router) = fixture();
    applied(&router, &["a", "b"]).await;
    backend.behaviour().by_force = true;
    let (status, problem) = call(&router, "DELETE", "/v1/flows/a", "").await;
    assert_eq!((status, &problem["code"]), (409, &"stopped_by_force".into()), "{problem}");
    assert_eq!(call(&router, "GET", "/v1/flows/a", "").await.0, 404, "the flow is deleted anyway");
    let (status, reached) = call(&router, "DELETE", "/v1/flows/b?force=true", "").await;
    assert_eq!((status, &reached["state"]), (200, &"forgotten".into()), "{reached}");
}

#[tokio::test]
async fn a_delete_request_fails_if_a_cluster_restore_brings_the_flow_back() {
    for (is_restored, expected) in [(true, (409, "overtaken".into())), (false, (200, Value::Null))] {
        let (backend, router) = fixture();
        applied(&router, &["a"]).await;
        backend.behaviour().stops = false;
        let id = FlowId::new("a").unwrap();
        let flow = || backend.read_model().snapshot().records().flows[&id].clone();
        let before = flow().value;
        let meanwhile = async {
            while !flow().value.forget {
                tokio::task::yield_now().await;
            }
            let value = ClusterRecord { id: "c".to_owned(), lineage: 2, loss: None, began_sealed: true };
            backend.write(|at| Fact::Cluster(Some(Stored { value, created: Revision(1), modified: at })));
            tokio::task::yield_now().await;
            if !is_restored {
                let (generation, token) = (flow().modified, Token::first(2, 1));
                let stop = StopRecord { outcome: Outcome::Terminated, generation, token, forced: false };
                backend.write(|at| Fact::StopRecord(id.clone(), Some(Stored::fresh(stop, at))));
            }
            backend.write(|at| Fact::Flow(id.clone(), is_restored.then(|| Stored::fresh(before, at))));
        };
        let ((status, body), ()) = tokio::join!(call(&router, "DELETE", "/v1/flows/a", ""), meanwhile);
        assert_eq!((status, body["code"].clone()), expected, "{body}");
    }
}

#[tokio::test]
async fn the_api_is_read_only_without_a_quorum() {
    let (backend, router) = fixture();
    applied(&router, &["a"]).await;
    backend.behaviour().down = true;
    for (method, path, body) in [
        ("PUT", "/v1/flows/b", document("b")),
        ("POST", "/v1/flows", format!("[{}]", document("b"))),
        ("POST", "/v1/flows/a/suspend", String::new()),
    ] {
        let response = send(&router, method, path, body).await;
        assert!(response.headers().contains_key(header::RETRY_AFTER), "{path}");
        let (status, problem) = json(response).await;
        assert_eq!((status, problem["code"].as_str()), (503, Some("cluster_unavailable")), "{path}");
        assert_eq!(problem["changed"], "nothing was changed");
    }
    assert_eq!(call(&router, "GET", "/v1/flows/a", "").await.0, 200);
    assert_eq!(call(&router, "GET", "/v1/cluster", "").await.1["health"], "no_quorum");
    assert_eq!(call(&router, "GET", "/readyz", "").await.0, 503);
    assert_eq!(call(&router, "GET", "/healthz", "").await.0, 200);
}

#[tokio::test]
async fn nodes_are_listed_with_their_addresses_roles_flow_counts_and_state() {
    let (backend, router) = fixture();
    applied(&router, &["a", "b"]).await;
    backend.assign("a", "n1", Phase::Held);
    backend.assign("b", "n1", Phase::Held);
    report_status(&backend, "a", HolderStage::Running, None);
    backend.elect(Some("n2"));
    let (_, page) = call(&router, "GET", "/v1/nodes", "").await;
    let (n1, n2) = (&page["nodes"][0], &page["nodes"][1]);
    for (key, expected) in [
        ("name", "n1".into()),
        ("api", "n1.example:7070".into()),
        ("peer", "n1.example:7071".into()),
        ("role", "all".into()),
        ("session", 7.into()),
        ("flows", 2.into()),
        ("running", 1.into()),
        ("coordinator", false.into()),
        ("raft_leader", true.into()),
        ("state", "live".into()),
        ("cordon", Value::Null),
    ] {
        assert_eq!(n1[key], expected, "{key}");
    }
    assert_eq!(n2["coordinator"], true);
    assert_eq!(call(&router, "POST", "/v1/nodes/n2/drain", "").await.1["cordon"], "draining");
    assert_eq!(call(&router, "GET", "/v1/nodes/n2", "").await.1["cordon"], "draining");
    backend.write(|_| Fact::Node(NodeName::new("n2").unwrap(), None));
    assert_eq!(call(&router, "GET", "/v1/nodes/n2", "").await.1["state"], "gone");
    assert_eq!(call(&router, "GET", "/v1/nodes/n3", "").await.1["code"], "node_not_found");
}

#[tokio::test]
async fn the_locate_route_redirects_to_the_holder_of_a_flow() {
    let (backend, router) = fixture();
    applied(&router, &["a"]).await;
    assert_eq!(call(&router, "GET", "/v1/locate/zz", "").await.0, 404);
    let unassigned = send(&router, "GET", "/v1/locate/a", "").await;
    assert!(unassigned.headers().contains_key(header::RETRY_AFTER));
    assert_eq!(json(unassigned).await.1["code"], "no_home");
    backend.assign("a", "n2", Phase::Held);
    let found = send(&router, "GET", "/v1/locate/a", "").await;
    assert_eq!(found.status(), 307);
    assert_eq!(found.headers()[header::LOCATION], "http://n2.example:7070/v1/flows/a");
}

#[tokio::test]
async fn a_repeated_request_with_an_idempotency_key_gets_the_first_response() {
    let (backend, router) = fixture();
    let keyed =
        async |path: &str, id: &str| send_with(&router, "PUT", path, &[("idempotency-key", "k1")], document(id)).await;
    assert_eq!(keyed("/v1/flows/a", "a").await.status(), 201);
    let again = keyed("/v1/flows/a", "a").await;
    assert_eq!((again.status().as_u16(), again.headers().contains_key("idempotency-replayed")), (201, true));
    assert_eq!(json(keyed("/v1/flows/b", "b").await).await.1["code"], "idempotency_key_reused");
    // A transient error is not cached, so the retry is executed.
    backend.behaviour().down = true;
    let late = async || send_with(&router, "POST", "/v1/flows/a/suspend", &[("idempotency-key", "k2")], "").await;
    assert_eq!(late().await.status(), 503);
    backend.behaviour().down = false;
    assert_eq!(late().await.status(), 200);
}

#[tokio::test]
async fn a_bulk_request_cannot_reuse_an_idempotency_key_with_a_different_body() {
    let (backend, router) = fixture();
    let keyed = async |parts: &[String]| {
        let parts: Vec<_> = parts.iter().map(|part| Ok::<_, std::io::Error>(Bytes::from(part.clone()))).collect();
        let headers = [("idempotency-key", "k"), ("content-type", "application/x-ndjson")];
        let body = Body::from_stream(futures_util::stream::iter(parts));
        json(send_with(&router, "POST", "/v1/flows", &headers, body).await).await
    };
    let (first, second) = (document("a"), document("b"));
    assert_eq!(keyed(&[format!("{first}\n{second}\n")]).await.1["applied"], 2);
    for id in ["a", "b"] {
        backend.write(|_| Fact::Flow(FlowId::new(id).unwrap(), None));
    }
    let (status, again) = keyed(&[first.clone(), "\n".into(), second, "\n".into()]).await;
    assert_eq!(
        (status, &again["applied"], backend.flows()),
        (200, &2.into(), 0),
        "the response is replayed from the cache"
    );
    assert_eq!(keyed(&[first]).await.1["code"], "idempotency_key_reused");
}

#[tokio::test]
async fn requests_with_a_foreign_host_or_origin_header_are_rejected() {
    let (_, router) = fixture();
    let code = async |method: &str, headers: &[(&str, &str)]| {
        let mut request = Request::builder().method(method).uri("/v1/nodes/n1/drain");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        json(router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap()).await
    };
    assert_eq!(code("POST", &[("host", "evil.example")]).await.1["code"], "host_not_allowed");
    for host in ["localhost:7070", "127.0.0.1", "[::1]:7070", "LOCALHOST"] {
        assert_eq!(code("POST", &[("host", host)]).await.0, 200, "{host}");
    }
    assert_eq!(
        code("POST", &[("host", "localhost:7070"), ("origin", "https://evil.example")]).await.1["code"],
        "origin_not_allowed"
    );
    assert_eq!(code("POST", &[("host", "localhost:7070"), ("origin", "http://localhost:7070")]).await.0, 200);
}

#[tokio::test]
async fn the_event_stream_resumes_after_the_given_event_id() {
    let (backend, router) = fixture();
    backend.elect(Some("n2"));
    backend.elect(None);
    // The first two events are the two nodes joining.
    let response = send(&router, "GET", "/v1/events?after=n1:3", "").await;
    assert_eq!(response.headers()[header::CONTENT_TYPE], "text/event-stream");
    let first = response.into_body().into_data_stream().next().await.unwrap().unwrap();
    let text = String::from_utf8(first.to_vec()).unwrap();
    assert!(text.contains("id: n1:4") && text.contains("event: coordinator.vacant"), "{text}");
}

/// Checks that every metric named in the docs exists, because an alert on a missing metric would never fire.
#[tokio::test]
async fn every_metric_in_the_manual_exists() {
    use tenure_director::counters::Counters;
    use tenure_director_rules::Director;
    use tenure_document::moment::Moment;
    use tenure_testbed::manual;

    let (backend, router) = fixture();
    // A metric with labels appears only once it has a sample, so add a damaged flow, a catalog and a certificate.
    applied(&router, &["a"]).await;
    let problems = [Code::RecordsMissing, Code::RejectedWaiting].map(|code| Reason::new(code, "x")).to_vec();
    let data = Some(Box::new(DataHealth { problems, missing: Some(1), waiting: Some(1), ..DataHealth::GOOD }));
    send_status(&backend, FlowReport { data, ..flow_report("a", HolderStage::Running, None) });
    let catalog = r#"{"document": {"catalog": "c", "from": {"exec": {"name": "x"}}, "flow": {}}}"#;
    let stored = |at| tenure_control::cluster_state::Stored::fresh(serde_json::from_str(catalog).unwrap(), at);
    backend.write(|at| Fact::Catalog("c".parse().unwrap(), Some(stored(at))));
    let mut node = backend.read_model().snapshot().records().nodes.values().next().unwrap().value.as_ref().clone();
    node.self_check =
        Some(tenure_control::fitness::SelfCheck { certificate_expires: Some(u64::MAX), ..Default::default() });
    let node = |at| tenure_control::cluster_state::Stored::fresh(Arc::new(node), at);
    backend.write(|at| Fact::Node("checked".parse().unwrap(), Some(node(at))));
    let body = axum::body::to_bytes(send(&router, "GET", "/metrics", "").await.into_body(), usize::MAX).await.unwrap();
    let mut known = String::from_utf8(body.to_vec()).unwrap();
    let metrics = Metrics::new(crate::fake::settings().metric_labels, || Moment(0));
    let flow = Arc::clone(&backend.read_model().snapshot().records().flows.values().next().unwrap().value);
    metrics.new_gauge(Moment(0), &flow.document).set_lag(0);
    encode(&mut known, &metrics.registry()).unwrap();
    let (director, mut of_directors) = (Counters::default(), String::new());
    director.count_response(307);
    let table = Director::new(Moment(0), 1, "http://127.0.0.1:7072".to_owned().try_into().unwrap());
    encode(&mut of_directors, &director.registry(&table)).unwrap();

    let [nodes, directors] = [&known, &of_directors].map(|text| manual::metrics::metrics(text));
    manual::assert_generated("docs/reference/metrics.md", &format!("## Nodes\n\n{nodes}## Directors\n\n{directors}"));
    let monitoring = manual::read("docs/operate/monitor.md");
    let words = monitoring.split(|c: char| !c.is_ascii_lowercase() && c != '_').filter(|it| it.starts_with("tenure_"));
    for word in words.filter(|word| !["tenure_flow_fence", "tenure_rejected"].contains(word)) {
        assert!(nodes.contains(&format!("`{word}`")) || directors.contains(&format!("`{word}`")), "{word}: {known}");
    }
    let alerts: Value = serde_saphyr::from_str(&manual::read("deploy/monitoring/alerts.yaml")).unwrap();
    for rule in alerts["groups"].as_array().unwrap().iter().flat_map(|group| group["rules"].as_array().unwrap()) {
        let name = rule["alert"].as_str().unwrap();
        assert!(monitoring.contains(&format!("| `{name}` |")), "the manual does not explain the alert {name}");
    }
}

#[tokio::test]
async fn metrics_are_served_in_the_openmetrics_format() {
    let (_, router) = fixture();
    applied(&router, &["a"]).await;
    let response = send(&router, "GET", "/metrics", "").await;
    let text =
        String::from_utf8(axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap().to_vec()).unwrap();
    assert!(text.contains("tenure_cluster_flows{state=\"pending\"} 1"), "{text}");
    assert!(text.contains("tenure_api_calls_total{method=\"PUT\",path=\"/v1/flows/{id}\",status=\"201\"} 1"), "{text}");
    assert!(text.ends_with("# EOF\n"));
}

#[tokio::test]
async fn a_client_that_accepts_only_plain_text_gets_the_prometheus_text_format() {
    let (_, router) = fixture();
    assert_eq!(call(&router, "BREW", "/v1/flows", "").await.0, 405);
    let format = async |accept: &str| {
        let response = send_with(&router, "GET", "/metrics", &[("accept", accept)], "").await;
        let kind = response.headers()[header::CONTENT_TYPE].to_str().unwrap().to_owned();
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        (kind, String::from_utf8(body.to_vec()).unwrap())
    };
    let (kind, text) = format("text/plain").await;
    assert!(kind.starts_with("text/plain; version=0.0.4") && !text.contains("# EOF"), "{kind}");
    for line in [
        "# HELP tenure_api_calls_total Number of API requests handled, by method, route and response status.",
        "# TYPE tenure_api_calls_total counter",
        "tenure_api_calls_total{method=\"other\",path=\"/v1/flows\",status=\"405\"} 1",
        "# TYPE tenure_cluster_nodes gauge",
    ] {
        assert!(text.lines().any(|given| given == line), "{line}: {text}");
    }
    for accept in ["*/*", "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3,*/*;q=0.1"] {
        assert!(format(accept).await.0.starts_with("application/openmetrics-text"), "{accept}");
    }
}

#[tokio::test]
async fn an_unknown_path_or_method_returns_a_json_error() {
    let (_, router) = fixture();
    assert_eq!(call(&router, "GET", "/v2/flows", "").await.1["code"], "path_not_found");
    assert_eq!(call(&router, "PATCH", "/v1/flows/a", "").await.1["code"], "method_not_allowed");
}

#[tokio::test]
async fn the_cluster_status_names_the_missing_voters() {
    let (backend, router) = fixture();
    backend.elect(Some("n1"));
    backend.behaviour().voters = ["n1", "n2"].map(str::to_owned).to_vec();
    let (_, cluster) = call(&router, "GET", "/v1/cluster", "").await;
    assert_eq!((cluster["health"].as_str(), &cluster["complaints"]), (Some("ok"), &Value::Array(vec![])));
    for (voters, expected_problem) in [
        (
            &["n1", "n2", "n3"][..],
            "voter n3 is gone; losing one more server loses quorum (running flows would continue)",
        ),
        (
            &["n1", "n2", "n3", "n4"],
            "voters n3, n4 are gone; losing one more server loses quorum (running flows would continue)",
        ),
    ] {
        backend.behaviour().voters = voters.iter().map(|&voter| voter.to_owned()).collect();
        let (_, cluster) = call(&router, "GET", "/v1/cluster", "").await;
        assert_eq!(
            (cluster["health"].as_str(), cluster["complaints"][0].as_str()),
            (Some("degraded"), Some(expected_problem))
        );
    }
    backend.add_node("n3");
    backend.add_node("n4");
    backend.behaviour().voters = ["n1", "n2", "n3", "n4", "n5"].map(str::to_owned).to_vec();
    let (_, cluster) = call(&router, "GET", "/v1/cluster", "").await;
    assert_eq!(cluster["complaints"][0], "voter n5 is gone; 1 more can fail without losing quorum");
}

#[tokio::test]
async fn a_server_cannot_be_removed_from_the_cluster_while_it_is_running() {
    let (backend, router) = fixture();
    backend.behaviour().voters = ["n1", "n2", "n3"].map(str::to_owned).to_vec();
    let (status, problem) = call(&router, "DELETE", "/v1/cluster/members/n2", "").await;
    assert_eq!(status, 409);
    assert!(problem["detail"].as_str().unwrap().contains("stop it first"), "{problem}");
    let (status, gone) = call(&router, "DELETE", "/v1/cluster/members/n3", "").await;
    assert_eq!((status, gone["name"].as_str()), (200, Some("n3")));
    assert_eq!(backend.behaviour().voters, ["n1", "n2"]);
    let (status, problem) = call(&router, "DELETE", "/v1/cluster/members/n3", "").await;
    assert_eq!((status, problem["code"].as_str()), (404, Some("member_not_found")));
}

/// Checks that every `$ref` resolves, and that the checked-in document matches the one generated from the code.
#[test]
fn the_openapi_document_has_no_broken_references_and_is_up_to_date() {
    let document = openapi::document();
    let mut wanted = BTreeSet::new();
    references(&document, &mut wanted);
    for target in &wanted {
        let pointer = target.trim_start_matches('#');
        assert!(document.pointer(pointer).is_some(), "the reference {target} does not resolve");
    }
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../docs/openapi.json");
    let text = serde_json::to_string_pretty(&document).unwrap() + "\n";
    if std::env::var_os("UPDATE").is_some() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, &text).unwrap();
    }
    let known = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(known == text, "docs/openapi.json is out of date; UPDATE=1 rewrites it");
}

fn references(value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(map) => {
            found.extend(map.get("$ref").and_then(Value::as_str).map(str::to_owned));
            map.values().for_each(|v| references(v, found));
        }
        Value::Array(items) => items.iter().for_each(|v| references(v, found)),
        _ => (),
    }
}

async fn server(front: Front) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(serve(listener, std::future::ready(front), settings()));
    address
}

fn worker(servers: Vec<String>) -> Front {
    let servers: relay::Servers = Arc::new(move || {
        let servers = servers.clone();
        Box::pin(async move { servers })
    });
    let registry = prometheus_client::registry::Registry::default();
    let neighbours = NeighbourClients::new("w1", None).unwrap();
    Front::Relay(Box::new(Relay::new(
        NodeName::new("w1").unwrap(),
        servers,
        registry,
        Arc::new(|| Ok(())),
        Arc::new(|_| Box::pin(async { None })),
        neighbours,
    )))
}

#[tokio::test]
async fn a_worker_relays_requests_to_the_first_reachable_server() {
    let backend = Arc::new(FakeBackend::new());
    let live = server(Front::Server(backend.clone())).await;
    let dead = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
    let worker = server(worker(vec![dead, live])).await;
    let client = http::plain().redirect(reqwest::redirect::Policy::none()).build().unwrap();
    let url = |path: &str| format!("http://{worker}{path}");

    let put = client.put(url("/v1/flows/a")).body(document("a")).send().await.unwrap();
    assert_eq!(put.status(), 201);
    let lines = futures_util::stream::iter(["b", "c"].map(|id| Ok::<_, std::io::Error>(format!("{}\n", document(id)))));
    let many = client
        .post(url("/v1/flows"))
        .header("content-type", "application/x-ndjson")
        .body(reqwest::Body::wrap_stream(lines));
    assert_eq!(many.send().await.unwrap().json::<Value>().await.unwrap()["applied"], 2);
    let page: Value = client.get(url("/v1/flows?limit=2")).send().await.unwrap().json().await.unwrap();
    assert_eq!(page["flows"].as_array().unwrap().len(), 2);
    backend.add_node("n2");
    backend.assign("a", "n2", Phase::Held);
    assert_eq!(client.get(url("/v1/locate/a")).send().await.unwrap().status(), 307);
    assert_eq!(client.get(url("/healthz")).send().await.unwrap().status(), 200);
}

#[tokio::test]
async fn a_worker_without_a_reachable_server_returns_503() {
    let dead = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
    let worker = server(worker(vec![dead])).await;
    let response = http::plain().build().unwrap().get(format!("http://{worker}/v1/flows")).send().await.unwrap();
    assert!(response.headers().contains_key("retry-after"));
    let problem: Value = response.json().await.unwrap();
    assert_eq!((&problem["code"], &problem["status"]), (&"cluster_unavailable".into(), &503.into()));
}
