//! Tests how the HTTP client and the `http` source reuse connections.

use std::{
    convert::Infallible,
    io::Read as _,
    pin::Pin,
    sync::Barrier,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use hyper::{
    Request,
    body::{Body, Frame},
};
use serde_json::{Value, json};
use tenure_connector::source::Opener as _;
use tenure_document::flow::{Reason, reason::Code};
use tenure_net::{
    http::{ConnectionPool, HttpClient, IDLE_TIMEOUT, RequestBody, Route, Timeouts},
    oauth2::{ClientCredentials, TokenClient, TokenRequest},
    reach::Reach,
};
use tenure_testbed::upstream::{Upstream, UpstreamClient, header};
use tokio::{io::AsyncWriteExt as _, runtime::Builder, sync::mpsc, time::timeout};

use super::{accept, response, until_closed};
use crate::{
    flows::{
        sources::{drain, sources},
        upstream::listen,
    },
    support::{TIMEOUT, eventually, spec},
};

/// Starts a server that calls `respond` with the number of each request on its connection. The server closes the
/// connection if `respond` returns false.
fn persistent(respond: impl Fn(&mut UpstreamClient, usize) -> bool + Send + Sync + 'static) -> Upstream {
    Upstream::start(move |mut client| {
        let mut number = 0;
        while !client.request().is_empty() && respond(&mut client, number) {
            number += 1;
        }
    })
}

/// Responds with the number of the connection.
fn identify(client: &mut UpstreamClient) -> bool {
    client.send(response("200 OK", &client.number.to_string()));
    true
}

/// Returns the number of connections that the client has closed.
fn closed(upstream: &Upstream) -> usize {
    upstream.requests().iter().filter(|request| request.is_empty()).count()
}

fn direct() -> Route {
    Route::direct(Reach::anywhere(), None)
}

async fn fetch(pool: &ConnectionPool, method: &str, url: &str) -> Result<String, Reason> {
    let request = Request::builder().method(method).uri(url).body(RequestBody::default()).unwrap();
    let mut response = pool.send(request, None).await?;
    let mut text = Vec::new();
    while let Some(chunk) = response.body_mut().next().await.unwrap() {
        text.extend(chunk);
    }
    Ok(String::from_utf8(text).unwrap())
}

async fn get(pool: &ConnectionPool, upstream: &Upstream) -> String {
    timeout(TIMEOUT, fetch(pool, "GET", &upstream.url("http"))).await.unwrap().unwrap()
}

/// Reads `count` complete responses with a flow that has a database sink.
async fn poll(source: Value, count: usize) {
    let sink = json!({ "sqlite": { "path": "unused.db", "table": "t" } });
    let flow = spec(&json!({ "id": "f", "source": source, "codec": { "ndjson": {} }, "sink": sink }).to_string());
    let sources = sources();
    for _ in 0..count {
        let mut source = sources.open(&flow, None).await.unwrap();
        let (_, reason) = drain(&mut *source).await;
        assert!(source.ending().is_complete, "{reason}");
    }
}

/// Moves the clock forwards without letting it skip over the waits for sockets.
async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn ten_polls_use_one_connection() {
    let upstream = persistent(|client, number| {
        client.send(match number % 3 {
            0 => "HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\n{}\n",
            1 => "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\n{}\n\r\n0\r\nx-sum: 1\r\n\r\n",
            _ => "HTTP/1.1 304 Not Modified\r\n\r\n",
        });
        true
    });
    poll(json!({ "http": { "url": upstream.url("http"), "every": "1s" } }), 10).await;
    assert_eq!(upstream.connections(), 1);
}

#[tokio::test]
async fn polls_through_a_forwarding_proxy_use_one_connection_and_log_in_each_time() {
    let proxy = persistent(|client, _| identify(client));
    let http =
        json!({ "url": "http://feed.test/a", "every": "1s", "proxy": { "value": format!("u:p@{}", proxy.address) } });
    poll(json!({ "http": http }), 3).await;
    assert_eq!(proxy.connections(), 1);
    for request in &proxy.requests()[..3] {
        assert!(request.starts_with("GET http://feed.test/a HTTP/1.1"), "{request}");
        assert_eq!(header(request, "proxy-authorization"), Some("Basic dTpw"));
    }
}

#[tokio::test]
async fn strict_flows_and_rare_polls_do_not_keep_their_connections() {
    for (every, readers) in [("1s", json!("one")), ("1m", Value::Null)] {
        let upstream = persistent(|client, _| identify(client));
        poll(json!({ "http": { "url": upstream.url("http"), "every": every }, "readers": readers }), 3).await;
        assert_eq!(upstream.connections(), 3, "{every}");
        assert_eq!(header(&upstream.requests()[0], "connection"), Some("close"));
    }
}

#[tokio::test]
async fn a_poll_is_repeated_on_a_new_connection_if_the_server_ends_the_reused_one() {
    for farewell in ["", "HTTP/1.1 408 Request Timeout\r\ncontent-length: 0\r\n\r\n", "left over\r\n\r\n"] {
        let upstream = persistent(move |client, number| {
            if number > 0 {
                client.send(farewell);
            }
            number == 0 && identify(client)
        });
        poll(json!({ "http": { "url": upstream.url("http"), "every": "1s", "body": "{}" } }), 3).await;
        let requests = upstream.requests().into_iter().filter(|it| header(it, "content-length") == Some("2"));
        assert_eq!((upstream.connections(), requests.count()), (3, 5), "{farewell}");
    }
}

#[tokio::test]
async fn a_request_is_not_repeated_on_another_stale_connection() {
    let together = Barrier::new(3);
    let upstream = persistent(move |client, number| {
        if client.number < 3 && number == 0 {
            together.wait();
        }
        number == 0 && identify(client)
    });
    let pool = HttpClient::default().pool(direct());
    join_all((0..3).map(|_| get(&pool, &upstream))).await;
    assert_eq!(get(&pool, &upstream).await, "3");
    assert_eq!(upstream.requests().len(), 5);
}

#[tokio::test]
async fn a_post_request_that_the_server_may_have_handled_is_not_repeated() {
    let upstream = persistent(|client, _| client.number > 0 && identify(client));
    let pool = HttpClient::default().pool(direct());
    assert_eq!(fetch(&pool, "GET", &upstream.url("http")).await.unwrap_err().code, Code::SourceClosed);
    assert_eq!(upstream.connections(), 1, "a failure of a new connection is reported");

    let upstream = persistent(|client, number| number == 0 && identify(client));
    get(&pool, &upstream).await;
    // The request fails on the idle connection, or gets a new one if this test was delayed.
    let _either = fetch(&pool, "POST", &upstream.url("http")).await;
    assert_eq!(upstream.requests().iter().filter(|request| request.starts_with("POST")).count(), 1);
}

#[tokio::test]
async fn a_post_request_avoids_a_connection_that_the_server_may_be_about_to_close() {
    let upstream = persistent(|client, number| number == 0 && identify(client));
    let pool = HttpClient::default().pool(direct());
    get(&pool, &upstream).await;
    skip(Duration::from_secs(2)).await;
    assert_eq!(fetch(&pool, "POST", &upstream.url("http")).await.unwrap(), "1");
}

#[tokio::test]
async fn an_idle_connection_that_the_server_has_closed_is_released_without_a_further_request() {
    let (listener, address) = listen().await;
    let (pool, url) = (HttpClient::default().pool(direct()), format!("http://{address}/"));
    let server = async {
        let (mut stream, _) = accept(&listener).await;
        stream.write_all(response("200 OK", "a").as_bytes()).await.unwrap();
        stream
    };
    let (text, mut stream) = tokio::join!(fetch(&pool, "GET", &url), server);
    assert_eq!(text.unwrap(), "a");
    stream.shutdown().await.unwrap();
    tokio::time::pause();
    tokio::time::sleep(IDLE_TIMEOUT / 2).await;
    // This read blocks the runtime, so the connection cannot be closed any later.
    let mut stream = stream.into_std().unwrap();
    stream.set_nonblocking(false).and_then(|()| stream.set_read_timeout(Some(TIMEOUT))).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}

#[tokio::test]
async fn a_connection_is_closed_when_it_has_been_idle_for_too_long_or_is_too_old() {
    let upstream = persistent(|client, _| identify(client));
    let pool = HttpClient::default().pool(direct());
    let mut connections = String::new();
    for _ in 0..5 {
        connections += &get(&pool, &upstream).await;
        skip(Duration::from_secs(31)).await;
    }
    assert_eq!(connections, "00001");
    skip(IDLE_TIMEOUT).await;
    eventually("both connections are closed", || closed(&upstream) == 2).await;
}

#[tokio::test]
async fn only_equal_routes_share_a_connection() {
    let (upstream, client) = (persistent(|client, _| identify(client)), HttpClient::default());
    let mut with_certificate = direct();
    with_certificate.files.certificate = Some("client.pem".to_owned());
    let listed = Route::direct(Reach::public_and(&["127.0.0.1/32".to_owned()]), None);
    let mut connections = String::new();
    for route in [direct(), with_certificate, listed.clone(), direct(), listed] {
        connections += &get(&client.pool(route), &upstream).await;
    }
    assert_eq!(connections, "01202");
    let public_only = client.pool(Route::direct(Reach::public_and(&[]), None));
    assert_eq!(fetch(&public_only, "GET", &upstream.url("http")).await.unwrap_err().code, Code::SourceUnreachable);
}

#[test]
fn a_connection_is_not_reused_by_another_runtime() {
    let (upstream, pool) = (persistent(|client, _| identify(client)), HttpClient::default().pool(direct()));
    let runtimes = [(); 2].map(|()| Builder::new_current_thread().enable_all().build().unwrap());
    assert_eq!([0, 1, 0].map(|index| runtimes[index].block_on(get(&pool, &upstream))), ["0", "1", "0"]);
}

#[tokio::test]
async fn dropping_an_unfinished_body_closes_its_connection() {
    let upstream = persistent(|client, _| {
        client.send("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\na");
        true
    });
    let pool = HttpClient::default().pool(direct());
    let request = Request::get(upstream.url("http")).body(RequestBody::default()).unwrap();
    let mut body = pool.send(request, None).await.unwrap().into_body();
    assert_eq!(body.next().await.unwrap().unwrap(), "a");
    drop(body);
    eventually("the connection is closed", || closed(&upstream) == 1).await;
}

#[tokio::test]
async fn the_path_and_the_query_are_sent_unchanged() {
    let (upstream, pool) = (persistent(|client, _| identify(client)), HttpClient::default().pool(direct()));
    for (written, sent) in [("", "/"), ("?a", "/?a"), ("/?", "/?"), ("//a/../%2e%2F?b=%zz&", "//a/../%2e%2F?b=%zz&")] {
        fetch(&pool, "GET", &format!("http://{}{written}", upstream.address)).await.unwrap();
        assert_eq!(upstream.requests().last().unwrap().split(' ').nth(1), Some(sent));
    }
}

struct ChannelBody(mpsc::Receiver<Bytes>);

impl Body for ChannelBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}

