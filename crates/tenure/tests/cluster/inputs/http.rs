//! Tests of edge cases in HTTP sources and server-sent event streams.

use std::{thread::sleep, time::Duration};

use serde_json::{Value, json};
use tenure_testbed::upstream::{Upstream, header};

use super::node::{Node, flow, records};

const EVENTS: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n";

fn polled(upstream: &Upstream, columns: Value) -> Value {
    flow(json!({ "http": { "url": upstream.url("http"), "every": "1s" } }), json!({}), columns)
}

fn events(upstream: &Upstream) -> Value {
    let source = json!({ "http": { "url": upstream.url("http"), "events": true } });
    flow(source, json!({ "position": "/id" }), json!({ "data": "/data" }))
}

#[tokio::test]
async fn raising_the_response_timeout_lets_a_slow_long_poll_succeed() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        sleep(Duration::from_secs(12));
        client.respond("200 OK", records([1]));
    });
    let mut document = polled(&upstream, json!({ "seq": "/seq" }));
    let without = Node::running(&document).await;
    document["source"]["http"]["response_timeout"] = json!("40s");
    assert_eq!(Node::running(&document).await.rows("seq", 1).await[0], "1");
    without.reports("connected, but no response within 10s").await;
}

#[tokio::test]
async fn the_retry_field_of_a_server_sent_event_sets_the_delay_for_all_later_reconnects() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        let (retry, id) = (if client.number == 0 { "retry: 3000\n" } else { "" }, client.number);
        client.send(EVENTS).send(format!("{retry}id: {id}\ndata: a\n\n"));
    });
    let node = Node::running(&events(&upstream)).await;
    node.until("the third request", async || upstream.times().len() >= 3).await;
    let times = upstream.times();
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] > Duration::from_millis(2900)), "{times:?}");
}

#[tokio::test]
async fn a_polled_response_is_not_stored_again_while_its_etag_is_unchanged() {
    let upstream = Upstream::start(|mut client| {
        if header(&client.request(), "if-none-match") == Some("\"1\"") {
            return client.respond("304 Not Modified", "");
        }
        let head = "200 OK\r\netag: \"1\"\r\ncontent-type: application/json; charset=iso-8859-1";
        client.respond(head, b"{\"city\":\"K\xf6ln\"}");
    });
    let mut document = polled(&upstream, json!({ "city": "/city" }));
    document["supervision"] = json!({ "freshness": "6s" });
    let node = Node::running(&document).await;
    node.until("the tenth poll", async || upstream.requests().len() >= 10).await;
    assert_eq!(node.view().await["reason"], Value::Null, "an unchanged response is a sign of life");
    assert_eq!(node.select("city", "t"), ["Köln"]);
    assert_eq!(header(&upstream.requests()[0], "connection"), None);
}

#[tokio::test]
async fn a_finite_flow_completes_with_a_warning_if_the_body_suggests_further_pages() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK\r\ncontent-type: application/json", r#"{"total_count":5000,"items":[{"seq":1}]}"#);
    });
    let mut document = polled(&upstream, json!({ "seq": "/seq" }));
    document["source"] = json!({ "http": { "url": upstream.url("http") }, "finite": true });
    document["codec"] = json!({ "ndjson": { "each": "/items" } });
    let node = Node::running(&document).await;
    node.until("the flow completes", async || node.view().await["reason"]["code"] == "completed").await;
    node.reports("total_count").await;
}

#[tokio::test]
async fn a_flow_that_reads_only_the_first_page_of_a_paginated_response_reports_a_problem() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK\r\nlink: </items?page=2&token=made-up>; rel=\"next\"", records(1..=2));
    });
    let link = format!("<{}items?page=2&token=...>", upstream.url("http"));
    let mut document = polled(&upstream, json!({ "seq": "/seq" }));
    let polling = Node::running(&document).await;
    document["source"] = json!({ "http": { "url": upstream.url("http") }, "finite": true });
    let finite = Node::running(&document).await;
    finite
        .until("the feed has ended", async || {
            matches!(finite.view().await["reason"]["code"].as_str(), Some("completed" | "incomplete"))
        })
        .await;
    assert_eq!(finite.view().await["reason"]["code"], "incomplete");
    finite.reports(&link).await;
    assert_eq!(finite.select("seq", "t"), ["1", "2"]);
    assert_eq!(finite.view().await["state"], "terminated", "a flow that still runs would store the page again");
    assert_eq!(polling.reports(&link).await["code"], "notice");

    document["source"]["http"]["ignore_next_link"] = json!(true);
    let finite = Node::running(&document).await;
    finite.until("the flow completes", async || finite.view().await["reason"]["code"] == "completed").await;
    assert_eq!(finite.select("seq", "t"), ["1", "2"]);
}
