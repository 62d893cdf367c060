//! Kills two of three servers for up to a minute. The workers' flows keep running and keep their fencing tokens, the
//! API reports clearly that it cannot write, and the cluster recovers when the servers return.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use serde_json::Value;
use tenure_fleet::{client::CallError, feeds::FeedPlan};
use tenure_testbed::size::size;
use tokio::time::sleep;

use crate::support::cluster::{self, Bed, NodeKind, figure, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_on_workers_keep_running_while_the_store_has_no_quorum() {
    let feeds = size(60, 500);
    let outage = Duration::from_secs(size(20, 60) as u64);
    let mut bed = Bed::with_roles(&["server", "server", "server", "worker", "worker"], &FeedPlan::new(feeds)).await;
    bed.run_feeds(0..feeds).await;
    let before = bed.even().await;
    let workers: BTreeSet<String> = [3, 4].into_iter().flat_map(|worker| bed.of(&before, worker)).collect();

    let (leader, _) = bed.pick(NodeKind::Leader).await;
    let survivor = (0..3).find(|node| *node != leader).expect("a server that follows");
    let dead: Vec<usize> = (0..3).filter(|node| *node != survivor).collect();
    let (lost_at, start) = (bed.server.now(), Instant::now());
    for node in &dead {
        bed.kill(*node);
    }
    while start.elapsed() < outage {
        let before = rows_of(&bed, &workers).await;
        sleep(Duration::from_secs(5)).await;
        until("every feed on a worker has made progress", cluster::TIMEOUT, || async {
            let now = rows_of(&bed, &workers).await;
            workers.iter().all(|flow| now.get(flow) > before.get(flow))
        })
        .await;
    }
    let paused: Vec<_> = bed.left_since(lost_at).intersection(&workers).cloned().collect();
    assert!(paused.is_empty(), "{} feeds of workers lost their reader, such as {:?}", paused.len(), paused.first());
    figure(format!("{} feeds on two workers kept running for {outage:?} without a quorum", workers.len()));
    for node in [survivor, 3] {
        writes_are_refused(&bed, node).await;
    }

    for node in &dead {
        bed.fleet.start(*node).expect("the process starts");
    }
    for node in dead {
        bed.fleet.ready(node, cluster::TIMEOUT).await.expect("the node serves");
    }
    bed.all_read(feeds).await;
    let after = bed.even().await;
    let changed: Vec<&String> = workers.iter().filter(|id| before[*id].token != after[*id].token).collect();
    if let Some(first) = changed.first() {
        let history = bed.history(first).await;
        panic!("the tokens of {} flows of workers have changed; {first} was at {history:?}", changed.len());
    }
    assert!(bed.left_since(lost_at).is_disjoint(&workers), "not even the return of the servers disturbed a worker");
    bed.api().put(&bed.document(0)).await.expect("writes succeed again");
    figure(format!("all feeds have a reader again; {}", bed.server.report().gaps_between(lost_at, bed.server.now())));
    let all = bed.all_feeds();
    bed.close(&all).await;
}

async fn rows_of(bed: &Bed, flows: &BTreeSet<String>) -> BTreeMap<String, i64> {
    let mut rows = bed.rows().await;
    rows.retain(|flow, _| flows.contains(flow));
    rows
}

/// Asserts that a write fails with status 503 and a problem document that has a code and a title.
async fn writes_are_refused(bed: &Bed, node: usize) {
    let mut document = bed.document(0);
    document["labels"] = serde_json::json!({ "changed": "yes" });
    let error = bed.fleet.api(node).put(&document).await.expect_err("no quorum, no write");
    let CallError::Refused { status, content_type, body } = &error else { panic!("{error}") };
    assert_eq!((*status, content_type.as_str()), (503, "application/problem+json"), "{body}");
    let problem: Value = serde_json::from_str(body).expect("a problem document");
    assert!(problem["code"].is_string() && problem["title"].is_string(), "{body}");
    figure(format!("a write through {}: 503 {body}", bed.fleet.name(node)));
}
