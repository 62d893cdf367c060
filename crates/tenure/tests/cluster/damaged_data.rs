//! A flow warns if the data that it stores is damaged.

use std::{
    io::Write as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::sleep,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use reqwest::Method;
use serde_json::{Value, json};
use tenure_testbed::upstream::{Upstream, UpstreamClient};

use crate::support::{
    cluster::program,
    node::{Node, flow, increasing, records},
    receiver::{receiver, sequence},
};

/// Sends 50 records a second, numbered from `first`, until the node closes the connection.
fn stream(client: UpstreamClient, first: u64, record: impl Fn(u64) -> String) {
    let (mut stream, mut seq) = (client.into_stream(), first);
    while stream.write_all(record(seq).as_bytes()).is_ok() {
        seq += 1;
        sleep(Duration::from_millis(20));
    }
}

async fn data_problem(node: &Node, code: &str) -> Option<Value> {
    let view = node.view().await;
    view["data_problems"].as_array()?.iter().find(|reason| reason["code"] == code).map(|it| it["detail"].clone())
}

/// Returns the reason codes in the events of this kind.
async fn event_codes(node: &Node, kind: &str) -> Vec<Value> {
    let text = node.api.call(Method::GET, "/v1/events?follow=false&after=n1:0", None).await.expect("the events");
    let data = text.lines().filter_map(|line| line.strip_prefix("data:"));
    let events = data.map(|event| serde_json::from_str::<Value>(event).expect("JSON"));
    events.filter(|event| event["kind"] == kind).map(|event| event["reason"]["code"].clone()).collect()
}

/// Waits until there is an event of this kind about the data problem, and the metric counts this many flows with it.
async fn is_published(node: &Node, kind: &str, code: &str, flows: u64) {
    let sample = format!("tenure_cluster_data_problems{{reason=\"{code}\"}} {flows}");
    node.until(&format!("there is an event {kind} and the sample {sample}"), async || {
        let metrics = node.api.call(Method::GET, "/metrics", None).await.expect("the metrics");
        event_codes(node, kind).await.contains(&json!(code)) && metrics.lines().any(|line| line == sample)
    })
    .await;
}

/// Waits until the flow's view, an event and the metric show a data problem with this code. Returns its detail.
async fn warns(node: &Node, code: &str) -> Value {
    let mut detail = None;
    node.until(&format!("the flow reports {code}"), async || {
        detail = data_problem(node, code).await;
        detail.is_some()
    })
    .await;
    is_published(node, "flow.data_problem", code, 1).await;
    detail.unwrap_or_default()
}

async fn recovers(node: &Node, code: &str) {
    is_published(node, "flow.data_cleared", code, 0).await;
    node.until("the flow runs without a reason", async || {
        let view = node.view().await;
        view["state"] == "running" && view["reason"].is_null()
    })
    .await;
}

const PRICE_IS_EMPTY: &str = "column price was always filled, but is now empty in every record; check whether the \
    upstream has renamed or removed its field";

#[tokio::test]
async fn a_flow_warns_of_an_empty_column_while_the_feed_omits_its_field() {
    let is_fixed = Arc::new(AtomicBool::new(false));
    let has_price = Arc::clone(&is_fixed);
    let upstream = Upstream::start(move |mut client| {
        let record = |seq: u64| {
            let mut record = json!({ "seq": seq });
            record[if seq <= 1_000 || has_price.load(Ordering::Relaxed) { "price" } else { "px" }] = json!(9.5);
            if seq.is_multiple_of(100) {
                record["note"] = json!("optional");
            }
            format!("{record}\n")
        };
        client.send((1..=1_000).map(record).collect::<String>());
        stream(client, 1_001, record);
    });
    let columns = json!({ "seq": "/seq", "price": "/price", "note": "/note" });
    let node = Node::running(&flow(upstream.tcp(), increasing(), columns)).await;
    assert_eq!(warns(&node, "column_empty").await, PRICE_IS_EMPTY);
    is_fixed.store(true, Ordering::Relaxed);
    recovers(&node, "column_empty").await;
    assert_eq!(upstream.connections(), 1);
}

#[tokio::test]
async fn a_flow_warns_of_an_empty_column_if_a_csv_field_is_renamed_after_a_reconnect() {
    let upstream = Upstream::start(|mut client| {
        let (position, record) = (client.position(), |seq: u64| format!("{seq},9.5\n"));
        if position == 0 {
            client.send("seq,price\n").send((1..=100).map(record).collect::<String>());
        } else {
            client.send("seq,px\n");
            stream(client, position + 1, record);
        }
    });
    let mut document = flow(upstream.tcp(), json!({}), json!({ "seq": "/seq", "price": "/price" }));
    document["codec"] = json!({ "csv": { "header": true, "position": "/seq" } });
    let node = Node::running(&document).await;
    assert_eq!(warns(&node, "column_empty").await, PRICE_IS_EMPTY);

    // After a seek, as after a move, the holder does not know that the column was ever filled.
    let (code, output) = node.cli("flow seek f 90000 --yes");
    assert_eq!(code, 0, "{output}");
    let has_rows = async || node.select("seq", "t WHERE cast(seq AS integer) > 90000").len() >= 200;
    node.until("the flow has stored rows after the seek", has_rows).await;
    assert_eq!(data_problem(&node, "column_empty").await, Some(json!(PRICE_IS_EMPTY)));
    assert!(!event_codes(&node, "flow.data_cleared").await.contains(&json!("column_empty")));

    document["sink"]["sqlite"]["columns"]["price"] = json!("/cost");
    node.apply(&document).await;
    is_published(&node, "flow.data_cleared", "column_empty", 0).await;
}

#[tokio::test]
async fn a_skip_in_the_sequence_numbers_is_recorded_exactly_once() {
    let upstream = Upstream::start(|mut client| {
        if client.position() == 0 {
            // 4 is filtered, 5 is rejected, 6 is late and repeated, and 11 to 23 are skipped.
            client.send(records(1..=3)).send("{\"seq\":4,\"test\":true}\n{\"seq\":5,}\n");
            client.send(records([7, 6, 6, 8, 9, 10, 24, 25]));
        } else {
            // 26 to 29 are lost during the reconnect, and 32 is skipped before the feed goes quiet.
            client.send(records([25, 30, 31, 33])).wait();
        }
    });
    let codec = json!({ "position": { "at": "/seq", "order": "consecutive" }, "where": { "/test": null } });
    let node = Node::running(&flow(upstream.tcp(), codec, json!({ "seq": "/seq" }))).await;
    let detail = "the feed skipped 14 numbers in 2 places, most recently 32";
    node.until("both skips are reported", async || data_problem(&node, "numbers_skipped").await == Some(json!(detail)))
        .await;
    assert_eq!(warns(&node, "numbers_skipped").await, detail);
    let losses = || node.select("reason || ' ' || missing", "tenure_gaps WHERE missing > 0 ORDER BY missing");
    node.until("the ledger has three losses", async || losses().len() >= 3).await;
    assert_eq!(losses(), ["numbers_skipped 1", "source_closed 4", "numbers_skipped 13"]);
    let (code, history) = node.cli("flow history f");
    assert!(code == 0 && history.contains("10 -> 24"), "{history}");
}

/// The next run starts after a random delay. No other flow keeps the sink open meanwhile.
#[tokio::test]
async fn a_skip_just_before_a_reconnect_is_recorded_even_if_the_flow_reconnects_at_once() {
    const RUNS: u64 = 30;
    let upstream = Upstream::start(|mut client| {
        let next = client.position() + 1;
        if next <= RUNS * 3 {
            client.send(records([next, next + 2]));
        } else {
            client.wait();
        }
    });
    let codec = json!({ "position": { "at": "/seq", "order": "consecutive" } });
    let node = Node::start().await;
    node.apply(&flow(upstream.tcp(), codec, json!({ "seq": "/seq" }))).await;
    let skips = || node.select("missing", "tenure_gaps WHERE reason = 'numbers_skipped'");
    node.until("the ledger has every skip", async || skips().len() as u64 >= RUNS).await;
    assert_eq!(skips(), ["1"; RUNS as usize]);
}

#[tokio::test]
async fn a_flow_with_an_http_sink_detects_missing_records_after_a_node_restart() {
    let upstream = Upstream::start(|mut client| {
        let numbers = if client.position() == 0 { 1..=3 } else { 10..=12 };
        client.send(records(numbers)).wait();
    });
    let (receiver, accepted) = receiver(|_, _| "200 OK");
    let mut document = flow(upstream.tcp(), json!({ "position": { "at": "/seq", "order": "consecutive" } }), json!({}));
    document["sink"] = json!({ "http": { "url": receiver.url("http"), "body": "record" } });
    let mut node = Node::running(&document).await;
    assert_eq!(sequence(&node, &accepted, 3).await, ["1", "2", "3"]);
    assert_eq!(node.cli("flow suspend f").0, 0);
    node.restart_as(program()).await;
    assert_eq!(node.cli("flow resume f").0, 0);
    assert_eq!(warns(&node, "numbers_skipped").await, "the feed skipped 6 numbers, 4 to 9");
    warns(&node, "records_missing").await;
}

#[tokio::test]
async fn a_completed_flow_reports_how_many_records_were_rejected() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK", format!("{}oops\n{{\"seq\":4,}}\n{}", records(1..=2), records(5..=6)));
    });
    let source = json!({ "http": { "url": upstream.url("http") }, "finite": true });
    let node = Node::start().await;
    node.apply(&flow(source, json!({}), json!({ "seq": "/seq" }))).await;
    let reason = node.reports("the feed is complete").await;
    let detail = "the feed is complete, but the flow ended with 2 rejected records; run `tenure flow rejected f`";
    assert_eq!([&reason["code"], &reason["detail"]], ["completed", detail]);
}

