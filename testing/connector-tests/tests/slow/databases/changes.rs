//! Tests tables whose schema changes while flows write to them.

use std::time::Duration;

use serde_json::json;
use tenure_testbed::feed::RecordFeed;

use super::harness::{Node, server, spec, until};
use crate::support::eventually;

#[tokio::test(flavor = "multi_thread")]
async fn values_stay_correct_when_a_column_type_changes_while_the_flow_runs() {
    let (url, feed) = (server().database(), RecordFeed::resuming());
    server().sql(&url, "CREATE TABLE t (seq bigint, qty bigint)");
    let running = Node::new("types").run(&spec(&feed, "f", &url, "t", json!({"qty": "/qty"})));
    for change in ["numeric(12,2)", "text", "double precision USING qty::double precision", "bigint"] {
        for _ in 0..200 {
            feed.send(json!({"qty": 5}));
            tokio::time::sleep(Duration::from_micros(500)).await;
        }
        server().sql(&url, &format!("ALTER TABLE t ALTER qty TYPE {change}"));
    }
    feed.send(json!({"qty": 5}));
    until(&url, "SELECT max(seq) FROM t", &feed.sent().to_string()).await;
    running.stop().await;
    let all = "SELECT count(*), count(DISTINCT seq), count(*) FILTER (WHERE qty = 5) FROM t";
    assert_eq!(server().sql(&url, all), "801|801|801");
    assert_eq!(server().sql(&url, "SELECT count(*) FROM tenure_rejected"), "0");
    println!("figure: 801 rows through four changes of type, 801 correct, 0 rejected");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flow_resumes_without_loss_after_a_renamed_column_gets_its_old_name_back() {
    let (url, feed) = (server().database(), RecordFeed::resuming());
    server().sql(&url, "CREATE TABLE t (seq bigint, qty bigint)");
    let running = Node::new("rename").run(&spec(&feed, "f", &url, "t", json!({"qty": "/qty"})));
    feed.send(json!({"qty": 1}));
    until(&url, "SELECT count(*) FROM t", "1").await;
    server().sql(&url, "ALTER TABLE t RENAME qty TO quantity");
    feed.send(json!({"qty": 2}));
    let is_expected = |reason: &str| reason.contains("has no column \"qty\"");
    eventually("the reason names the missing column", || running.failures().iter().any(|reason| is_expected(reason)))
        .await;
    server().sql(&url, "ALTER TABLE t RENAME quantity TO qty");
    until(&url, "SELECT string_agg(qty::text, ',' ORDER BY seq) FROM t", "1,2").await;
    running.stop().await;
    assert_eq!(server().sql(&url, "SELECT count(*) FROM tenure_rejected"), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flow_stops_without_losing_records_if_a_table_partition_is_missing() {
    let (url, feed) = (server().database(), RecordFeed::resuming());
    server().sql(
        &url,
        "CREATE TABLE t (seq bigint) PARTITION BY RANGE (seq); CREATE TABLE t1 PARTITION OF t FOR VALUES FROM (1) TO (11)",
    );
    let running = Node::new("partition").run(&spec(&feed, "f", &url, "t", json!({})));
    for _ in 0..30 {
        feed.send(json!({}));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let is_expected = |reason: &str| reason.contains("no partition of relation");
    eventually("the reason names the missing partition", || {
        running.failures().iter().any(|reason| is_expected(reason))
    })
    .await;
    // This flow writes directly to one partition, so adding another partition would not stop the flow from failing. The
    // flow's error should suggest writing to the partitioned table instead.
    server().sql(
        &url,
        "CREATE TABLE u (LIKE t) PARTITION BY RANGE (seq); CREATE TABLE u1 PARTITION OF u FOR VALUES FROM (1) TO (11)",
    );
    let direct = Node::new("direct").run(&spec(&feed, "g", &url, "u1", json!({})));
    let is_expected = |reason: &str| reason.contains("set the sink's table to the partitioned table");
    eventually("the reason suggests the partitioned table", || {
        direct.failures().iter().any(|reason| is_expected(reason))
    })
    .await;
    direct.stop().await;
    server().sql(&url, "CREATE TABLE t2 PARTITION OF t DEFAULT");
    until(&url, "SELECT count(*), count(DISTINCT seq) FROM t", "30|30").await;
    running.stop().await;
    assert_eq!(server().sql(&url, "SELECT count(*) FROM tenure_rejected"), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_flow_waits_for_its_table_to_be_recreated_after_a_rename() {
    let (url, feed) = (server().database(), RecordFeed::resuming());
    server().sql(&url, "CREATE TABLE t (seq bigint PRIMARY KEY, qty numeric)");
    let running = Node::new("rotation").run(&spec(&feed, "f", &url, "t", json!({"qty": "/qty"})));
    feed.send(json!({"qty": 1}));
    until(&url, "SELECT count(*) FROM t", "1").await;
    server().sql(&url, "ALTER TABLE t RENAME TO t_old");
    feed.send(json!({"qty": 2}));
    // Give the flow time to notice that the table is missing.
    tokio::time::sleep(Duration::from_millis(300)).await;
    server().sql(&url, "CREATE TABLE t (LIKE t_old INCLUDING ALL)");
    until(&url, "SELECT seq, pg_typeof(qty) FROM t", "2|numeric").await;
    running.stop().await;
}
