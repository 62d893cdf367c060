//! Deletes a flow's fence or its table, as a migration without Tenure's tables does.

use rusqlite::Connection;
use serde_json::json;
use tenure_testbed::feed::RecordFeed;

use crate::support::node::{Node, flow, increasing};

/// Starts a flow that resumes, and waits until it has stored three records.
async fn start() -> (Node, RecordFeed) {
    let feed = RecordFeed::resuming();
    let node = Node::running(&flow(feed.upstream.tcp(), increasing(), json!({ "seq": "/seq" }))).await;
    (0..3).for_each(|_| feed.send(json!({})));
    node.rows("seq", 3).await;
    node.until("the ledger has the first start", async || !node.select("reason", "tenure_gaps").is_empty()).await;
    (node, feed)
}

fn run(node: &Node, sql: &str) {
    let sink = Connection::open(node.path("feeds.db")).unwrap();
    sink.busy_timeout(std::time::Duration::from_secs(30)).unwrap();
    sink.execute_batch(sql).unwrap();
}

/// Sends another record, and expects the table to have each record once.
async fn expect_each_once(node: &Node, feed: &RecordFeed) {
    feed.send(json!({}));
    let all = Vec::from_iter((1..=feed.sent()).map(|seq| seq.to_string()));
    node.until("the new record is stored", async || node.select("seq", "t").last() == all.last()).await;
    assert_eq!(node.select("seq", "t"), all);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_or_suspended_flow_continues_at_its_position_if_its_fence_is_gone() {
    let (node, feed) = start().await;
    run(&node, "DROP TABLE tenure_flow_fence; DROP TABLE tenure_rejected");
    expect_each_once(&node, &feed).await;
    node.reports("tenure_flow_fence was missing").await;

    assert_eq!(node.cli("flow suspend f").0, 0);
    run(&node, "DELETE FROM tenure_flow_fence");
    assert_eq!(node.cli("flow resume f").0, 0);
    expect_each_once(&node, &feed).await;
    node.until("the history shows both", async || node.cli("flow history f").1.matches("(fence_lost)").count() == 2)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_that_loses_its_node_and_its_fence_waits_for_a_seek() {
    let (mut node, feed) = start().await;
    node.signal(rustix::process::Signal::KILL);
    run(&node, "DROP TABLE tenure_flow_fence");
    node.restart_as(node.plan.program.clone()).await;

    node.reports("tenure flow seek f POSITION").await;
    node.until("the ledger has the gap", async || node.select("reason", "tenure_gaps").contains(&"fence_lost".into()))
        .await;
    node.signal(rustix::process::Signal::KILL);
    node.restart_as(node.plan.program.clone()).await;

    node.reports("tenure flow seek f POSITION").await;
    assert_eq!(node.cli("flow seek f 3").0, 0);
    expect_each_once(&node, &feed).await;
}

/// A flow finds such a file when it moves to another machine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_that_finds_an_empty_sqlite_file_starts_again_with_a_notice() {
    let (node, feed) = start().await;
    assert_eq!(node.cli("flow suspend f").0, 0);
    run(&node, "DELETE FROM t; DELETE FROM tenure_flow_fence; DELETE FROM tenure_gaps");
    assert_eq!(node.cli("flow resume f").0, 0);

    node.reports("the SQLite file has none of the flow's earlier commits").await;
    expect_each_once(&node, &feed).await;
}

/// The sink then looks as if the first holder had died before its claim, and another flow had written the rows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_that_may_never_have_run_starts_with_a_notice_instead_of_waiting() {
    let (mut node, _feed) = start().await;
    node.signal(rustix::process::Signal::KILL);
    run(&node, "DELETE FROM tenure_flow_fence; DELETE FROM tenure_gaps");
    node.restart_as(node.plan.program.clone()).await;

    node.reports("has started from the beginning").await;
    assert_eq!(node.rows("seq", 6).await.len(), 6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_new_table_of_another_flow_is_no_loss() {
    let (node, feed) = start().await;
    let mut other = flow(feed.upstream.tcp(), increasing(), json!({ "seq": "/seq" }));
    (other["id"], other["sink"]["sqlite"]["table"]) = (json!("other"), json!("u"));
    node.apply(&other).await;
    // The ledger writes the events of a database in order.
    node.until("both flows have started", async || node.select("flow", "tenure_gaps").contains(&"other".into())).await;
    assert_eq!(node.select("reason", "tenure_gaps"), ["first_start", "first_start"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_flow_starts_again_without_its_fence_and_warns_without_its_table() {
    let (node, feed) = start().await;
    let document = flow(feed.upstream.tcp(), increasing(), json!({ "seq": "/seq" }));
    assert_eq!(node.cli("flow rm f").0, 0);
    run(&node, "DELETE FROM tenure_flow_fence");
    node.apply(&document).await;
    assert_eq!(node.rows("seq", 6).await, ["1", "2", "3", "1", "2", "3"]);

    assert_eq!(node.cli("flow rm f").0, 0);
    run(&node, "DROP TABLE t");
    node.apply(&document).await;
    node.until("the flow warns", async || node.view().await["reason"]["code"] == "records_missing").await;
    assert!(node.cli("flow history f").1.contains("Table was created again (table_created)"));
}