#[tokio::test]
async fn a_flow_warns_about_lag_until_its_feed_catches_up() {
    let has_caught_up = Arc::new(AtomicBool::new(false));
    let is_current = Arc::clone(&has_caught_up);
    let upstream = Upstream::start(move |client| {
        stream(client, 1, |seq| {
            let lag = if is_current.load(Ordering::Relaxed) { 0 } else { 360 };
            let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the year is after 1970").as_secs();
            format!("{}\n", json!({ "seq": seq, "ts": now - lag }))
        });
    });
    let mut document = flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" }));
    document["supervision"] = json!({ "lag": { "at": "/ts", "max": "1m" } });
    let node = Node::running(&document).await;
    (document["id"], document["supervision"]["lag"]["at"]) = (json!("mistyped"), json!("/time"));
    node.apply(&document).await;

    let detail = warns(&node, "lagging").await;
    let rest = detail.as_str().and_then(|it| it.strip_prefix("the newest records were "));
    let seconds = rest.and_then(|it| it.split_once(" s old")?.0.parse::<u64>().ok());
    // A busy machine stores the records later.
    assert!(seconds.is_some_and(|seconds| (360..600).contains(&seconds)), "{detail}");
    has_caught_up.store(true, Ordering::Relaxed);
    recovers(&node, "lagging").await;
    node.until("the wrong pointer is reported", async || {
        let view = node.api.flow("mistyped").await.unwrap_or_default();
        let is_named =
            view["reason"]["detail"].as_str().is_some_and(|it| it.contains(r#"no readable time at "/time""#));
        is_named && view["reason"]["code"] == "notice"
    })
    .await;
}

#[tokio::test]
async fn the_gap_ledger_records_the_old_and_new_positions_of_a_seek() {
    let upstream = Upstream::start(|mut client| {
        let position = client.position();
        client.send(records(position + 1..=10)).wait();
    });
    let node = Node::running(&flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" }))).await;
    node.rows("seq", 10).await;
    for command in ["flow suspend f", "flow seek f 4 --yes", "flow resume f"] {
        let (code, output) = node.cli(command);
        assert_eq!(code, 0, "{command}: {output}");
    }
    let seeks = || node.select("position_before || ' ' || position_after", "tenure_gaps WHERE reason = 'seek'");
    node.until("the ledger shows the rewind", async || seeks() == ["10 5"]).await;
}
