//! Tests how `tenure flow history` and the lists of problems report records that were or may have been lost.

use serde_json::{Value, json};
use tenure_testbed::upstream::Upstream;

use crate::support::node::{Node, flow, increasing, records};

/// Starts an upstream that sends `first`, and closes the connection. It sends `second` on the next connection, whichever
/// position the flow requests.
fn interrupted(first: &'static [u64], second: &'static [u64]) -> Upstream {
    Upstream::start(move |mut client| {
        if client.position() == 0 {
            client.send(records(first.iter().copied()));
        } else {
            client.send(records(second.iter().copied())).wait();
        }
    })
}

fn document(id: &str, customer: &str, upstream: &Upstream) -> Value {
    let mut document = flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" }));
    (document["id"], document["labels"]) = (json!(id), json!({ "customer": customer }));
    document
}

fn json_of(node: &Node, line: &str) -> Value {
    serde_json::from_str(&node.cli(&format!("{line} --output json")).1).unwrap_or_default()
}

/// Waits until the feed of a flow has resumed after a disconnect, and returns that gap.
async fn resumed_gap(node: &Node, id: &str) -> Value {
    let mut found = None;
    node.until("the feed has resumed", async || {
        let history = json_of(node, &format!("flow history {id}"));
        let has_resumed = |gap: &&Value| gap["reason"] == "source_closed" && gap["position_after"].is_string();
        found = history["gaps"].as_array().into_iter().flatten().find(has_resumed).cloned();
        found.is_some()
    })
    .await;
    found.unwrap_or_default()
}

#[cfg(all(feature = "kafka", feature = "mqtt", feature = "nats"))]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_brokers_gap_is_replayed_only_if_its_protocol_shows_that_the_log_continues() {
    use crate::brokers::Topic;

    for (feed, expected) in [(Topic::kafka(), "replayed"), (Topic::nats(), "replayed"), (Topic::mqtt(), "unknown")] {
        let node = Node::running(&flow(feed.source(&json!({})), json!({}), json!({ "seq": "/seq" }))).await;
        node.until("the flow runs", async || node.view().await["state"] == "running").await;
        feed.publish([r#"{"seq":1}"#]);
        node.rows("seq", 1).await;
        assert_eq!(node.cli("flow suspend f").0, 0);
        feed.publish([r#"{"seq":2}"#]);
        assert_eq!(node.cli("flow resume f").0, 0);
        assert_eq!(node.rows("seq", 2).await, ["1", "2"]);
        let outcome = || node.select("records", "tenure_gaps WHERE reason = 'suspended'");
        node.until(&format!("the suspension is {expected}"), async || outcome() == [expected]).await;
    }
}

#[tokio::test]
async fn a_gap_is_unknown_if_the_upstream_may_have_ignored_the_position() {
    // The positions are times in milliseconds.
    let ignores = interrupted(&[1_000, 1_100, 1_200], &[3_900, 4_000, 4_100]);
    let overlaps = interrupted(&[1_000, 1_100, 1_200], &[1_200, 1_300, 1_400]);
    let node = Node::running(&document("f", "acme", &ignores)).await;
    node.apply(&document("g", "acme", &overlaps)).await;

    let gap = resumed_gap(&node, "f").await;
    assert_eq!(ignores.requests(), ["FROM 0\n", "FROM 1200\n"]);
    assert_eq!(json!([gap["position_after"], gap["records"], gap["missing"]]), json!(["3900", "unknown", null]));
    assert_eq!(resumed_gap(&node, "g").await["records"], "replayed");

    let mut all = Value::Null;
    node.until("both flows are reported as running", async || {
        all = json_of(&node, "flow history -l customer=acme");
        all["flows"].as_array().is_some_and(|flows| flows.iter().all(|flow| flow["is_down"] == false))
    })
    .await;
    let (_, table) = node.cli("flow history -l customer=acme");
    let row = table.lines().find(|line| line.starts_with("f ")).unwrap_or_default();
    assert!(row.contains(" 1 unknown gap") && table.contains("\n1 gap may have lost records\n"), "{table}");
    assert_eq!(json!([all["missing"], all["unknown_gaps"]]), json!([0, 1]));
}
