//! Tests of the `bytes` codec with an `http` sink.

use std::{sync::atomic::Ordering, time::Duration};

use serde_json::{Value, json};
use tenure_connector::{stop::Stop, world::World as _};
use tenure_document::moment::Moment;
use tenure_flow_rules::supervisor::Exit;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::sleep,
};

use super::{Run, accept, finite, responding, response, until_closed};
use crate::{flows::upstream::listen, support::world};

const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n";

/// Starts a copy from `url`. `sink` has the sink's options other than its URL. Returns the receiver's listener.
async fn copy(url: &str, mut sink: Value) -> (Run, TcpListener) {
    let (receiver, address) = listen().await;
    sink["url"] = json!(format!("http://{address}/in"));
    (Run::start(finite(url), json!({ "bytes": {} }), json!({ "http": sink })), receiver)
}

async fn read(stream: &mut TcpStream, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await.unwrap();
    bytes
}

/// Starts an endless copy, and waits until its first byte has arrived. Returns the upstream's and the receiver's socket.
async fn endless() -> (Run, TcpStream, TcpStream) {
    let (source, address) = listen().await;
    let (run, receiver) = copy(&format!("http://{address}"), json!({})).await;
    let (mut upstream, _) = accept(&source).await;
    upstream.write_all(CHUNKED.as_bytes()).await.unwrap();
    let (mut request, head) = accept(&receiver).await;
    assert!(head.contains("transfer-encoding: chunked") && head.contains("application/octet-stream"), "{head}");
    assert_eq!(read(&mut request, 6).await, b"1\r\na\r\n");
    (run, upstream, request)
}

#[tokio::test]
async fn an_upload_copies_the_body_and_content_headers_of_the_source() {
    for (length, sink, content_type) in [
        (3_000_001, json!({ "method": "PUT" }), "image/png"),
        (0, json!({ "method": "PUT", "headers": { "Content-Type": "x/own" } }), "x/own"),
    ] {
        let body: Vec<u8> = (0..length).map(|n: usize| (n % 251) as u8).collect();
        let head = "HTTP/1.1 200 OK\r\ncontent-type: image/png\r\ncontent-encoding: gzip\r\n";
        let head = format!("{head}content-length: {length}\r\n\r\n");
        let (url, _server) = responding(vec![[head.as_bytes(), &body].concat()]).await;
        let (mut run, receiver) = copy(&url, sink).await;
        let (mut request, head) = accept(&receiver).await;
        let described = [format!("content-length: {length}\r\n"), format!("content-type: {content_type}\r\n")];
        assert!(head.starts_with("put /in ") && head.contains("content-encoding: gzip\r\n"), "{head}");
        assert!(described.iter().all(|header| head.contains(header)), "{head}");
        assert!(read(&mut request, length).await == body && !run.task.is_finished());
        request.write_all(response("201 Created", "").as_bytes()).await.unwrap();
        assert_eq!((run.exit().await, run.gauge.bytes.load(Ordering::Relaxed)), (Exit::Finished, length as u64));
    }
}

#[tokio::test]
async fn an_upload_succeeds_if_the_source_ends_its_body_by_closing_the_connection() {
    let (url, _server) = responding(vec!["HTTP/1.0 200 OK\r\n\r\nabc"]).await;
    let (mut run, receiver) = copy(&url, json!({})).await;
    let (mut request, _) = accept(&receiver).await;
    assert_eq!(read(&mut request, 13).await, b"3\r\nabc\r\n0\r\n\r\n");
    request.write_all(response("200 OK", "").as_bytes()).await.unwrap();
    assert_eq!(run.exit().await, Exit::Finished);
}

#[tokio::test]
async fn an_upload_is_aborted_if_the_source_disconnects_partway_through() {
    let (mut run, upstream, mut request) = endless().await;
    drop(upstream);
    let failure = run.failure().await;
    assert!(failure.starts_with("source_closed") && failure.contains("cut off"), "{failure}");
    assert_eq!(until_closed(&mut request).await, b"", "the last chunk is not sent");
}

