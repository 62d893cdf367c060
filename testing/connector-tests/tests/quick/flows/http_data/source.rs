//! Tests of the `http` source's options `finite`, `path`, `method` and `reach`.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use serde_json::json;
use tenure_connector::outlets::ReadRefusal;
use tenure_document::flow::reason::Code;
use tenure_flow_rules::supervisor::Exit;
use tenure_testbed::upstream::Upstream;

use super::{Run, finite, responding, response, rest};
use crate::support::eventually;

#[tokio::test]
async fn the_gauge_shows_whether_a_polled_source_is_between_two_requests() {
    // The first flow cannot resume, and so has another kind of reader.
    for (query, codec) in [("", json!({})), ("?after={position|0}", json!({ "position": "/n" }))] {
        let [should_stall, has_stalled] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
        let flags = [&should_stall, &has_stalled].map(Arc::clone);
        let upstream = Upstream::start(move |mut client| {
            while !client.request().is_empty() {
                let stalls = flags[0].load(Relaxed);
                let length = if stalls { 99 } else { 8 };
                client.send(format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{{\"n\":1}}\n"));
                flags[1].store(stalls, Relaxed);
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let sink = json!({ "sqlite": { "path": dir.path().join("f.db"), "table": "t" } });
        let source = json!({ "http": { "url": upstream.url("http") + query, "every": "1s" } });
        let run = Run::start(source, json!({ "ndjson": codec }), sink);
        let is_between = || run.gauge.is_between_requests.load(Relaxed);
        eventually("the pause after a response", is_between).await;
        should_stall.store(true, Relaxed);
        eventually("a response that lasts", || has_stalled.load(Relaxed) && !is_between()).await;
    }
}

#[tokio::test]
async fn a_finite_feed_fails_if_its_http_response_may_be_truncated() {
    let chunked = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\na\nb\r\n";
    let cases = [
        (response("200 OK", "a\nb"), "a\nb\n", None),
        (format!("{chunked}0\r\n\r\n"), "a\nb\n", None),
        ("HTTP/1.1 204 No Content\r\n\r\n".to_owned(), "", None),
        (chunked.to_owned(), "a\n", Some("cut off")),
        ("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\na\nb".to_owned(), "a\n", Some("cut off")),
        ("HTTP/1.1 200 OK\r\n\r\na\nb".to_owned(), "a\n", Some("may be incomplete")),
    ];
    for (sent, records, problem) in cases {
        let (url, _server) = responding(vec![sent.clone()]).await;
        let run = Run::serving(finite(&url), json!({ "lines": {} })).await;
        assert_eq!(rest(run.read("").await.unwrap()).await, (records.to_owned(), problem.is_none()), "{sent}");
        if let Some(problem) = problem {
            assert!(
                run.reason().code == Code::SourceClosed && run.reason().detail.contains(problem),
                "{}",
                run.reason()
            );
        }
    }
}

#[tokio::test]
async fn the_last_event_of_a_finite_feed_is_stored_even_without_a_trailing_blank_line() {
    let (url, _server) =
        responding(vec![response("200 OK\r\ncontent-type: text/event-stream", "data: 1\n\ndata: 2")]).await;
    let dir = tempfile::tempdir().unwrap();
    let sink = json!({ "sqlite": { "path": dir.path().join("f.db"), "table": "t" } });
    let source = json!({ "http": { "url": url, "events": true }, "finite": true });
    let mut run = Run::start(source, json!({ "ndjson": {} }), sink);
    assert_eq!(run.exit().await, Exit::Finished);
    let database = rusqlite::Connection::open(dir.path().join("f.db")).unwrap();
    assert_eq!(database.query_row("SELECT count(*) FROM t", [], |row| row.get::<_, i64>(0)).unwrap(), 2);
}

#[tokio::test]
async fn a_request_uses_the_configured_method_and_path() {
    let see_other = response("303 See Other\r\nlocation: /result", "");
    let (url, server) = responding(vec![see_other, response("200 OK", ""), response("200 OK", "")]).await;
    let http = json!({ "url": format!("{url}/api/"), "path": "/a%2fb/{x}?v=1", "method": "post",
                       "headers": { "Last-Event-ID": "{position}" } });
    let run = Run::serving(json!({ "http": http, "finite": true }), json!({ "ndjson": { "position": "/seq" } })).await;
    for position in ["", "7"] {
        assert!(rest(run.read(position).await.unwrap()).await.1);
    }
    let requests = server.await.unwrap();
    assert!(requests[0].starts_with("post /api/a%2fb/%7bx%7d?v=1 http/1.1"), "{}", requests[0]);
    assert!(requests[0].contains("content-length: 0\r\n") && !requests[0].contains("last-event-id"), "{}", requests[0]);
    assert!(requests[1].starts_with("get /result "), "{}", requests[1]);
    assert!(requests[2].contains("last-event-id: 7\r\n"), "{}", requests[2]);
}

#[tokio::test]
async fn a_secret_url_path_is_omitted_from_errors_even_if_the_upstream_echoes_it() {
    let (url, server) = responding(vec![response("404 Not Found\r\nlocation: /k3y/", "no &#47;k3y here")]).await;
    let run =
        Run::serving(json!({ "http": { "url": url, "path": { "value": "/k3y" } } }), json!({ "lines": {} })).await;
    assert_eq!(run.read("").await.err(), Some(ReadRefusal::SourceFailed));
    assert!(server.await.unwrap()[0].starts_with("get /k3y "));
    assert_eq!(run.reason().detail, format!("{url} responded with 404 Not Found"));
}

#[tokio::test]
async fn the_network_allowlist_applies_to_the_first_connection_and_every_redirect() {
    let (other, other_server) = responding(vec![response("200 OK", "private\n")]).await;
    let redirect = |to: &str| response(&format!("302 Found\r\nlocation: {to}"), "");
    let (url, _server) = responding(vec![redirect("/moved"), response("200 OK", "a\n"), redirect(&other)]).await;
    let within = async |network: &str| {
        Run::serving(json!({ "http": { "url": url, "reach": [network] }, "finite": true }), json!({ "lines": {} }))
            .await
    };
    let (unlisted, listed) = (within("10.0.0.0/8").await, within("127.0.0.0/8").await);
    assert_eq!(unlisted.read("").await.err(), Some(ReadRefusal::SourceFailed));
    assert_eq!(rest(listed.read("").await.unwrap()).await, ("a\n".to_owned(), true));
    assert_eq!(listed.read("").await.err(), Some(ReadRefusal::SourceFailed));
    for run in [unlisted, listed] {
        assert!(run.reason().detail.contains("outside the allowed networks"), "{}", run.reason());
    }
    assert!(!other_server.is_finished(), "the other server received no request");
}
