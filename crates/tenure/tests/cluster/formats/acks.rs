//! Webhooks into running nodes: what a 204 promises, signatures, compression and header columns.

use std::{
    collections::BTreeSet,
    io::Write as _,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use flate2::write::{GzEncoder, ZlibEncoder};
use ring::hmac;
use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tokio::task::JoinSet;

use crate::support::{
    cluster::{Bed, TIMEOUT, until},
    node::{Node, TOKEN, flow, ingest, records},
};

const RECORDS_PER_BODY: u64 = 20;

fn client() -> reqwest::Client {
    let _or_is_there = tenure_system::tls::provider().install_default();
    reqwest::Client::builder().no_proxy().timeout(TIMEOUT).build().unwrap()
}

/// Posts to the flow `f`, and returns the status, or 0 if there was no response.
async fn post(api: SocketAddr, headers: &[(&str, &str)], body: impl Into<Vec<u8>>) -> u16 {
    let request = client().post(format!("http://{api}/data/f")).body(body.into());
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    request.send().await.map_or(0, |response| response.status().as_u16())
}

fn sign(key: &str, body: &[u8]) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), body)
}

fn gzip(body: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(body).unwrap();
    encoder.finish().unwrap()
}

async fn running(node: &Node, document: &Value) {
    node.apply(document).await;
    node.until("the flow runs", async || node.view().await["state"] == "running").await;
}

/// Starts a server that runs no flows and a worker, so that every request is forwarded.
async fn forwarding(source: Value, columns: Value) -> Bed {
    let mut bed = Bed::with_roles(&["server", "worker"], &FeedPlan::new(0)).await;
    let sink = json!({ "postgres": { "url": { "env": "PG_URL" }, "table": "t", "columns": columns } });
    let (api, document) = (bed.api(), json!({ "id": "f", "source": source, "codec": { "ndjson": {} }, "sink": sink }));
    api.put(&document).await.unwrap();
    until("the flow runs", TIMEOUT, || async { api.flow("f").await.unwrap_or_default()["state"] == "running" }).await;
    bed
}

async fn select(bed: &Bed, expression: &str) -> Vec<String> {
    let rows = bed.database().await.query(&format!("SELECT ({expression})::text FROM t ORDER BY seq"), &[]).await;
    rows.unwrap().iter().map(|row| row.get(0)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_request_acknowledged_with_204_is_stored_despite_kills_and_shutdowns() {
    let source = json!({ "ingest": { "token": { "value": TOKEN } } });
    let mut bed = forwarding(source, json!({ "seq": { "at": "/seq", "type": "bigint" } })).await;
    let api = bed.fleet.plan_of(0).api;
    let (outcomes, is_over) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicBool::new(false)));
    let mut senders = JoinSet::new();
    for sender in 0..12 {
        let (outcomes, is_over) = (Arc::clone(&outcomes), Arc::clone(&is_over));
        senders.spawn(async move {
            let client = client();
            for first in (sender << 32..).step_by(RECORDS_PER_BODY as usize) {
                let request = client.post(format!("http://{api}/data/f")).bearer_auth(TOKEN);
                let response = request.body(records(first..first + RECORDS_PER_BODY)).send().await.unwrap();
                outcomes.lock().unwrap().push((first, response.status().as_u16()));
                if is_over.load(Ordering::Relaxed) {
                    break;
                }
            }
        });
    }
    let confirmed = || outcomes.lock().unwrap().iter().filter(|(_, status)| *status == 204).count();
    for signal in [Some(Signal::KILL), Some(Signal::TERM), Some(Signal::KILL), None] {
        let wanted = confirmed() + 100;
        until("more bodies are confirmed", TIMEOUT, || async { confirmed() >= wanted }).await;
        if let Some(signal) = signal {
            bed.end(1, signal).await;
            bed.start(1).await;
        }
    }
    is_over.store(true, Ordering::Relaxed);
    senders.join_all().await;

    let rows: Vec<u64> = select(&bed, "seq").await.iter().map(|seq| seq.parse().unwrap()).collect();
    let stored: BTreeSet<u64> = rows.iter().copied().collect();
    assert_eq!(stored.len(), rows.len(), "no body was sent twice, so no record is stored twice");
    let outcomes = outcomes.lock().unwrap();
    for &(first, status) in outcomes.iter() {
        let found = stored.range(first..first + RECORDS_PER_BODY).count() as u64;
        assert!(status == 503 || (status, found) == (204, RECORDS_PER_BODY), "body {first}: {status}, {found} rows");
    }
    let unconfirmed = outcomes.iter().filter(|(_, status)| *status != 204).count();
    assert!(unconfirmed > 0, "no request was in flight during a kill");
    println!("{} requests, {unconfirmed} unconfirmed, {} rows", outcomes.len(), rows.len());
}

