//! Tests of the `bytes` codec, without a control plane.

use std::sync::{Arc, Mutex};

use axum::{
    Router,
    body::{Body, to_bytes},
    http::{HeaderMap, StatusCode},
    routing::put,
};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tenure_document::moment::Rng;
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::upstream::{Upstream, header};
use tokio::net::TcpListener;

use super::serve::{get, serve};
use crate::support::{
    cluster::{TIMEOUT, until},
    plane::data_plane,
};

const CONTENT_TYPE: &str = "application/x-parquet; version=2";

/// The content type and the checksum of a body.
type Received = (String, String);

fn received(headers: &HeaderMap, body: &[u8]) -> Received {
    (headers["content-type"].to_str().unwrap().to_owned(), hex::encode(digest(&SHA256, body)))
}

/// Starts an upstream with a binary file of 8 MiB at a secret path. Returns the upstream, its source, and what a
/// receiver of the file must get.
fn binary_file() -> (Upstream, Value, Received) {
    let mut rng = Rng::from_seed(1);
    let file: Vec<u8> = (0..1 << 20).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
    let expected = (CONTENT_TYPE.to_owned(), hex::encode(digest(&SHA256, &file)));
    let upstream = Upstream::start(move |mut client| {
        let request = client.request();
        match request.starts_with("GET /private-file?v=1 ") && header(&request, "x-key") == Some("file-key") {
            true => client.respond(&format!("200 OK\r\ncontent-type: {CONTENT_TYPE}"), &file),
            false => client.respond("404 Not Found", ""),
        }
    });
    let http = json!({ "url": upstream.url("http"), "path": { "value": "private-file?v=1" },
                       "headers": { "x-key": { "value": "file-key" } }, "reach": ["127.0.0.1/32"] });
    (upstream, json!({ "http": http, "finite": true }), expected)
}

#[tokio::test]
async fn an_http_sink_resends_a_binary_file_unchanged_until_the_receiver_accepts_it() {
    let (mut bed, _plane) = data_plane(&["all"], &FeedPlan::new(1), false).await;
    let (_upstream, source, expected) = binary_file();
    let (status, copies) = (Arc::new(Mutex::new(StatusCode::FORBIDDEN)), Arc::new(Mutex::new(Vec::new())));
    let (next_status, all_copies) = (Arc::clone(&status), Arc::clone(&copies));
    let receive = move |headers: HeaderMap, body: Body| async move {
        let body = to_bytes(body, usize::MAX).await.unwrap();
        all_copies.lock().unwrap().push(received(&headers, &body));
        *next_status.lock().unwrap()
    };
    let receiver = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let sink = json!({ "http": { "url": format!("http://{}/in", receiver.local_addr().unwrap()), "method": "PUT" } });
    tokio::spawn(axum::serve(receiver, Router::new().route("/in", put(receive))).into_future());

    let api = bed.api();
    api.put(&json!({ "id": "f", "source": source, "codec": { "bytes": {} }, "sink": sink })).await.unwrap();
    let has_reason = async |code: &str| api.flow("f").await.unwrap()["reason"]["code"] == code;
    until("the refusal is shown", TIMEOUT, || has_reason("sink_refuses")).await;
    *status.lock().unwrap() = StatusCode::OK;
    until("the flow completes", TIMEOUT, || has_reason("completed")).await;
    assert!(!api.flow("f").await.unwrap().to_string().contains("private-file"));
    let copies = copies.lock().unwrap();
    assert!(copies.len() >= 2 && copies.iter().all(|copy| *copy == expected), "{copies:?}");
}

#[tokio::test]
async fn a_binary_file_is_served_unchanged_through_a_node_that_does_not_hold_the_flow() {
    let (mut bed, plane) = data_plane(&["server", "worker"], &FeedPlan::new(1), false).await;
    let (upstream, source, expected) = binary_file();
    let mut flow = json!({ "id": "f", "source": source, "codec": { "bytes": {} }, "sink": serve() });
    let api = bed.api();
    api.put(&flow).await.unwrap();
    bed.even().await;
    let base = &plane.urls[0].1;
    for response in [get(&plane, base, &[]).await, get(&plane, base, &[("accept", "text/event-stream")]).await] {
        let headers = response.headers().clone();
        assert_eq!(response.content_length(), Some(8 << 20));
        assert_eq!(received(&headers, &response.bytes().await.unwrap()), expected);
    }
    until("the bytes are counted", TIMEOUT, async || api.flow("f").await.unwrap()["rates"]["bytes"] == 16 << 20).await;

    flow["source"]["http"]["reach"] = json!([]);
    api.put(&flow).await.unwrap();
    until("the source is out of reach", TIMEOUT, async || get(&plane, base, &[]).await.status() == 502).await;
    let requests = upstream.requests().len();
    assert_eq!(get(&plane, base, &[]).await.status(), 502);
    assert_eq!(upstream.requests().len(), requests);
}