#[tokio::test]
async fn an_upload_sends_no_more_data_after_the_flow_stops_or_the_session_expires() {
    let (mut run, mut upstream, mut request) = endless().await;
    run.stop.raise(Stop::Flush);
    assert_eq!(run.exit().await, Exit::Stopped);
    assert_eq!((until_closed(&mut request).await, until_closed(&mut upstream).await), (vec![], vec![]));

    let (mut run, mut upstream, mut request) = endless().await;
    run.validity.set(Moment(0));
    upstream.write_all(b"1\r\nb\r\n").await.unwrap();
    assert!(run.failure().await.starts_with("lease_doubtful"));
    assert_eq!(until_closed(&mut request).await, b"");
}

#[tokio::test]
async fn an_upload_fails_if_the_receiver_responds_with_200_before_the_body_is_complete() {
    let (mut run, _upstream, mut request) = endless().await;
    request.write_all(response("200 OK", "").as_bytes()).await.unwrap();
    let failure = run.failure().await;
    assert!(failure.starts_with("sink_refuses") && failure.contains("before the entire body"), "{failure}");
}

#[tokio::test]
async fn an_error_response_from_the_source_or_the_receiver_is_reported_with_its_status() {
    let (url, _server) = responding(vec![response("404 Not Found", "no such file")]).await;
    let failure = copy(&url, json!({})).await.0.failure().await;
    assert_eq!(failure, format!("source_failed: {url} responded with 404 Not Found (no such file)"));

    for status in ["202 Accepted", "206 Partial Content"] {
        let (url, _server) = responding(vec![response(status, "a")]).await;
        let failure = copy(&url, json!({})).await.0.failure().await;
        assert_eq!(failure, format!("source_failed: {url} responded with {status} (a)"));
    }

    // This receiver closes the connection without reading the body.
    let (url, _server) = responding(vec![response("200 OK", &"x".repeat(20 << 20))]).await;
    let (mut run, receiver) = copy(&url, json!({})).await;
    accept(&receiver).await.0.write_all(response("403 Forbidden", "").as_bytes()).await.unwrap();
    assert_eq!(run.failure().await, "sink_refuses: the receiver at 127.0.0.1 responded with 403 Forbidden");
    assert!(!run.gauge.made_progress.load(Ordering::Relaxed));
}

#[tokio::test]
async fn no_connection_is_opened_to_a_receiver_outside_the_network_allowlist() {
    let (url, _server) = responding(vec![response("200 OK", "a")]).await;
    let (mut run, receiver) = copy(&url, json!({ "reach": [] })).await;
    assert!(run.failure().await.contains("outside the allowed networks"));
    assert!(receiver.into_std().unwrap().accept().is_err());
}

#[tokio::test]
async fn a_receiver_that_never_responds_times_out() {
    let (url, _server) = responding(vec![response("200 OK", "a")]).await;
    let (mut run, receiver) = copy(&url, json!({})).await;
    let (mut request, _) = accept(&receiver).await;
    read(&mut request, 1).await;
    tokio::time::pause();
    let Exit::Failed(reason) = (&mut run.task).await.unwrap() else { panic!("the flow did not fail") };
    assert!(reason.detail.ends_with("was sent the entire body, but did not respond for 60s"), "{reason}");
}

#[tokio::test]
async fn an_upload_survives_a_long_receiver_pause_if_the_session_is_renewed() {
    let length = 30 << 20;
    let (url, _server) = responding(vec![response("200 OK", &"x".repeat(length))]).await;
    let world = world();
    let (mut run, receiver) = copy(&url, json!({})).await;
    // The connection is opened while the session has three seconds left.
    let renew = async {
        loop {
            run.validity.set(world.now().after(Duration::from_secs(3)));
            sleep(Duration::from_millis(50)).await;
        }
    };
    let (mut request, _) = tokio::select! { accepted = accept(&receiver) => accepted, never = renew => never };
    run.validity.set(Moment(24 * 3_600_000));
    sleep(Duration::from_secs(5)).await;
    read(&mut request, length).await;
    request.write_all(response("200 OK", "").as_bytes()).await.unwrap();
    assert_eq!(run.exit().await, Exit::Finished);
}
