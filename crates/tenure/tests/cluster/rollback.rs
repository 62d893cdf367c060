//! Tests that no flow vanishes when a node cannot read the store's records: after a rollback, after damage, or after an
//! upgrade that skips a release.
//!
//! The tests edit records through a server's peer port. They can therefore store the mark of a document with a new
//! field, whether or not this release has added one.

use std::time::{Duration, Instant};

use reqwest::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_fleet::{client::CallError, feeds::FeedPlan};
use tenure_store::{Committed, Guard, Store, Txn};
use tenure_store_embedded::Remote;
use tenure_testbed::server::Postgres;
use tokio::time::sleep;

use crate::support::{
    cluster::{Bed, OBSERVATION_PERIOD, TIMEOUT, program, released, until},
    person::{becomes, run_from_a_file, says, shows, tenure},
};

const FEEDS: usize = 3;
const THIS_RELEASE: &str = env!("CARGO_PKG_VERSION");
/// The check of `tenure health --ready`, and of the files in `deploy/` for ECS and Compose.
const READY_ONCE: &str = "/readyz?once=true";

/// Sets one field of a stored record.
async fn edit_record(bed: &Bed, key: &str, field: &str, value: Value) {
    let store = Remote::connect(vec![bed.fleet.plan_of(0).peer.to_string()]);
    until(&format!("{key} is rewritten"), TIMEOUT, || async {
        let Ok(read) = store.read(vec![key.into()]).await else { return false };
        let entry = read.entries.iter().find(|entry| *entry.key == *key).expect("the record exists");
        let mut record: Value = serde_json::from_slice(entry.value.strip_prefix(b"1 ").expect("format 1")).unwrap();
        record[field] = value.clone();
        let txn = Txn::new().guard(Guard::Unchanged(key.into(), entry.modified));
        matches!(store.commit(txn.put(key, format!("1 {record}").into_bytes())).await, Committed::Done(_))
    })
    .await;
}

/// Marks the first flow as one that needs this release, and returns the text with which 0.5.0 is then refused.
async fn need_this_release(bed: &mut Bed) -> String {
    let flow = bed.server.name(0).to_owned();
    let before = bed.flows().await[&flow].generation;
    edit_record(bed, &format!("flow/{flow}"), "needs_release", json!(THIS_RELEASE)).await;
    for node in bed.fleet.awake() {
        let api = bed.fleet.api(node);
        let is_known = async || api.flows().await.is_ok_and(|flows| flows[&flow].generation > before);
        until("every server has seen the mark", TIMEOUT, is_known).await;
    }
    format!("(release 0.5.0) is refused: flow {flow} needs release {THIS_RELEASE}; run release {THIS_RELEASE} on that")
}

/// Makes a server write the first flow's record again. The flow uses no new field, so it loses its mark.
fn stop_needing_this_release(bed: &mut Bed) {
    let flow = bed.server.name(0).to_owned();
    says(bed, &format!("flow restart {flow}"), 0, "");
}

/// Returns the result of a readiness check, or `None` if the node does not respond.
async fn readiness(bed: &Bed, node: usize, path: &str) -> Option<Result<(), String>> {
    match bed.fleet.api(node).call(Method::GET, path, None).await {
        Ok(_) => Some(Ok(())),
        Err(CallError::Refused { body, .. }) => Some(Err(body)),
        Err(_) => None,
    }
}

async fn until_unready(bed: &Bed, node: usize, path: &str, expected: &str) {
    let fails = async || matches!(readiness(bed, node, path).await, Some(Err(why)) if why.contains(expected));
    until(&format!("{path} fails with {expected:?}"), TIMEOUT, fails).await;
}

