//! Flows that collect records for an hour.

use std::{
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::extract::Path;
use serde_json::json;
use tenure_flow_rules::supervisor::FLUSH_TIMEOUT;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

use super::Destination;
use crate::support::{
    cluster::TIMEOUT,
    node::{Node, program, records},
};

/// Starts the flow, and returns its node and the feed's end of its connection.
async fn start(destination: &Destination) -> (Node, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let source = json!({ "tcp": { "address": listener.local_addr().expect("an address").to_string() } });
    let mut sink = destination.sink(&json!({ "seq": { "at": "/seq", "type": "bigint" } }));
    sink["s3"]["every"] = "1h".into();
    let node = Node::running(&json!({ "id": "f", "source": source, "codec": { "ndjson": {} }, "sink": sink })).await;
    (node, timeout(TIMEOUT, listener.accept()).await.expect("the flow connects").expect("a connection").0)
}

async fn reaches(node: &Node, metric: &str, value: usize) {
    node.until(&format!("{metric} is {value}"), async || {
        node.api.metric(metric).await.ok().flatten() >= Some(value as f64)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suspending_a_flow_waits_for_a_slow_final_upload() {
    let destination = Destination::bucket();
    let (Destination::Bucket(server, _), (node, mut feed)) = (&destination, start(&destination).await) else {
        unreachable!()
    };
    feed.write_all(records(1..=1).as_bytes()).await.expect("the flow reads");
    reaches(&node, "tenure_records_settled_total", 1).await;
    feed.write_all(records(2..=9).as_bytes()).await.expect("the flow reads");
    reaches(&node, "tenure_bytes_received_total", records(1..=9).len()).await;

    server.set_frozen(true);
    let delay_upload = async {
        timeout(TIMEOUT, feed.read_u8()).await.expect("the flow disconnects").expect_err("the flow sends nothing");
        sleep(FLUSH_TIMEOUT + Duration::from_secs(2)).await;
        server.set_frozen(false);
    };
    let (_response, ()) = tokio::join!(node.api.tell("f", "suspend"), delay_upload);
    node.until("the flow is suspended", async || node.view().await["state"] == "suspended").await;
    assert_eq!(destination.query("SELECT count(*), max(seq) FROM trades"), "9\t9");
    node.until("the suspension is recorded", async || node.cli("flow history f").1.contains("(suspended)")).await;
    assert!(!node.cli("flow history f").1.contains("sink_stalled"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_records_are_reported_before_the_next_file_is_uploaded() {
    let destination = Destination::bucket();
    let (node, mut feed) = start(&destination).await;
    feed.write_all(b"{\"seq\":\"x\"}\n").await.expect("the flow reads");
    node.reports("see _tenure/f/rejected/").await;
    tokio::spawn(async move {
        while feed.write_all(records(7..=7).as_bytes()).await.is_ok() {
            sleep(Duration::from_millis(50)).await;
        }
    });
    reaches(&node, "tenure_records_settled_total", 1).await;
    let mut tail = Command::new(program());
    let mut tail = tail
        .args(["flow", "tail", "f", "--records", "100"])
        .env("TENURE_SERVER", node.plan.api.to_string())
        .stdout(Stdio::null())
        .spawn()
        .expect("the command starts");
    node.until("the command has printed its records", async || tail.try_wait().expect("a status").is_some()).await;
    assert!(tail.wait().expect("a status").success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_polled_feed_collects_its_responses_in_one_file() {
    let (destination, listener) = (Destination::bucket(), TcpListener::bind("127.0.0.1:0").await.expect("a port"));
    let url = format!("http://{}/after/{{position|0}}", listener.local_addr().expect("an address"));
    let requested = Arc::new(AtomicU64::new(0));
    let respond = {
        let requested = Arc::clone(&requested);
        async move |Path(after): Path<u64>| {
            requested.store(after, Ordering::Relaxed);
            records(after + 1..=after + 1)
        }
    };
    tokio::spawn(
        axum::serve(listener, axum::Router::new().route("/after/{after}", axum::routing::get(respond))).into_future(),
    );
    let mut sink = destination.sink(&json!({ "seq": { "at": "/seq", "type": "bigint" } }));
    sink["s3"]["every"] = "1h".into();
    let (source, codec) =
        (json!({ "http": { "url": url, "every": "1s" } }), json!({ "ndjson": { "position": "/seq" } }));
    let node = Node::running(&json!({ "id": "f", "source": source, "codec": codec, "sink": sink })).await;
    node.until("the feed was polled eight times", async || requested.load(Ordering::Relaxed) >= 8).await;
    assert_eq!(node.cli("flow suspend f").0, 0);

    // The flow's first record is stored early, and its hour can end at any time.
    let files = "SELECT count(*) <= 3, min(num_rows) > 0 FROM parquet_file_metadata('trades/*/*.parquet')";
    assert_eq!(destination.query(files), "true\ttrue");
    assert_eq!(destination.query("SELECT count(*) >= 8, count(*) = max(seq) FROM trades"), "true\ttrue");
}
