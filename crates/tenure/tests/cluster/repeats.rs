//! Tests that a new record is stored or rejected, although its position or its key makes it look like a repeat.

use std::ops::RangeInclusive;

use serde_json::json;
use tenure_testbed::{server::Postgres, upstream::Upstream};

use crate::support::node::{Node, flow, increasing, ingest, records};

/// Runs a live feed that sends the IDs up to 300 on its first connection, and those up to 700 on its second one. Waits
/// until each ID is stored or rejected, and returns the number of rejected records.
async fn rejected_of(position: fn(u64) -> u64) -> usize {
    let lines = move |ids: RangeInclusive<u64>| {
        String::from_iter(ids.map(|id| format!("{}\n", json!({ "id": id, "seq": position(id) }))))
    };
    let upstream = Upstream::start(move |mut client| match client.number {
        0 => _ = client.send(lines(1..=300)),
        _ => client.send(lines(301..=700)).wait(),
    });
    let source = json!({ "tcp": { "address": upstream.address.to_string() } });
    let node = Node::running(&flow(source, increasing(), json!({ "id": "/id" }))).await;
    let kept = || node.select("id", "t").len() + node.rejected().len();
    node.until("each record is stored or rejected", async || kept() == 700).await;
    node.rejected().len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_records_of_a_restarted_counter_are_rejected_until_it_passes_the_stored_position() {
    assert_eq!(rejected_of(|id| if id > 300 { id - 300 } else { id }).await, 300);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_records_after_a_position_that_is_far_ahead_are_not_dropped() {
    assert!(rejected_of(|id| if id == 20 { 1_000_000 } else { id }).await >= 400);
}

/// Runs a feed that sends 1 to 300, then `first` to 400 of `second_day` whatever position it is given, and then continues
/// normally on a third connection.
async fn after_resent_numbers(second_day: u64, first: u64) -> (Node, Upstream) {
    let lines = |day: u64, numbers: RangeInclusive<u64>| {
        String::from_iter(numbers.map(|seq| format!("{}\n", json!({ "day": day, "seq": seq }))))
    };
    let upstream = Upstream::start(move |mut client| match (client.position(), client.number) {
        (_, 0) => _ = client.send(lines(1, 1..=300)),
        (_, 1) => _ = client.send(lines(second_day, first..=400)),
        (position, _) => client.send(lines(second_day, position + 1..=position + 100)).wait(),
    });
    let node = Node::running(&flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" }))).await;
    node.until("the last record is reported", async || node.view().await["position"] == "500").await;
    (node, upstream)
}

async fn warns_of_numbering(node: &Node) -> bool {
    node.view().await["data_problems"].to_string().contains("numbering_restarted")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feed_that_resumes_and_restarts_its_counter_has_a_warning_until_the_flow_is_restarted() {
    let (node, _upstream) = after_resent_numbers(2, 1).await;
    assert!(warns_of_numbering(&node).await);

    assert_eq!(node.cli("flow restart f").0, 0);
    node.until("the flow continues", async || node.view().await["position"] == "600").await;
    assert!(!warns_of_numbering(&node).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feed_that_pauses_below_its_position_has_a_warning_until_the_last_stored_record_arrives() {
    let (resume, resumed) = std::sync::mpsc::channel();
    let resumed = std::sync::Mutex::new(resumed);
    let upstream = Upstream::start(move |mut client| match (client.position(), client.number) {
        (_, 0) => _ = client.send(records(1..=300)),
        _ => {
            client.send(records(1..=50));
            resumed.lock().unwrap().recv().into_iter().for_each(|()| client.send(records(51..=301)).wait());
        }
    });
    let node = Node::running(&flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" }))).await;
    node.until("the flow warns", async || warns_of_numbering(&node).await).await;

    resume.send(()).unwrap();
    node.until("the warning ends", async || !warns_of_numbering(&node).await).await;
    assert_eq!(node.rows("seq", 301).await.len(), 301);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_or_a_changed_copy_of_the_last_record_is_no_restart_of_the_counter() {
    for (second_day, first) in [(1, 1), (2, 300)] {
        let (node, _upstream) = after_resent_numbers(second_day, first).await;
        assert!(!warns_of_numbering(&node).await, "{second_day}, {first}");
    }
}

/// After a move by logical replication, the sequences of the user's table and of `tenure_rejected` are behind.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_that_conflicts_with_an_identity_column_is_rejected_instead_of_skipped() {
    let postgres = Postgres::start();
    let url = postgres.database();
    let sql = |statement: &str| postgres.sql(&url, statement);
    sql("CREATE TABLE t (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, seq bigint NOT NULL UNIQUE)");
    let mut document = flow(ingest(), json!({}), json!({}));
    document["sink"] = json!({ "postgres": {
        "url": { "value": url }, "table": "t", "columns": { "seq": "/seq" }, "key": ["seq"], "on_conflict": "skip",
    } });
    let node = Node::running(&document).await;
    assert_eq!(node.post(records(1..=50) + "not JSON\n").await.0, 204);

    sql("ALTER TABLE t ALTER id RESTART");
    assert_eq!(node.post(records([51])).await.0, 204);
    let counts = "SELECT count(*), (SELECT count(*) FROM tenure_rejected) FROM t";
    assert_eq!(sql(counts), "50|2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_record_does_not_stop_a_flow_whose_table_of_rejections_has_an_old_sequence() {
    let postgres = Postgres::start();
    let url = postgres.database();
    let mut document = flow(ingest(), json!({}), json!({}));
    document["sink"] = json!({ "postgres": { "url": { "value": url }, "table": "t", "columns": { "seq": "/seq" } } });
    let node = Node::running(&document).await;
    let bad = String::from_iter((0..50).map(|line| format!("not JSON {line}\n")));
    assert_eq!(node.post(records([1]) + &bad).await.0, 204);

    postgres.sql(&url, "ALTER TABLE tenure_rejected ALTER id RESTART");
    assert_eq!(node.post(records([2]) + "not JSON\n").await.0, 204);
    assert_eq!(postgres.sql(&url, "SELECT count(*), (SELECT count(*) FROM tenure_rejected) FROM t"), "2|51");
}
