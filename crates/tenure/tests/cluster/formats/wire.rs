//! Tests of compressed feeds and proxies through a running node.

use std::io::Write as _;

use flate2::write::{DeflateEncoder, GzEncoder};
use serde_json::{Value, json};
use tenure_testbed::upstream::{Upstream, header};
use tokio_tungstenite::tungstenite::Message;

use crate::support::{
    cluster::TIMEOUT,
    node::{Node, TOKEN, flow, ingest, records},
    websocket::upgrade,
};

const FORMATS: [&str; 3] = ["gzip", "deflate", "zstd"];
const MIB: usize = 1024 * 1024;
/// The size of a decompressed bomb.
const BOMB_MIB: usize = 2048;
/// The limit on the node's address space. A node that decompressed a bomb into memory would be aborted.
const MEMORY_CAP_MIB: usize = 1024;
const MAX_PEAK_MIB: u64 = 256;

fn compress(format: &str, data: &[u8]) -> Vec<u8> {
    match format {
        "gzip" => {
            let mut encoder = GzEncoder::new(Vec::new(), Default::default());
            encoder.write_all(data).and_then(|()| encoder.finish()).unwrap()
        }
        "deflate" => {
            let mut encoder = DeflateEncoder::new(Vec::new(), Default::default());
            encoder.write_all(data).and_then(|()| encoder.finish()).unwrap()
        }
        _ => zstd::encode_all(data, 1).unwrap(),
    }
}

/// Returns valid compressed data that expands to a single line of [`BOMB_MIB`].
fn bomb(format: &str) -> Vec<u8> {
    match format {
        "gzip" => compress(format, &vec![b'x'; MIB]).repeat(BOMB_MIB),
        "deflate" => {
            let mut encoder = DeflateEncoder::new(Vec::new(), Default::default());
            encoder.write_all(&vec![b'x'; MIB]).and_then(|()| encoder.flush()).unwrap();
            [encoder.get_ref().repeat(BOMB_MIB), compress(format, b"")].concat()
        }
        // One frame with the largest window that is accepted, in which each block repeats a byte 128 Ki times.
        _ => [&b"\x28\xb5\x2f\xfd\0\x68"[..], &b"\x02\0\x10x".repeat(BOMB_MIB * 8), b"\x01\0\0"].concat(),
    }
}

fn document(source: Value) -> Value {
    flow(source, json!({}), json!({ "seq": "/seq" }))
}

pub(super) async fn capped_node() -> Node {
    Node::limited(&format!("--as={}", MEMORY_CAP_MIB * MIB)).await
}

fn check_peak(node: &Node, what: &str) {
    let peak = node.peak_memory();
    println!("bombs of {BOMB_MIB} MiB as {what}: peak RSS {peak} MiB under a cap of {MEMORY_CAP_MIB} MiB");
    assert!(peak < MAX_PEAK_MIB, "{peak} MiB");
}

#[tokio::test]
async fn a_decompression_bomb_in_a_websocket_message_is_rejected_and_the_next_record_is_stored() {
    let upstream = Upstream::start(|mut client| {
        let request = client.request();
        let at = FORMATS.iter().position(|format| request.starts_with(&format!("GET /{format} "))).unwrap();
        let mut socket = upgrade(client, &request, "");
        for message in [bomb(FORMATS[at]), compress(FORMATS[at], records([at as u64]).as_bytes())] {
            drop(socket.send(Message::binary(message)));
        }
        while socket.read().is_ok() {}
    });
    let node = capped_node().await;
    for (at, format) in FORMATS.into_iter().enumerate() {
        let url = upstream.url("ws") + format;
        node.apply(&document(json!({ "websocket": { "url": url, "compression": format } }))).await;
        assert_eq!(node.rows("seq", at + 1).await[at], at.to_string());
        let error = format!("cannot decompress the {format} data: it expands to more than 16777216 bytes");
        assert!(node.select("error", "tenure_rejected")[at].starts_with(&error));
    }
    assert_eq!(node.select("length(raw)", "tenure_rejected"), ["1048576"; 3]);
    assert_eq!(upstream.requests().len(), 3, "no connection was lost");
    check_peak(&node, "WebSocket messages");
}

#[tokio::test]
async fn a_decompression_bomb_aborts_an_http_response_and_the_next_response_is_stored() {
    let node = capped_node().await;
    for (at, format) in FORMATS.into_iter().enumerate() {
        let (release, released) = std::sync::mpsc::channel::<()>();
        let released = std::sync::Mutex::new(released);
        let upstream = Upstream::start(move |mut client| {
            client.request();
            let head = format!("200 OK\r\ncontent-encoding: {format}");
            if client.number == 0 {
                client.respond(&head, bomb(format));
            } else if released.lock().unwrap().recv_timeout(TIMEOUT).is_ok() {
                client.respond(&head, compress(format, records([at as u64]).as_bytes()));
            }
        });
        let http = json!({ "url": upstream.url("http"), "every": "1s", "response_timeout": "1h" });
        node.apply(&document(json!({ "http": http }))).await;
        node.reports(&format!("{format} data: it expands to more than 64 MiB without the end of a record")).await;
        release.send(()).unwrap();
        assert_eq!(node.rows("seq", at + 1).await[at], at.to_string());
        assert_eq!(node.select("length(raw)", "tenure_rejected")[at], "1048576");
    }
    check_peak(&node, "HTTP responses");
}