async fn until_status_says(bed: &mut Bed, expected: &str) {
    let start = Instant::now();
    loop {
        let (_, status) = tenure(bed, "cluster status");
        if status.contains(expected) {
            return;
        }
        assert!(start.elapsed() < TIMEOUT, "the status never contained {expected:?}: {status}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Checks a starting node much more often than a platform does. A single success would let a deployment continue.
async fn assert_never_ready(bed: &Bed, node: usize) {
    until("the node responds", TIMEOUT, async || readiness(bed, node, READY_ONCE).await.is_some()).await;
    let start = Instant::now();
    while start.elapsed() < OBSERVATION_PERIOD {
        assert_ne!(readiness(bed, node, READY_ONCE).await, Some(Ok(())));
        sleep(Duration::from_millis(10)).await;
    }
}

/// Starts `node` with release 0.5.0, and asserts that the cluster refuses it for as long as a flow needs this release.
async fn assert_refused_and_then_accepted(bed: &mut Bed, node: usize) {
    let refusal = format!("the node at 127.0.0.1 {}", need_this_release(bed).await);
    bed.fleet.plan_mut(node).program = released("0.5.0");
    bed.fleet.start(node).expect("the process starts");
    assert_never_ready(bed, node).await;
    until_status_says(bed, &refusal).await;
    says(bed, "cluster wait --timeout 0s", 1, &refusal);
    let flows = bed.flows().await;
    assert_eq!((flows.len(), bed.of(&flows, node).len()), (FEEDS, 0));
    assert_ne!(readiness(bed, node, READY_ONCE).await, Some(Ok(())));

    stop_needing_this_release(bed);
    bed.fleet.ready(node, TIMEOUT).await.expect("the node is accepted");
    bed.end(node, Signal::TERM).await;
}

/// Rolls back a worker, a server that is restarted in place, and a server with an empty disk.
async fn assert_rollbacks_stall(mut bed: Bed) {
    bed.run_feeds(0..FEEDS).await;
    let worker = bed.plan("worker");
    assert_refused_and_then_accepted(&mut bed, worker).await;

    bed.end(2, Signal::TERM).await;
    assert_refused_and_then_accepted(&mut bed, 2).await;
    bed.fleet.plan_mut(2).program = program();
    bed.start(2).await;

    let replacement = bed.plan("all");
    assert_refused_and_then_accepted(&mut bed, replacement).await;
    bed.even().await;
    bed.close(&bed.all_feeds()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_embedded_store_refuses_release_0_5_0_while_a_flow_needs_this_release() {
    assert_rollbacks_stall(Bed::new(3, 0, &FeedPlan::new(FEEDS)).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_store_refuses_release_0_5_0_while_a_flow_needs_this_release() {
    let store = Postgres::start();
    let mut bed = Bed::in_database(store.database(), &[], &FeedPlan::new(FEEDS));
    for _ in 0..3 {
        bed.add("all").await;
    }
    assert_rollbacks_stall(bed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_of_release_0_5_0_is_deposed_once_a_flow_needs_this_release() {
    let mut bed = Bed::without_nodes(&[], &FeedPlan::new(FEEDS));
    let old = bed.plan("all");
    bed.fleet.plan_mut(old).program = released("0.5.0");
    bed.start(old).await;
    becomes(&mut bed, "/v1/cluster", json!({ "coordinator": "n1" })).await;
    let new = bed.add("all").await;
    bed.run_feeds(0..FEEDS).await;

    let refusal = format!("node n1 {}", need_this_release(&mut bed).await);
    becomes(&mut bed, "/v1/cluster", json!({ "coordinator": "n2" })).await;
    let status = bed.fleet.api(new).call(Method::GET, "/v1/cluster", None).await.expect("the status");
    assert!(status.contains(&refusal) && status.contains(r#""stable":false"#), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_servers_refuse_a_node_of_release_0_4_0_because_it_states_no_release() {
    let mut bed = Bed::new(1, 0, &FeedPlan::new(1)).await;
    let old = bed.plan("worker");
    bed.fleet.plan_mut(old).program = released("0.4.0");
    bed.fleet.start(old).expect("the process starts");
    let refusal = format!("states no release, so it cannot share a cluster with release {THIS_RELEASE}");
    until("the server logs the refusal", TIMEOUT, async || bed.fleet.plan_of(0).last_words(100).contains(&refusal))
        .await;
    assert_never_ready(&bed, old).await;
    assert_eq!(bed.fleet.nodes().await.expect("the nodes").len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_stays_out_until_the_nodes_of_release_0_4_0_have_stopped() {
    let store = Postgres::start();
    let mut bed = Bed::in_database(store.database(), &[], &FeedPlan::new(FEEDS));
    let old = bed.plan("all");
    bed.fleet.plan_mut(old).program = released("0.4.0");
    bed.start(old).await;
    bed.run_feeds(0..FEEDS).await;

    let new = bed.plan("all");
    bed.fleet.start(new).expect("the process starts");
    until_unready(&bed, new, READY_ONCE, "node n1 runs release 0.4.0").await;
    until_unready(&bed, new, READY_ONCE, "one release at a time up to 0.5.0 first, or stop all older nodes").await;
    assert_eq!(bed.fleet.nodes().await.expect("the nodes").len(), 1);
    let mut changed = bed.document(0);
    changed["labels"] = json!({ "from": "new" });
    assert_eq!(bed.fleet.api(new).put(&changed).await.unwrap_err().status(), Some(503));
    let export = bed.fleet.api(old).call(Method::POST, "/v1/cluster/export", None).await.expect("an export");
    let import = json!({ "export": serde_json::from_str::<Value>(&export).unwrap() });
    let imported = bed
        .fleet
        .api(new)
        .call(Method::POST, "/v1/cluster/import", Some(("application/json", import.to_string())))
        .await;
    assert_eq!(imported.unwrap_err().status(), Some(503));

    // The killed node leaves its record and its lease in the store.
    bed.kill(old);
    bed.fleet.ready(new, TIMEOUT).await.expect("the new node joins");
    bed.even().await;
    bed.close(&bed.all_feeds()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_with_a_damaged_record_stays_listed_and_running_until_it_is_applied_again() {
    let mut bed = Bed::new(1, 0, &FeedPlan::new(FEEDS)).await;
    bed.run_feeds(0..FEEDS).await;
    let flow = bed.server.name(1).to_owned();
    edit_record(&bed, &format!("flow/{flow}"), "desired", json!("sleep")).await;

    let cause = format!("cannot read the record flow/{flow} in the store: unknown variant `sleep`");
    until_unready(&bed, 0, "/readyz", &cause).await;
    says(&mut bed, "cluster wait --timeout 0s --allow-down 1", 1, &cause);
    says(&mut bed, &format!("flow why {flow}"), 4, &format!("tenure cluster discard flow/{flow}"));
    says(&mut bed, "cluster export", 4, &format!("cannot read the record flow/{flow}"));
    says(&mut bed, "flow ls --reason unreadable_record", 0, &flow);
    let first = becomes(&mut bed, "/v1/flows?limit=2", json!({ "next": flow })).await;
    assert_eq!(first["flows"][1]["reason"]["code"], "unreadable_record");
    let rest = becomes(&mut bed, &format!("/v1/flows?limit=2&cursor={flow}"), json!({ "next": null })).await;
    assert_eq!(rest["flows"].as_array().map(Vec::len), Some(1));
    let stored = bed.rows().await.get(&flow).copied();
    until("the flow stores more rows", TIMEOUT, async || bed.rows().await.get(&flow).copied() > stored).await;

    // A platform with a single health check must not replace a node for a record that no node can read.
    let other = bed.plan("all");
    bed.fleet.start(other).expect("the process starts");
    until("the new node passes", TIMEOUT, async || readiness(&bed, other, READY_ONCE).await == Some(Ok(()))).await;
    until_unready(&bed, other, "/readyz", &cause).await;

    bed.api().put(&bed.document(1)).await.expect("the record is replaced");
    for node in [0, other] {
        bed.fleet.ready(node, TIMEOUT).await.expect("the node is ready again");
    }
    assert_eq!(bed.even().await.len(), FEEDS);
    bed.close(&bed.all_feeds()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_of_a_newer_release_stops_a_deployment_until_it_is_discarded() {
    let mut bed = Bed::new(1, 0, &FeedPlan::new(FEEDS)).await;
    bed.run_feeds(0..FEEDS).await;
    let flow = bed.server.name(0).to_owned();
    says(&mut bed, &format!("cluster discard flow/{flow}"), 3, "there is no unreadable record");
    edit_record(&bed, &format!("flow/{flow}"), "needs_release", json!("99.0.0")).await;

    let other = bed.plan("all");
    bed.fleet.start(other).expect("the process starts");
    let cause = format!("it needs release 99.0.0, but this node runs {THIS_RELEASE}; upgrade the node");
    until_unready(&bed, other, READY_ONCE, &cause).await;
    until_unready(&bed, 0, "/readyz", &cause).await;
    assert_eq!(bed.api().put(&bed.document(0)).await.unwrap_err().status(), Some(409));

    let since = bed.server.now();
    says(&mut bed, &format!("cluster discard flow/{flow}"), 0, "was discarded");
    bed.wait_for_disconnects(&[flow].into(), since).await;
    bed.fleet.ready(other, TIMEOUT).await.expect("the node is ready");
    assert_eq!(bed.even().await.len(), FEEDS - 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_catalog_creates_its_damaged_flow_again_only_after_the_record_is_discarded() {
    let mut bed = Bed::new(1, 0, &FeedPlan::new(FEEDS)).await;
    run_from_a_file(&mut bed, FEEDS).await;
    edit_record(&bed, "flow/c.2", "desired", json!("sleep")).await;
    let api = bed.api();
    let is_reported = async || {
        let catalog = api.call(Method::GET, "/v1/catalogs/customers", None).await;
        catalog.is_ok_and(|catalog| catalog.contains("cannot read the record flow/c.2"))
    };
    until("the catalog reports the flow", TIMEOUT, is_reported).await;
    assert_eq!(bed.flows().await.len(), FEEDS);

    says(&mut bed, "cluster discard flow/c.2", 0, "was discarded");
    shows(&mut bed, json!({ "running": FEEDS })).await;
    bed.close(&bed.all_feeds()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_with_a_damaged_order_is_unready_until_the_flow_is_restarted() {
    let mut bed = Bed::with_roles(&["server", "worker"], &FeedPlan::new(1)).await;
    bed.run_feeds(0..1).await;
    let flow = bed.server.name(0).to_owned();
    edit_record(&bed, &format!("inbox/n2/{flow}"), "flow", json!(7)).await;

    let cause = format!("cannot read the record inbox/n2/{flow} in the store");
    until_unready(&bed, 1, "/readyz", &cause).await;
    until_status_says(&mut bed, &format!("node n2 {cause}")).await;
    says(&mut bed, &format!("flow restart {flow}"), 0, "");
    bed.fleet.ready(1, TIMEOUT).await.expect("the worker is ready again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_that_has_moved_runs_again_after_its_damaged_assignment_is_discarded() {
    let mut bed = Bed::new(1, 0, &FeedPlan::new(1)).await;
    bed.run_feeds(0..1).await;
    bed.add("worker").await;
    let flow = bed.server.name(0).to_owned();
    says(&mut bed, "node drain n1 --wait", 0, "");
    bed.all_read(1).await;
    let stored = bed.rows().await.get(&flow).copied();
    until("the second holder stores rows", TIMEOUT, async || bed.rows().await.get(&flow).copied() > stored).await;

    edit_record(&bed, &format!("assign/{flow}"), "token", json!("none")).await;
    until_unready(&bed, 0, "/readyz", &format!("cannot read the record assign/{flow}")).await;
    let since = bed.server.now();
    says(&mut bed, &format!("cluster discard assign/{flow}"), 0, "was discarded");
    bed.wait_for_disconnects(&[flow.clone()].into(), since).await;
    bed.all_read(1).await;
    let stored = bed.rows().await.get(&flow).copied();
    until("the flow stores rows again", TIMEOUT, async || bed.rows().await.get(&flow).copied() > stored).await;
    bed.close(&bed.all_feeds()).await;
}
