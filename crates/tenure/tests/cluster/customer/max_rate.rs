//! Tests of `supervision.max_rate`.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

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

#[tokio::test]
async fn a_limited_feed_is_blamed_neither_for_a_slow_sink_nor_for_silence() {
    // Each message takes four seconds of the limit, and a backlog is reported after ten.
    const MESSAGES: u64 = 5;
    let message =
        |at: u64| json!(Vec::from_iter((1..=40).map(|seq| json!({ "seq": at * 40 + seq })))).to_string() + "\n";
    let run = async |is_live: bool| {
        let upstream =
            Upstream::start(move |mut client| client.send(String::from_iter((0..MESSAGES).map(message))).wait());
        let mut document = flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" }));
        if is_live {
            document["source"]["tcp"]["hello"] = json!("HELLO\n");
        }
        document["codec"]["ndjson"]["each"] = json!("");
        document["supervision"] = json!({ "max_rate": "10/s", "freshness": "2s" });
        let (node, mut seen) = (Node::start().await, BTreeSet::new());
        node.apply(&document).await;
        node.until("the records are stored, and the feed is quiet", async || {
            let problems = node.view().await["problems"].take();
            let kinds = problems.as_array().into_iter().flatten().map(|it| it["kind"].to_string());
            let is_stored = node.select("seq", "t").len() as u64 == MESSAGES * 40;
            seen.extend(kinds.filter(|_| !is_stored));
            is_stored && problems.to_string().contains("quiet") && !problems.to_string().contains("rate_limited")
        })
        .await;
        assert_eq!(Vec::from_iter(seen), [r#""rate_limited""#], "live: {is_live}");
    };
    tokio::join!(run(false), run(true));
}

#[tokio::test]
async fn the_records_of_a_limited_live_feed_wait_in_the_spool_and_survive_a_kill() {
    let has_sent = AtomicBool::new(false);
    let upstream = Upstream::start(move |mut client| {
        client.send(if has_sent.swap(true, Ordering::Relaxed) { String::new() } else { records(1..=300) }).wait();
    });
    let mut document = flow(upstream.tcp(), json!({}), json!({ "seq": "/seq" }));
    document["source"]["tcp"]["hello"] = json!("HELLO\n");
    document["supervision"] = json!({ "max_rate": "2/s" });
    let mut node = Node::running(&document).await;
    node.until("the backlog is old enough to be on disk", async || {
        node.view().await["backlog"]["age_ms"].as_u64() > Some(4_000)
    })
    .await;
    node.restart_as(node.plan.program.clone()).await;
    document["supervision"] = json!({});
    node.apply(&document).await;
    assert_eq!(node.rows("seq", 300).await, Vec::from_iter((1..=300).map(|seq| seq.to_string())));
}
