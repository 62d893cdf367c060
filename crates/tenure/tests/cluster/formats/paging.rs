//! Tests of the `http` source and sink with APIs: pages, request bodies and the sink's layouts.

mod sink_bodies;

use std::{
    io::Write as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use flate2::write::GzEncoder;
use serde_json::{Value, json};
use tenure_testbed::upstream::{Upstream, header};

use crate::support::node::{Node, TOKEN, flow, program, records};

const JSON: &str = "200 OK\r\ncontent-type: application/json";
/// The number of pages of the test API. Every fourth page is empty, and the others have ten records each.
const PAGES: u64 = 39;
const RECORDS: u64 = 290;

fn gzip(data: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(data.as_ref()).unwrap();
    encoder.finish().unwrap()
}

/// Returns the page with this number. Beyond the last page, the API returns an empty page with the same cursor.
fn page(number: u64) -> String {
    let first = (number - number.div_ceil(4)) * 10 + 1;
    let is_empty = number.is_multiple_of(4) || number >= PAGES;
    let items: Vec<Value> = (first..first + 10).filter(|_| !is_empty).map(|seq| json!({ "seq": seq })).collect();
    let next = format!("c{}", (number + 1).min(PAGES));
    serde_json::to_string_pretty(&json!({ "items": items, "next": next, "has_more": number + 1 < PAGES })).unwrap()
}

fn requested_page(request: &str) -> u64 {
    let cursor = request.split_once("cursor=c").and_then(|(_, rest)| rest.split(' ').next());
    cursor.map_or(0, |number| number.parse().unwrap())
}

/// Returns a flow that polls at the interval `every`, or a finite flow if there is no interval.
fn paged(upstream: &Upstream, every: Option<&str>) -> Value {
    let url = format!("{}?cursor={{position}}", upstream.url("http"));
    let http = json!({ "url": url, "every": every, "has_more": { "at": "/has_more", "is": true } });
    let source = json!({ "http": http, "finite": every.is_none() });
    flow(source, json!({ "each": "/items", "position": "^/next" }), json!({ "seq": "/seq" }))
}

fn numbers(last: u64) -> Vec<String> {
    (1..=last).map(|seq| seq.to_string()).collect()
}

async fn completes(node: &Node) {
    node.until("the flow completes", async || node.view().await["reason"]["code"] == "completed").await;
}

#[tokio::test]
async fn a_finite_flow_resumes_at_the_next_page_after_its_node_is_killed() {
    let has_hung = AtomicBool::new(false);
    let upstream = Upstream::start(move |mut client| match requested_page(&client.request()) {
        21 if !has_hung.swap(true, Ordering::Relaxed) => client.wait(),
        number => client.respond(&format!("{JSON}\r\ncontent-encoding: gzip"), gzip(page(number))),
    });
    let mut document = paged(&upstream, None);
    document["source"]["http"]["response_timeout"] = json!("1h");
    let mut node = Node::running(&document).await;
    node.until("page 21 is requested", async || upstream.requests().len() == 22).await;
    node.restart_as(program()).await;
    completes(&node).await;
    assert_eq!(node.select("seq", "t"), numbers(RECORDS));
    let requests = upstream.requests();
    assert!(requests.iter().map(|request| requested_page(request)).eq((0..=21).chain(21..PAGES)), "{requests:?}");
    assert_eq!(header(&requests[0], "accept-encoding"), Some("gzip"));
}

#[tokio::test]
async fn a_flow_falls_back_to_its_poll_interval_if_the_page_cursor_does_not_advance() {
    let is_fixed = Arc::new(AtomicBool::new(false));
    let has_end = Arc::clone(&is_fixed);
    let upstream = Upstream::start(move |mut client| {
        client.request();
        let page = json!({ "items": [], "next": "c1", "has_more": !has_end.load(Ordering::Relaxed) });
        client.respond(JSON, page.to_string());
    });
    let node = Node::running(&paged(&upstream, Some("1s"))).await;
    assert_eq!(node.reports("the position did not change").await["code"], "notice");
    node.until("the fourth request", async || upstream.times().len() >= 4).await;
    let times = upstream.times();
    assert!(times[1..].windows(2).all(|pair| pair[1] - pair[0] > Duration::from_millis(900)), "{times:?}");
    is_fixed.store(true, Ordering::Relaxed);
    node.until("the notice is cleared", async || node.view().await["reason"].is_null()).await;
}

#[tokio::test]
async fn the_try_command_masks_secrets_in_the_request_body() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK", records([1]));
    });
    let node = Node::start().await;
    let http =
        json!({ "url": upstream.url("http"), "body": r#"{"key": "{key}", "after": {position|0}}"#, "every": "1s" });
    let mut document = flow(json!({ "http": http }), json!({ "position": "/seq" }), json!({ "seq": "/seq" }));
    document["params"] = json!({ "key": { "env": "TOKEN" } });
    node.write("f.json", document.to_string());
    let (code, output) = node.cli("try f.json --records 1");
    assert!(code == 0 && output.contains(r#"{"key": "{key}", "after": 0}"#) && !output.contains(TOKEN), "{output}");
}
