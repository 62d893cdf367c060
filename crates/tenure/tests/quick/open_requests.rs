//! A node or a director that has received SIGTERM is not ready, and still completes an open request.

use rustix::process::Signal;
use serde_json::json;
use tenure_fleet::client::Api;
use tenure_identity::http;
use tenure_testbed::{port::free_address, upstream::Upstream};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::support::{
    cluster::{TIMEOUT, until},
    federation::{Federation, ad},
    node::{Node, TOKEN, flow, increasing, ingest, records},
};

/// Begins a request, calls `stop` once the server waits for the body, and sends the body when the server is no longer
/// ready. Returns the response.
async fn finish_during_shutdown(api: &Api, head: &str, body: &str, stop: impl FnOnce()) -> String {
    let mut socket = TcpStream::connect(api.address()).await.unwrap();
    let (host, length) = (api.address(), body.len());
    let head = format!("{head}\r\nhost: {host}\r\nexpect: 100-continue\r\ncontent-length: {length}\r\n\r\n");
    socket.write_all(head.as_bytes()).await.unwrap();
    let mut interim = [0; 25];
    socket.read_exact(&mut interim).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&interim), "HTTP/1.1 100 Continue\r\n\r\n");
    stop();
    until("the process is not ready", TIMEOUT, async || !api.is_ready().await).await;
    socket.write_all(body.as_bytes()).await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn the_only_node_stores_the_records_of_an_open_request_before_it_exits() {
    let mut node = Node::running(&flow(ingest(), increasing(), json!({ "seq": "/seq" }))).await;
    assert_eq!(node.post(records([1])).await.0, 204);
    let (api, head) = (node.api.clone(), format!("POST /data/f HTTP/1.1\r\nauthorization: Bearer {TOKEN}"));
    let response = finish_during_shutdown(&api, &head, &records([2, 3]), || node.signal(Signal::TERM)).await;
    assert!(response.starts_with("HTTP/1.1 204"), "{response}");
    assert_eq!(node.select("seq", "t"), ["1", "2", "3"]);
}

#[tokio::test]
async fn a_director_answers_an_open_request_before_it_exits() {
    let mut all = Federation::planned(1);
    all.restart(0).await;
    let (process, head) =
        (all.processes[0].as_mut().unwrap(), "PUT /v1/ads/s HTTP/1.1\r\ncontent-type: application/json");
    let stop = || process.signal(Signal::TERM).unwrap();
    let response = finish_during_shutdown(all.fleet.api(0), head, &ad("s", "/x").to_string(), stop).await;
    assert!(response.starts_with("HTTP/1.1 20"), "{response}");
    assert!(process.end_within(TIMEOUT).await.unwrap().is_some_and(|status| status.success()));
}

#[tokio::test]
async fn a_shutdown_does_not_wait_for_the_reader_of_an_endless_feed() {
    let (data, upstream) = (free_address().to_string(), Upstream::sending(records([1])));
    let mut node = Node::start_with(&[("TENURE_DATA_LISTEN", &data), ("TENURE_SHUTDOWN_TIMEOUT", "10m")], "").await;
    let sink = json!({ "serve": { "token": { "env": "TOKEN" } } });
    node.apply(&json!({ "id": "f", "source": upstream.tcp(), "codec": { "ndjson": {} }, "sink": sink })).await;
    let request = http::plain().timeout(TIMEOUT).build().unwrap().get(format!("http://{data}/data/f"));
    let mut response = request.bearer_auth(TOKEN).send().await.unwrap().error_for_status().unwrap();
    assert!(response.chunk().await.unwrap().is_some());
    node.signal(Signal::TERM);
    assert!(!response.bytes().await.unwrap_err().is_timeout());
}
