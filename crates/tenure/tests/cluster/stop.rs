//! Tests suspend and terminate requests sent to a node other than the holder. Once the request returns 200, the flow
//! writes no more rows to the sink, even if its holder was frozen and wakes up later.

use std::{
    collections::BTreeMap,
    path::Path,
    time::{Duration, Instant},
};

use reqwest::Method;
use serde_json::{Value, json};
use tenure_fleet::{
    client::{Api, FlowInfo},
    feeds::FeedPlan,
};
use tenure_store::Store;
use tenure_store_embedded::Remote;
use tokio::time::sleep;

use crate::support::cluster::{Bed, LONG_SESSIONS, TIMEOUT, figure, until};

/// The URL of an unreachable database.
const UNREACHABLE_URL: &str = "postgres://nobody@127.0.0.1:1/nothing";
/// How long the test checks the sink for new rows after a stop request has succeeded. This is far longer than any write
/// could remain in flight.
const SINK_WATCH_PERIOD: Duration = Duration::from_secs(8);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_writes_no_more_rows_once_suspend_or_terminate_returns() {
    // A request that waited for a session to expire would time out.
    let mut bed = Bed::with_arguments(&["all"; 3], LONG_SESSIONS, &FeedPlan::new(60)).await;
    bed.run_feeds(0..60).await;
    let mut stopped = BTreeMap::new();
    for (verb, state) in [("suspend", "suspended"), ("terminate", "terminated")] {
        let running = running(&mut bed).await;
        for flow in running.iter().take(10) {
            stop(&mut bed, flow, verb, state, &mut stopped).await;
        }
    }
    never_grow(&bed, &stopped).await;
    figure(format!("{} flows stopped through another node; none wrote a row after the response", stopped.len()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_holder_that_wakes_up_after_suspend_or_terminate_writes_nothing() {
    let mut bed = Bed::new(3, 0, &FeedPlan::new(60)).await;
    bed.run_feeds(0..60).await;
    let mut stopped = BTreeMap::new();
    for node in bed.fleet.all() {
        bed.even().await;
        let name = bed.fleet.name(node).to_owned();
        let held = running(&mut bed).await.into_iter().filter(|flow| flow.node.as_deref() == Some(&name));
        let held: Vec<FlowInfo> = held.take(4).collect();
        bed.fleet.freeze(node).expect("the process is stopped");
        for (count, flow) in held.iter().enumerate() {
            let (verb, state) = if count % 2 == 0 { ("suspend", "suspended") } else { ("terminate", "terminated") };
            let took = stop(&mut bed, flow, verb, state, &mut stopped).await;
            figure(format!("{verb} with a frozen holder returned after {took:.1?}"));
        }
        bed.fleet.thaw(node).expect("the process goes on");
        never_grow(&bed, &stopped).await;
    }
    figure(format!(
        "{} flows stopped while their holders were frozen; none wrote a row after the response",
        stopped.len()
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_holder_writes_nothing_after_its_flow_is_given_a_new_sink_and_suspended() {
    let mut bed = Bed::new(3, 0, &FeedPlan::new(30)).await;
    bed.run_feeds(0..30).await;
    let holder = 2;
    let name = bed.fleet.name(holder).to_owned();
    let held: Vec<FlowInfo> =
        running(&mut bed).await.into_iter().filter(|flow| flow.node.as_deref() == Some(&name)).collect();
    until("the flows have rows", TIMEOUT, || async {
        let rows = bed.rows().await;
        held.iter().all(|flow| rows.contains_key(&flow.id))
    })
    .await;
    bed.fleet.freeze(holder).expect("the process is stopped");

    let elsewhere = bed.fleet.dir().join("elsewhere.url");
    std::fs::write(&elsewhere, bed.postgres.database()).expect("the secret is written");
    let moved: Vec<Value> = held.iter().map(|flow| document_into(&bed, flow, &elsewhere)).collect();
    // The frozen node may have been the Raft leader. Until a new one is elected, the outcome of a request is unknown,
    // so retry.
    let api = bed.api();
    until("the sinks are changed", TIMEOUT, || async {
        api.apply(&moved).await.is_ok_and(|applied| applied.failed == 0)
    })
    .await;
    let mut stopped = BTreeMap::new();
    for flow in &held {
        stop(&mut bed, flow, "suspend", "suspended", &mut stopped).await;
    }
    bed.fleet.thaw(holder).expect("the process goes on");
    never_grow(&bed, &stopped).await;
    figure(format!(
        "{} flows changed their sink and stopped while their holder was frozen; none wrote another row",
        stopped.len()
    ));
}

/// Returns the flow's document with its sink changed to the database whose URL is in the file `secret`.
fn document_into(bed: &Bed, flow: &FlowInfo, secret: &Path) -> Value {
    let feed = bed.server.names().position(|name| name == flow.id).expect("its feed");
    let mut document = bed.document(feed);
    document["sink"]["postgres"]["url"] = json!({ "file": secret });
    document
}

/// The user corrects a flow's wrong sink address. Stopping the flow must then succeed without a connection to the wrong
/// address. The test checks this on the original holder, and again after a failover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_can_be_stopped_after_its_wrong_sink_address_is_corrected() {
    let mut bed = Bed::new(3, 0, &FeedPlan::new(2)).await;
    let nowhere = bed.fleet.dir().join("nowhere.url");
    std::fs::write(&nowhere, UNREACHABLE_URL).expect("the secret is written");
    let api = bed.api();
    for feed in 0..2 {
        let mut document = bed.document(feed);
        document["sink"]["postgres"]["url"] = json!({ "file": nowhere });
        api.put(&document).await.expect("the flow is applied");
        waits_for_its_sink(&api, bed.server.name(feed)).await;
        api.put(&bed.document(feed)).await.expect("the document is fixed");
    }
    bed.even().await;
    is_stopped(&mut bed, 0).await;
    wait_until_old_sink_needs_no_fence(&bed, bed.server.name(1)).await;
    let flow = bed.flows().await.remove(bed.server.name(1)).expect("the flow");
    let holder = flow.node.as_deref().and_then(|name| bed.fleet.number(name)).expect("a holder");
    bed.kill(holder);
    bed.even().await;
    is_stopped(&mut bed, 1).await;
}

/// Waits until the holder has recorded that no write to the flow's old sink is in flight. The holder does this in the
/// background, and the API does not show it, so this reads the store through a server's peer port.
async fn wait_until_old_sink_needs_no_fence(bed: &Bed, id: &str) {
    let store = Remote::connect(vec![bed.fleet.plan_of(0).peer.to_string()]);
    let (flow_key, assignment_key) = (format!("flow/{id}"), format!("assign/{id}"));
    until("the old sink no longer needs fencing", TIMEOUT, || async {
        let Some(flow) = read_record(&store, &flow_key).await else { return false };
        let Some(assignment) = read_record(&store, &assignment_key).await else { return false };
        let fenced_before = assignment["quiet"]["before"].as_u64();
        flow["earlier"].as_array().into_iter().flatten().all(|former| former["until"].as_u64() < fenced_before)
    })
    .await;
}

/// Returns a record of the store, or `None` if it is missing or the request fails.
async fn read_record(store: &Remote, key: &str) -> Option<Value> {
    let read = store.read(vec![key.into()]).await.ok()?;
    let entry = read.entries.iter().find(|entry| *entry.key == *key)?;
    Some(serde_json::from_slice(entry.value.strip_prefix(b"1 ").expect("format 1")).expect("JSON"))
}

async fn is_stopped(bed: &mut Bed, feed: usize) {
    let (api, start) = (bed.api(), Instant::now());
    let response = api.tell(bed.server.name(feed), "suspend").await.expect("a 200");
    assert_eq!(response["state"], "suspended", "{response}");
    figure(format!("a flow that had a wrong sink at first was suspended after {:.1?}", start.elapsed()));
}

/// An unreachable sink, such as one with a mistyped address, must not make a flow impossible to stop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_with_an_unreachable_sink_can_be_stopped_only_with_force() {
    let mut bed = Bed::new(1, 0, &FeedPlan::new(1)).await;
    let nowhere = bed.fleet.dir().join("nowhere.url");
    std::fs::write(&nowhere, UNREACHABLE_URL).expect("the secret is written");
    let mut document = bed.document(0);
    document["sink"]["postgres"]["url"] = json!({ "file": nowhere });
    let api = bed.api();
    api.put(&document).await.expect("the flow is applied");
    let id = bed.server.name(0).to_owned();
    waits_for_its_sink(&api, &id).await;

    let pending = api.tell(&id, "suspend").await.expect_err("the sink is unreachable");
    assert_eq!((pending.status(), pending.code().as_deref()), (Some(504), Some("stop_pending")), "{pending}");
    assert!(pending.to_string().contains("--force"), "{pending}");
    let status = waits_for_its_sink(&api, &id).await;
    assert!(status["reason"]["detail"].as_str().is_some_and(|why| why.contains("nowhere.url")), "{status}");
    let start = Instant::now();
    let force = Some(("application/json", json!({ "force": true }).to_string()));
    api.call(Method::POST, &format!("/v1/flows/{id}/suspend"), force).await.expect("a 200");
    figure(format!("by force it was suspended after {:.1?}", start.elapsed()));

    let status = api.flow(&id).await.expect("the flow");
    assert_eq!(status["reason"]["code"], "forced", "{status}");

    api.call(Method::DELETE, &format!("/v1/flows/{id}?force=true"), None).await.expect("the flow is deleted");
    assert_eq!(api.flow(&id).await.expect_err("it is gone").status(), Some(404));
}

/// Waits until the flow reports that its sink is unreachable, and returns that status.
async fn waits_for_its_sink(api: &Api, id: &str) -> Value {
    let start = Instant::now();
    loop {
        let status = api.flow(id).await.unwrap_or_default();
        if status["reason"]["code"] == "sink_unreachable" {
            return status;
        }
        assert!(start.elapsed() < TIMEOUT, "the flow does not report that its sink is unreachable: {status}");
        sleep(Duration::from_millis(50)).await;
    }
}

async fn running(bed: &mut Bed) -> Vec<FlowInfo> {
    bed.flows().await.into_values().filter(|flow| flow.desired == "run" && flow.state == "running").collect()
}

/// Stops a flow by sending the request to a node other than the holder. Records the flow's row count in `stopped`, and
/// returns how long the request took.
async fn stop(
    bed: &mut Bed,
    flow: &FlowInfo,
    verb: &str,
    state: &str,
    stopped: &mut BTreeMap<String, i64>,
) -> Duration {
    until("the flow has rows", TIMEOUT, || async { bed.rows().await.contains_key(&flow.id) }).await;
    let holder = flow.node.as_deref().and_then(|name| bed.fleet.number(name));
    let other_node = bed.fleet.awake().into_iter().find(|node| Some(*node) != holder).expect("another node");
    let start = Instant::now();
    // A server waits for a stop for only twice the session TTL. With a frozen holder, an election and the expiry of the
    // session can take longer on a busy machine. The response then asks the client to repeat the request.
    let response = loop {
        match bed.fleet.api(other_node).tell(&flow.id, verb).await {
            Err(error) if error.code().as_deref() == Some("stop_pending") && start.elapsed() < TIMEOUT => (),
            result => break result.expect("a 200"),
        }
    };
    let took = start.elapsed();
    stopped.insert(flow.id.clone(), bed.rows().await.get(&flow.id).copied().unwrap_or(0));
    assert_eq!(response["state"], state, "{response}");
    took
}

async fn never_grow(bed: &Bed, stopped: &BTreeMap<String, i64>) {
    let start = Instant::now();
    while start.elapsed() < SINK_WATCH_PERIOD {
        let mut rows = bed.rows().await;
        rows.retain(|flow, _| stopped.contains_key(flow));
        assert_eq!(&rows, stopped, "a stopped flow wrote more rows");
        sleep(Duration::from_millis(100)).await;
    }
}