#[tokio::test]
async fn a_decompression_bomb_in_an_ingest_request_is_rejected_and_the_next_request_is_stored() {
    let node = capped_node().await;
    node.apply(&document(ingest())).await;
    assert_eq!(node.post(records([0])).await.0, 204);
    let client = reqwest::Client::builder().no_proxy().timeout(TIMEOUT).build().unwrap();
    for format in FORMATS {
        for (body, status) in [(bomb(format), 413), (compress(format, records([1]).as_bytes()), 204)] {
            let request = client.post(format!("http://{}/data/f", node.plan.api)).bearer_auth(TOKEN);
            let response = request.header("content-encoding", format).body(body).send().await.unwrap();
            assert_eq!(response.status().as_u16(), status, "{format}: {:?}", response.text().await);
        }
    }
    assert_eq!(node.select("seq", "t"), ["0", "1", "1", "1"]);
    check_peak(&node, "ingest requests");
}

#[tokio::test]
async fn a_compressed_message_with_a_wrong_checksum_is_rejected_even_on_replay() {
    let upstream = Upstream::start(|mut client| {
        let request = client.request();
        // The replay restarts the flow, which then connects again.
        let is_first = client.number == 0;
        let mut socket = upgrade(client, &request, "");
        let messages = [(records([1]), 1), (format!("bad key {TOKEN}"), 1), (records([2]), 0)];
        for (text, flipped_bits) in messages.into_iter().filter(|_| is_first) {
            let mut message = compress("gzip", text.as_bytes());
            *message.last_mut().unwrap() ^= flipped_bits;
            drop(socket.send(Message::binary(message)));
        }
        while socket.read().is_ok() {}
    });
    let mut document = document(json!({ "websocket": { "url": upstream.url("ws"), "compression": "gzip" } }));
    document["source"]["websocket"]["headers"] = json!({ "key": { "env": "TOKEN" } });
    let node = Node::running(&document).await;
    assert_eq!(node.rows("seq", 1).await, ["2"]);
    assert_eq!(node.select("raw", "tenure_rejected"), [records([1]), "bad key {key}".to_owned()]);
    assert!(node.rejected()[0].contains("checksum or length does not match"), "{:?}", node.rejected());
    let (code, output) = node.cli("flow rejected f --replay --yes");
    assert!(output.contains("2 rejected again"), "{code}: {output}");
    assert_eq!(node.select("seq", "t"), ["2"]);
}

#[tokio::test]
async fn a_flow_uses_a_proxy_environment_variable_only_if_the_flow_document_names_it() {
    let upstream = Upstream::sending(records([1]));
    let proxy = Upstream::start(|mut client| {
        client.request();
        client.send(format!("HTTP/1.1 200 OK\r\n\r\n{}", records([2]))).wait();
    });
    let url = format!("http://me:made-up-password@{}", proxy.address);
    let node = Node::start_with(&[("HTTPS_PROXY", &url), ("HTTP_PROXY", &url), ("ALL_PROXY", &url)], "").await;
    node.apply(&document(upstream.tcp())).await;
    assert_eq!((node.rows("seq", 1).await, proxy.requests().len()), (vec!["1".to_owned()], 0));

    node.apply(&document(json!({ "tcp": { "address": "feed.test:9001", "proxy": { "env": "HTTPS_PROXY" } } }))).await;
    assert_eq!(node.rows("seq", 2).await, ["1", "2"]);
    let request = &proxy.requests()[0];
    assert!(request.starts_with("CONNECT feed.test:9001 "), "{request}");
    assert_eq!(header(request, "proxy-authorization"), Some("Basic bWU6bWFkZS11cC1wYXNzd29yZA=="));
    assert!(!node.log().contains("made-up-password"));

    // A proxy does not lead around `reach`.
    node.apply(&document(json!({ "http": { "url": upstream.url("http"), "proxy": url, "reach": [] } }))).await;
    node.until("the flow fails", async || node.view().await["reason"]["code"] == "source_unreachable").await;
    assert_eq!((upstream.connections(), proxy.requests().len()), (1, 1));
    assert!(!node.view().await["reason"].to_string().contains("made-up-password"));
}

#[tokio::test]
async fn a_message_whose_nested_rows_would_fill_the_memory_is_rejected() {
    // Each of the 100,000 rows would get a copy of 100 KB.
    let message = json!({ "a": [{ "id": "x".repeat(100_000), "b": vec![1; 100_000] }] });
    let upstream = Upstream::start(move |mut client| {
        client.send(format!("{message}\n{}\n", json!({ "a": [{ "id": "small", "b": [1] }] }))).wait();
    });
    let node = capped_node().await;
    node.apply(&flow(upstream.tcp(), json!({ "each": ["/a", "/b"] }), json!({ "id": "../id", "n": "" }))).await;
    assert_eq!(node.rows("id", 1).await, ["small"]);
    assert!(node.rejected()[0].starts_with("the rows of this message would use more than"));
    assert!(node.peak_memory() < MAX_PEAK_MIB);
}
