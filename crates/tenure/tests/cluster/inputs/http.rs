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
async fn a_server_sent_event_without_data_still_advances_the_position() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        match client.number {
            0 => drop(client.send(EVENTS).send("id: 100\n\n")),
            1 => drop(client.send(EVENTS).send("id\ndata: a\n\n")),
            _ => client.send(EVENTS).wait(),
        }
    });
    let node = Node::running(&events(&upstream)).await;
    node.until("the third request", async || upstream.requests().len() >= 3).await;
    let requests = upstream.requests();
    let ids: Vec<_> = requests.iter().map(|head| header(head, "last-event-id")).collect();
    assert_eq!(ids, [None, Some("100"), None]);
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
async fn an_unsupported_content_encoding_is_named_in_the_error() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK\r\ncontent-encoding: br", b"\x1f\x8b\x08\n");
    });
    let node = Node::running(&polled(&upstream, json!({}))).await;
    node.reports("the encoding br").await;
    assert_eq!(node.rejected(), [""; 0]);
}

#[tokio::test]
async fn an_html_error_page_is_recognised_by_its_body_rather_than_its_content_type() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        let body = match client.number {
            0 => "1,a\n",
            1 => "<!DOCTYPE html>\n<html>\n<p>Sorry, back soon</p>\n</html>\n",
            2 => "2,b\n",
            _ => "",
        };
        client.respond("200 OK\r\ncontent-type: text/html; charset=UTF-8", body);
    });
    let source = json!({ "http": { "url": upstream.url("http") + "?after={position|0}", "every": "1s" } });
    let mut document = flow(source, json!({}), json!({ "n": "/n" }));
    document["codec"] = json!({ "csv": { "fields": ["n", "v"], "position": "/n" } });
    let node = Node::running(&document).await;
    assert_eq!(node.rows("n", 2).await, ["1", "2"]);
    assert_eq!(node.rejected(), [""; 0]);
    assert!(upstream.requests()[2].starts_with("GET /?after=1 "), "{:?}", upstream.requests());
    assert_eq!(node.reports("responded with an HTML page").await["code"], "source_failed");
}

#[tokio::test]
async fn json_and_ndjson_are_parsed_even_if_the_content_type_is_text_plain() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        if client.number == 0 {
            let page = format!("{:#}", json!({ "items": [{ "seq": 1 }, { "seq": 2 }] }));
            return client.respond("200 OK\r\ncontent-type: text/plain", page);
        }
        client.send("HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\n\r\n{\"items\":[{\"seq\":3}]}\n").wait();
    });
    let mut document = polled(&upstream, json!({ "seq": "/seq" }));
    document["codec"]["ndjson"]["each"] = json!("/items");
    let node = Node::running(&document).await;
    assert_eq!(node.rows("seq", 1).await[0], "1");
    assert_eq!(node.rows("seq", 3).await, ["1", "2", "3"]);
    assert_eq!((node.rejected(), upstream.connections()), (Vec::new(), 2));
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
