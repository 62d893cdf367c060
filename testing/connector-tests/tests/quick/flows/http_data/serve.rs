//! Tests of the `serve` sink, through the interface that the API uses.

use std::sync::atomic::Ordering;

use serde_json::{Value, json};
use tenure_connector::{
    outlets::{ReadRefusal, ReadRequest, ServedBody},
    stop::Stop,
    world::World as _,
};
use tenure_document::{flow::reason::Code, moment::Moment};
use tenure_flow_rules::supervisor::Exit;
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpListener, TcpStream},
};

use super::{Run, TOKEN, accept, finite, responding, response, rest, until_closed};
use crate::{
    flows::upstream::{line, listen},
    support::{eventually, world},
};

fn numbered() -> Value {
    json!({ "ndjson": { "position": "/seq" } })
}

async fn tcp_feed() -> (TcpListener, Run) {
    let (listener, address) = listen().await;
    let source = json!({ "tcp": { "address": address, "hello": "FROM {position|0}\n" } });
    (listener, Run::serving(source, numbered()).await)
}

/// Connects a reader. Returns its response, the upstream's end of its source, and the hello.
async fn connect(listener: &TcpListener, run: &Run, position: &str) -> (ServedBody, TcpStream, String) {
    let body = run.read(position).await.unwrap();
    let mut upstream = listener.accept().await.unwrap().0;
    let hello = line(&mut upstream).await;
    (body, upstream, hello)
}

#[tokio::test]
async fn a_new_http_client_replaces_the_connected_client() {
    let (listener, run) = tcp_feed().await;
    assert_eq!(run.reason().code, Code::NoReader);
    let (mut first, mut upstream, hello) = connect(&listener, &run, "").await;
    assert_eq!((hello.as_str(), run.gauge.blocked()), ("FROM 0\n", None));

    let wrong = ReadRequest { token: "wrong", last_event_id: b"", wants_events: false };
    assert_eq!(run.request(wrong).await.err(), Some(ReadRefusal::WrongToken));
    assert!(matches!(run.read("1 TOPIC other").await, Err(ReadRefusal::BadPosition(_))));
    upstream.write_all(b"{\"seq\":1}\n").await.unwrap();
    assert_eq!(first.next().await.unwrap().unwrap(), "{\"seq\":1}\n", "a refused request replaces nobody");

    let (second, mut second_upstream, hello) = connect(&listener, &run, "41").await;
    assert_eq!((hello.as_str(), rest(first).await), ("FROM 41\n", (String::new(), false)));
    until_closed(&mut upstream).await;
    drop(second);
    until_closed(&mut second_upstream).await;
    eventually("the flow waits again", || run.gauge.blocked().is_some_and(|it| it.code == Code::NoReader)).await;
    assert!(!run.task.is_finished());
}

#[tokio::test]
async fn a_slow_http_client_does_not_delay_stopping_the_flow() {
    let (listener, mut run) = tcp_feed().await;
    let (body, mut upstream, _) = connect(&listener, &run, "").await;
    let records = format!("{{\"seq\":1,\"pad\":\"{}\"}}\n", "x".repeat(1000)).repeat(100);
    let writer = tokio::spawn(async move { while upstream.write_all(records.as_bytes()).await.is_ok() {} });
    let waited = || run.gauge.writing.elapsed(world().now());
    eventually("a write waits for the reader", || waited().is_some_and(|it| it.as_millis() > 300)).await;
    assert!(run.gauge.bytes.load(Ordering::Relaxed) < 4 << 20);
    run.stop.raise(Stop::Flush);
    assert_eq!(run.exit().await, Exit::Stopped);
    assert_eq!(rest(body).await, (String::new(), false), "queued records are not handed out after the stop");
    assert_eq!(run.read("").await.err(), Some(ReadRefusal::NotHere));
    writer.await.unwrap();
}

#[tokio::test]
async fn no_records_are_served_once_the_session_may_have_expired() {
    let (listener, run) = tcp_feed().await;
    let (body, mut upstream, _) = connect(&listener, &run, "").await;
    upstream.write_all(b"{\"seq\":1}\n").await.unwrap();
    eventually("the record is queued", || run.gauge.committed.load(Ordering::Relaxed) == 1).await;
    run.validity.set(Moment(0));
    assert_eq!(rest(body).await, (String::new(), false));
}

