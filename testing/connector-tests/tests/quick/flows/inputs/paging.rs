//! Tests of the `http` source with APIs: pages, `ETag` and request bodies.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use tenure_document::flow::reason::Code;
use tenure_testbed::upstream::{Upstream, header};

use super::{Run, flow, gzip, numbers, records};

const JSON: &str = "200 OK\r\ncontent-type: application/json";
const TOKEN: &str = "made-up-token-4711";
/// The number of pages of the test API. Every fourth page is empty, and the others have ten records each.
const PAGES: u64 = 39;
const RECORDS: u64 = 290;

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

fn posting(url: String, body: &str) -> Value {
    let source = json!({ "http": { "url": url, "body": body, "every": "1s" } });
    let mut document = flow(source, json!({ "position": "/seq" }), json!({ "seq": "/seq" }));
    document["params"] = json!({ "key": { "value": TOKEN } });
    document
}

#[tokio::test]
async fn the_next_page_is_requested_without_waiting_for_the_poll_interval() {
    let upstream = Upstream::start(|mut client| {
        let number = requested_page(&client.request());
        client.respond(JSON, page(number));
    });
    let mut document = paged(&upstream, Some("1h"));
    document["sink"]["sqlite"]["linger"] = json!("60s");
    let run = Run::start(&document);
    assert_eq!(run.rows("seq", RECORDS as usize).await, numbers(RECORDS));
    let requested: Vec<u64> = upstream.requests().iter().map(|request| requested_page(request)).collect();
    assert_eq!(requested, Vec::from_iter(0..PAGES));
    assert_eq!(run.exits(), []);
}

#[tokio::test]
async fn a_finite_flow_fails_if_pagination_cannot_advance_to_the_next_page() {
    for (body, expected) in [
        (json!({ "items": [], "next": "c1", "has_more": true }), "the position did not change"),
        (json!({ "ok": false, "error": "token_revoked" }), "not a page of records"),
    ] {
        let upstream = Upstream::start(move |mut client| {
            client.request();
            client.respond(JSON, body.to_string());
        });
        let run = Run::start(&paged(&upstream, None));
        assert_eq!(run.failure(expected).await, Code::SourceFailed);
    }
}

#[tokio::test]
async fn the_etag_of_one_page_is_not_sent_in_the_request_for_another_page() {
    let upstream = Upstream::start(|mut client| {
        let request = client.request();
        let head = "etag: W/\"1\"\r\ncontent-encoding: gzip";
        if header(&request, "if-none-match") == Some("W/\"1\"") {
            return client.respond(&format!("304 Not Modified\r\n{head}"), "");
        }
        let page = match requested_page(&request) {
            0 => json!({ "items": [{ "seq": 1 }], "next": "c1", "has_more": true }),
            _ => json!({ "items": [{ "seq": 2 }], "next": null, "has_more": false }),
        };
        client.respond(&format!("{JSON}\r\n{head}"), gzip(page.to_string()));
    });
    let run = Run::start(&paged(&upstream, Some("1s")));
    run.until("the fifth request", || upstream.requests().len() >= 5).await;
    assert_eq!(run.select("seq", "t"), numbers(2));
    assert_eq!(run.exits(), []);
}

#[tokio::test]
async fn quotes_in_a_page_cursor_are_escaped_in_a_json_request_body() {
    let upstream = Upstream::start(|mut client| {
        let (_, body) = client.request_with_body();
        let after = serde_json::from_str::<Value>(&body).unwrap()["after"].take();
        let number = if after.is_null() { 0 } else { after.as_str().unwrap()["\"\\c".len()..].parse().unwrap() };
        client.respond(JSON, page(number).replace(r#""next": "c"#, r#""next": "\"\\c"#));
    });
    let mut document = paged(&upstream, None);
    document["source"]["http"]["url"] = json!(upstream.url("http"));
    document["source"]["http"]["body"] = json!(r#"{"after": {position|null}}"#);
    let run = Run::start(&document);
    run.completes().await;
    assert_eq!(run.select("seq", "t"), numbers(RECORDS));
    let request = &upstream.requests()[0];
    assert!(request.starts_with("POST / ") && header(request, "content-type") == Some("application/json"), "{request}");
}

#[tokio::test]
async fn a_post_request_never_has_an_if_none_match_header() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK\r\netag: \"1\"", "");
    });
    let run = Run::start(&posting(upstream.url("http"), "after={position}"));
    run.until("the third request", || upstream.requests().len() >= 3).await;
    for request in upstream.requests() {
        assert_eq!(header(&request, "if-none-match"), None);
        assert_eq!(header(&request, "content-type"), Some("application/x-www-form-urlencoded"));
    }
}

#[tokio::test]
async fn a_request_body_is_not_sent_to_another_server_after_a_redirect() {
    let other = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK", records([1]));
    });
    let (elsewhere, bodies) = (other.url("http"), Arc::new(Mutex::new(Vec::new())));
    let received = Arc::clone(&bodies);
    let upstream = Upstream::start(move |mut client| {
        let (head, body) = client.request_with_body();
        received.lock().unwrap().push(body);
        match head.split(' ').nth(1).unwrap_or_default() {
            "/moved" => client.respond("308 Permanent Redirect\r\nlocation: /307", ""),
            path => client.respond(&format!("{} Redirect\r\nlocation: {elsewhere}", path.trim_matches('/')), ""),
        }
    });
    let document = |path: &str| posting(upstream.url("http") + path, "key={key}&after={position|0}");
    let run = Run::start(&document("moved"));
    run.failure("the body is sent only to the server in the flow's URL").await;
    assert_eq!(bodies.lock().unwrap()[1], format!("key={TOKEN}&after=0"));
    let run = Run::start(&document("302"));
    run.failure("would omit the body with the position").await;
    assert_eq!(other.requests(), [""; 0]);

    let run = Run::start(&document("303"));
    run.rows("seq", 1).await;
    let request = &other.requests()[0];
    assert!(request.starts_with("GET / ") && !request.contains("content-"), "{request}");
}