#[tokio::test]
async fn a_signed_and_compressed_webhook_is_stored_with_its_header_values() {
    let signature = json!({ "header": "X-Hub-Signature-256", "prefix": "sha256=", "secret": { "value": TOKEN } });
    let columns = json!({
        "seq": { "at": "/seq", "type": "bigint" }, "city": "/city", "event": { "header": "X-GitHub-Event" },
    });
    let bed = forwarding(json!({ "ingest": { "signature": signature } }), columns).await;
    let api = bed.fleet.plan_of(0).api;
    let send = async |key: &str, headers: &[(&str, &str)], body: Vec<u8>| {
        let signature = format!("sha256={}", hex::encode(sign(key, &body)));
        post(api, &[headers, &[("x-hub-signature-256", signature.as_str())]].concat(), body).await
    };
    let (event, packed) = (("X-GitHub-Event", "push"), ("Content-Encoding", "gzip"));
    let latin = ("Content-Type", "application/json; charset=iso-8859-1");
    assert_eq!(send(TOKEN, &[event, latin], b"{\"seq\":1,\"city\":\"K\xf6ln\"}".to_vec()).await, 204);
    assert_eq!(send(TOKEN, &[packed], gzip(records([2]).as_bytes())).await, 204);
    let large = format!("{}{}", " ".repeat(100_000), records([3]));
    assert_eq!(send(TOKEN, &[event, ("X-GitHub-Event", "ping")], large.clone().into()).await, 204);

    assert_eq!(send("another key", &[], records([4]).into()).await, 401);
    assert_eq!(send("another key", &[], large.into()).await, 401);
    assert_eq!(post(api, &[("Authorization", &format!("Bearer {TOKEN}"))], records([4])).await, 401);
    assert_eq!(send("another key", &[packed], b"not gzip".to_vec()).await, 401, "authentication comes first");
    assert_eq!(send(TOKEN, &[packed], b"not gzip".to_vec()).await, 400);
    assert_eq!(send(TOKEN, &[("Content-Encoding", "br")], records([4]).into()).await, 415);
    assert_eq!(select(&bed, "concat(seq, '/', city, '/', event)").await, ["1/Köln/push", "2//", "3//push, ping"]);
}

#[tokio::test]
async fn a_renewed_signing_secret_replaces_the_old_one() {
    let node = Node::start().await;
    node.write("key", "first-made-up-key\n");
    let signature = json!({ "header": "X-Shopify-Hmac-Sha256", "encoding": "base64", "secret": { "file": "key" } });
    running(&node, &flow(json!({ "ingest": { "signature": signature } }), json!({}), json!({ "seq": "/seq" }))).await;
    let send = async |key: &str, seq: u64| {
        let signature = BASE64_STANDARD.encode(sign(key, records([seq]).as_bytes()));
        post(node.plan.api, &[("X-Shopify-Hmac-Sha256", &signature)], records([seq])).await
    };
    assert_eq!((send("first-made-up-key", 1).await, send("second-made-up-key", 2).await), (204, 401));
    node.write("key", "second-made-up-key\n");
    assert_eq!((send("first-made-up-key", 3).await, send("second-made-up-key", 4).await), (401, 204));
    assert_eq!(node.select("seq", "t"), ["1", "4"]);
}

#[tokio::test]
async fn a_small_zstd_body_is_accepted_even_if_it_declares_a_large_decompression_window() {
    let node = Node::start().await;
    running(&node, &flow(ingest(), json!({}), json!({ "seq": "/seq" }))).await;
    // A frame with a window of 128 MiB, and one uncompressed block of 10 bytes.
    let body = b"\x28\xb5\x2f\xfd\0\x88\x51\0\0{\"seq\":1}\n".to_vec();
    assert_eq!(post(node.plan.api, &[("Authorization", TOKEN), ("Content-Encoding", "zstd")], body).await, 204);
    assert_eq!(node.select("seq", "t"), ["1"]);
}

#[tokio::test]
async fn a_compressed_request_body_is_never_stored_partially() {
    let node = Node::start().await;
    running(&node, &flow(ingest(), json!({}), json!({ "seq": "/seq" }))).await;
    let send = async |token: &str, encoding: &str, body: Vec<u8>| {
        post(node.plan.api, &[("Authorization", token), ("Content-Encoding", encoding)], body).await
    };
    let mut deflate = ZlibEncoder::new(Vec::new(), flate2::Compression::fast());
    deflate.write_all(records([2]).as_bytes()).unwrap();
    assert_eq!(send(TOKEN, "GZIP", gzip(records([1]).as_bytes())).await, 204);
    assert_eq!(send(TOKEN, "deflate", deflate.finish().unwrap()).await, 204);
    assert_eq!(send(TOKEN, "zstd", zstd::encode_all(records([3]).as_bytes(), 1).unwrap()).await, 204);
    assert_eq!(send(TOKEN, "identity", records([4]).into()).await, 204);

    let complete = gzip(records(5..5000).as_bytes());
    let oversized = gzip(format!("{}{}", records([5]), "\n".repeat(16 * 1024 * 1024)).as_bytes());
    assert_eq!(send(TOKEN, "gzip", complete[..complete.len() / 2].to_vec()).await, 400);
    assert_eq!(send(TOKEN, "gzip", oversized.clone()).await, 413);
    assert_eq!(send(TOKEN, "compress", complete).await, 415);
    assert_eq!(send("another token", "gzip", oversized).await, 401);
    assert_eq!(node.select("seq", "t"), ["1", "2", "3", "4"]);
    assert_eq!(node.rejected(), [""; 0]);
}