#[tokio::test]
async fn a_message_with_several_records_sets_the_sse_id_only_on_its_last_record() {
    let messages = "[{\"seq\":1}]\n[{\"seq\":2},{\"seq\":3}]\n[{\"seq\":4,\"ping\":true}]\n";
    let (url, _server) = responding(vec![response("200 OK", messages)]).await;
    let codec = json!({ "ndjson": { "position": "/seq", "each": "", "where": { "/ping": null } } });
    let run = Run::serving(finite(&url), codec).await;
    // A reader of plain lines could resume in the middle of a message, and would lose the rest of that message.
    assert_eq!(run.read("").await.err(), Some(ReadRefusal::NeedsEvents));
    let request = ReadRequest { token: TOKEN, last_event_id: b"", wants_events: true };
    let (headers, body) = run.request(request).await.unwrap();
    assert_eq!(headers["content-type"], "text/event-stream");
    let events = "id: 1\ndata: {\"seq\":1}\n\ndata: {\"seq\":2}\n\nid: 3\ndata: {\"seq\":3}\n\nid: 4\n\n";
    assert_eq!(rest(body).await, (events.to_owned(), true));
}

#[tokio::test]
async fn a_rejected_record_aborts_the_http_response_for_a_finite_feed() {
    for (is_finite, records) in [(true, "{\"seq\":1}\n"), (false, "{\"seq\":1}\n{\"seq\":2}\n")] {
        let (url, _server) = responding(vec![response("200 OK", "{\"seq\":1}\nbroken\n{\"seq\":2}\n")]).await;
        let run = Run::serving(json!({ "http": { "url": url }, "finite": is_finite }), numbered()).await;
        assert_eq!(rest(run.read("").await.unwrap()).await, (records.to_owned(), false));
        assert_eq!(run.reason().code, if is_finite { Code::Incomplete } else { Code::SourceClosed });
        let counts = [&run.gauge.committed, &run.gauge.rejected].map(|counter| counter.load(Ordering::Relaxed));
        assert_eq!(counts, [records.lines().count() as u64, 1]);
        assert!(std::fs::read_to_string(run.rejected.path().join("f.ndjson")).unwrap().contains("broken"));
    }
}

#[tokio::test]
async fn a_finite_feed_is_reported_as_incomplete_if_its_response_links_to_a_next_page() {
    let page = "{\"seq\":1}\n";
    let first_of_two = response("200 OK\r\nlink: </?page=2>; rel=\"next\"", page);
    let (url, _server) = responding(vec![first_of_two, response("200 OK", page)]).await;
    let run = Run::serving(finite(&url), numbered()).await;
    assert_eq!(rest(run.read("").await.unwrap()).await, (page.to_owned(), false));
    assert_eq!(run.reason().code, Code::Incomplete);
    assert_eq!(rest(run.read("").await.unwrap()).await, (page.to_owned(), true));
}

#[tokio::test]
async fn a_finite_feed_can_be_requested_again_after_it_fails_or_completes() {
    let good = response("200 OK", "{\"seq\":1}\n");
    let (url, _server) = responding(vec![response("500 Internal Server Error", ""), good.clone(), good]).await;
    let run =
        Run::serving(finite(&url), json!({ "ndjson": { "position": { "at": "/seq", "order": "increasing" } } })).await;
    assert_eq!(run.read("").await.err(), Some(ReadRefusal::SourceFailed));
    assert_eq!(run.reason().code, Code::SourceFailed);
    for _ in 0..2 {
        assert_eq!(rest(run.read("").await.unwrap()).await, ("{\"seq\":1}\n".to_owned(), true));
    }
    assert_eq!(run.reason().code, Code::NoReader);
}

#[tokio::test]
async fn the_bytes_codec_serves_at_most_16_clients_at_once() {
    let (listener, address) = listen().await;
    let run = Run::serving(finite(&format!("http://{address}")), json!({ "bytes": {} })).await;
    let open = async || {
        let respond = async {
            let (mut upstream, _) = accept(&listener).await;
            upstream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\na").await.unwrap();
            upstream
        };
        let (body, upstream) = tokio::join!(run.read(""), respond);
        (body.unwrap(), upstream)
    };
    let mut readers = Vec::new();
    for _ in 0..16 {
        readers.push(open().await);
    }
    assert_eq!(run.read("").await.err(), Some(ReadRefusal::Busy));
    let (cut_off, upstream) = readers.pop().unwrap();
    drop(upstream);
    assert_eq!(rest(cut_off).await, ("a".to_owned(), false));
    readers.push(open().await);
    for (body, mut upstream) in readers {
        upstream.write_all(b"b").await.unwrap();
        assert_eq!(rest(body).await, ("ab".to_owned(), true));
    }
}
