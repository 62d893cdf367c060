//! Tests a new cluster that writes to sinks which hold higher fencing tokens from an old cluster. The first part of a
//! token is the time at which its cluster was bootstrapped. The old tokens can therefore be higher if the new cluster's
//! clock is behind, or if the old cluster's clock was ahead.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use rusqlite::Connection;
use rustix::process::Signal;
use tenure_fleet::{
    documents::{self, TABLE, Way},
    feeds::{FeedPlan, FeedServer},
    fleet::Fleet,
};
use tokio::time::sleep;

/// Timeout for every wait in this file. A passing test never comes close to it.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting until {what}");
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn the_restart_command_unblocks_a_flow_whose_fence_was_written_by_a_previous_cluster() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("feeds.db");
    let server = FeedServer::start(&FeedPlan::new(1)).expect("a feed server");
    let flow = documents::flow(&server, 0, Way::Tcp, &documents::sqlite(&file));
    let mut fleet = Fleet::new(Path::new(env!("CARGO_BIN_EXE_tenure")), dir.path());
    // With the in-memory store, each start of the process creates a new cluster.
    let node = fleet.plan(&["--store", "memory"], &[]).expect("a plan");
    let api = fleet.api(node).clone();
    let name = server.name(0);
    let status = async || api.flow(name).await.unwrap_or_default();
    let number = |sql: &str| -> i64 {
        let result = Connection::open(&file).and_then(|db| db.query_row(sql, [], |row| row.get(0)));
        result.unwrap_or_default()
    };
    let rows = || number(&format!("SELECT count(*) FROM {TABLE}"));

    fleet.start(node).expect("the process starts");
    fleet.ready(node, TIMEOUT).await.expect("the node serves");
    api.put(&flow).await.expect("the flow is applied");
    until("rows land", async || rows() > 0).await;
    fleet.signal(node, Signal::TERM).expect("the signal is sent");
    fleet.process(node).expect("a process").end_within(TIMEOUT).await.expect("it ends");

    let ahead = "UPDATE tenure_flow_fence SET lineage = lineage + 600";
    assert_eq!(Connection::open(&file).expect("the sink").execute(ahead, []), Ok(1));
    let before = number("SELECT lineage FROM tenure_flow_fence");
    let stored = rows();
    fleet.start(node).expect("the process starts");
    fleet.ready(node, TIMEOUT).await.expect("the node serves");
    api.put(&flow).await.expect("the flow is applied");
    until("it is parked", async || status().await["reason"]["code"] == "COORD_STORE_REGRESSED").await;
    assert_eq!(rows(), stored);

    api.tell(name, "restart").await.expect("restarted");
    until("it runs", async || status().await["state"] == "running" && rows() > stored).await;
    assert!(number("SELECT lineage FROM tenure_flow_fence") > before, "the previous writer is fenced off");
    let holes = format!("SELECT max(seq) - min(seq) + 1 - count(*) FROM {TABLE}");
    assert_eq!(number(&holes), 0, "the flow resumed from its position");
}
