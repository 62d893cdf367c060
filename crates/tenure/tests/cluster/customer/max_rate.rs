//! Tests of `supervision.max_rate`.

use std::time::{Duration, Instant};

use serde_json::json;
use tenure_testbed::upstream::Upstream;

use crate::support::node::{Node, flow, increasing, records};

#[tokio::test]
async fn a_limit_delays_a_feed_and_drops_nothing_and_an_edit_lifts_it() {
    const RECORDS: u64 = 20_000;
    let upstream = Upstream::start(|mut client| {
        let position = client.position();
        client.send(records(position + 1..=RECORDS)).wait();
    });
    let mut document = flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" }));
    document["supervision"] = json!({ "max_rate": "50/s" });
    let node = Node::start().await;
    let start = Instant::now();
    node.apply(&document).await;
    node.until("the flow reports the limit", async || {
        node.view().await["problems"].to_string().contains("rate_limited")
    })
    .await;
    let stored = node.rows("seq", 200).await.len();
    let allowed = 50.0 * (start.elapsed() + Duration::from_secs(1)).as_secs_f64();
    assert!(stored as f64 <= allowed, "{stored} records are stored, and {allowed} were allowed");

    document["supervision"] = json!({});
    node.apply(&document).await;
    assert_eq!(node.rows("seq", RECORDS as usize).await, Vec::from_iter((1..=RECORDS).map(|seq| seq.to_string())));
}