#[tokio::test]
async fn the_response_timeout_starts_at_the_end_of_a_streamed_body() {
    let ((listener, address), (chunks, body)) = (listen().await, mpsc::channel(1));
    let request = Request::post(format!("http://{address}/")).body(RequestBody::streamed(ChannelBody(body))).unwrap();
    let timeouts = Timeouts { connect: TIMEOUT, response: Duration::from_millis(100) };
    let pool = HttpClient::default().pool(direct());
    let sending = tokio::spawn(async move { pool.send(request, Some(timeouts)).await.map(drop) });
    let (mut stream, _) = accept(&listener).await;
    skip(Duration::from_secs(60)).await;
    for chunk in ["a", "b"] {
        chunks.send(chunk.into()).await.unwrap();
    }
    drop(chunks);
    assert_eq!(until_closed(&mut stream).await, b"1\r\na\r\n1\r\nb\r\n0\r\n\r\n");
    assert_eq!(sending.await.unwrap().unwrap_err().code, Code::SourceUnreachable);
}

#[tokio::test]
async fn a_request_times_out_if_the_server_stops_reading_its_streamed_body() {
    let ((_listener, address), (chunks, body)) = (listen().await, mpsc::channel(64));
    let chunk = Bytes::from(vec![0; 1 << 20]);
    (0..64).for_each(|_| chunks.try_send(chunk.clone()).unwrap());
    let request = Request::post(format!("http://{address}/")).body(RequestBody::streamed(ChannelBody(body))).unwrap();
    let timeouts = Timeouts { connect: TIMEOUT, response: Duration::from_millis(100) };
    let pool = HttpClient::default().pool(direct());
    let reason = timeout(TIMEOUT, pool.send(request, Some(timeouts))).await.unwrap().map(drop).unwrap_err();
    assert!(reason.detail.contains("no response within"), "{reason}");
}

#[tokio::test]
async fn a_token_error_does_not_repeat_the_client_secret() {
    for (error, quoted) in [("invalid_client", " (invalid_client)"), ("bad_hunter", ""), ("aHVudGVy", "")] {
        let endpoint = Upstream::start(move |mut client| {
            let (_, form) = client.request_with_body();
            client.respond("401 Unauthorized", json!({ "error": error, "error_description": form }).to_string());
        });
        let credentials = ClientCredentials::in_body(endpoint.url("http"), "me".to_owned(), "hunter".to_owned(), None);
        let (client, request) =
            (TokenClient::new(HttpClient::default()), TokenRequest::new(credentials, direct(), TIMEOUT));
        let detailed = client.token(&request.clone().with_detailed_errors(), None).await.unwrap_err();
        assert!(detailed.detail.contains("grant_type"), "{detailed}");
        let reason = client.token(&request, None).await.unwrap_err();
        assert!(reason.detail.ends_with(&format!("responded with 401 Unauthorized{quoted}")), "{reason}");
    }
}
