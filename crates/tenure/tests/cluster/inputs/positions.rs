//! Tests of unusual positions: out-of-order positions, and positions that advance although no row is stored.

use std::{thread::sleep, time::Duration};

use serde_json::json;
use tenure_testbed::upstream::Upstream;

use super::node::{Node, flow, increasing, records};

#[tokio::test]
async fn out_of_order_records_are_all_stored() {
    let swapped = (1..=100).map(|seq| match seq % 10 {
        5 => seq + 1,
        6 => seq - 1,
        _ => seq,
    });
    let upstream = Upstream::sending(records(swapped.clone()));
    let node = Node::running(&flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" }))).await;
    assert_eq!(node.rows("seq", 100).await, swapped.map(|seq| seq.to_string()).collect::<Vec<_>>());
    node.reports("arrived late").await;
}

#[tokio::test]
async fn filtered_records_advance_the_stored_position() {
    let upstream = Upstream::start(|mut client| {
        for seq in client.position() + 1..=300 {
            client.send(format!("{{\"seq\":{seq},\"wanted\":{}}}\n", seq == 1 || seq == 300));
            sleep(Duration::from_millis(30));
        }
        client.wait();
    });
    let codec = json!({ "position": "/seq", "where": { "/wanted": true } });
    let mut document = flow(upstream.tcp(), codec, json!({ "seq": "/seq" }));
    document["supervision"] = json!({ "freshness": "1s", "reconnect": "5s" });
    let node = Node::running(&document).await;
    let is_between = |position: &String| position.parse().is_ok_and(|seq: u64| (2..300).contains(&seq));
    node.until("a filtered record's position is stored", async || {
        node.select("position", "tenure_flow_fence").iter().any(is_between)
    })
    .await;
    assert_eq!(node.rows("seq", 2).await, ["1", "300"]);
    assert_eq!(upstream.requests()[..], ["FROM 0\n"]);
}

#[tokio::test]
async fn a_connection_that_delivered_records_resets_the_backoff() {
    let upstream = Upstream::start(|mut client| {
        let from = client.position();
        client.send(records(from + 1..=from + 20));
        sleep(Duration::from_millis(1200));
    });
    let node = Node::running(&flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" }))).await;
    // Receiving 400 rows takes twenty connections, so this also checks that the reconnect backoff is reset. Without the
    // reset, the backoff would grow to 30 seconds and the test would take several minutes.
    assert_eq!(node.rows("seq", 400).await[399], "400");
}
