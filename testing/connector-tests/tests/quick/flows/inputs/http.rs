//! Tests of edge cases in HTTP sources and in server-sent event streams.

use serde_json::{Value, json};
use tenure_document::flow::reason::Code;
use tenure_testbed::upstream::{Upstream, header};

use super::{Run, flow};

const EVENTS: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n";

fn polled(upstream: &Upstream, columns: Value) -> Value {
    flow(json!({ "http": { "url": upstream.url("http"), "every": "1s" } }), json!({}), columns)
}

fn events(upstream: &Upstream) -> Value {
    let source = json!({ "http": { "url": upstream.url("http"), "events": true } });
    flow(source, json!({ "position": "/id" }), json!({ "data": "/data" }))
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
    let run = Run::start(&events(&upstream));
    run.until("the third request", || upstream.requests().len() >= 3).await;
    let requests = upstream.requests();
    let ids: Vec<_> = requests.iter().map(|head| header(head, "last-event-id")).collect();
    assert_eq!(ids, [None, Some("100"), None]);
}

#[tokio::test]
async fn an_unsupported_content_encoding_is_named_in_the_error() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK\r\ncontent-encoding: br", b"\x1f\x8b\x08\n");
    });
    let run = Run::start(&polled(&upstream, json!({})));
    run.failure("the encoding br").await;
    assert_eq!(run.rejected(), [""; 0]);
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
    let run = Run::start(&document);
    assert_eq!(run.rows("n", 2).await, ["1", "2"]);
    assert_eq!(run.rejected(), [""; 0]);
    assert!(upstream.requests()[2].starts_with("GET /?after=1 "), "{:?}", upstream.requests());
    assert_eq!(run.failure("responded with an HTML page").await, Code::SourceFailed);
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
    let run = Run::start(&document);
    assert_eq!(run.rows("seq", 1).await[0], "1");
    assert_eq!(run.rows("seq", 3).await, ["1", "2", "3"]);
    assert_eq!((run.rejected(), upstream.connections()), (Vec::new(), 2));
}
