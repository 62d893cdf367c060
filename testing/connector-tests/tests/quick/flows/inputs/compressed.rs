//! Tests of compressed responses.

use std::io::Write as _;

use flate2::write::{GzEncoder, ZlibEncoder};
use serde_json::{Value, json};
use tenure_testbed::upstream::{Upstream, header};

use super::{Run, flow, gzip, numbers, records};

fn reading(source: Value) -> Value {
    flow(source, json!({ "position": { "at": "/seq", "order": "increasing" } }), json!({ "seq": "/seq" }))
}

#[tokio::test]
async fn each_response_is_decompressed_according_to_its_content_encoding() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        let text = records([client.number as u64 + 1]);
        let mut zlib = ZlibEncoder::new(Vec::new(), flate2::Compression::fast());
        zlib.write_all(text.as_bytes()).unwrap();
        let (encoding, body) = match client.number {
            0 => ("X-GZIP", gzip(text)),
            1 => ("deflate", zlib.finish().unwrap()),
            2 => ("zstd", zstd::encode_all(text.as_bytes(), 1).unwrap()),
            3 => ("identity", text.into_bytes()),
            _ => ("gzip", Vec::new()),
        };
        client.respond(&format!("200 OK\r\ncontent-encoding: {encoding}"), body);
    });
    let run = Run::start(&reading(json!({ "http": { "url": upstream.url("http"), "every": "1s" } })));
    run.until("the sixth poll", || upstream.requests().len() >= 6).await;
    assert_eq!((run.select("seq", "t"), run.exits()), (numbers(4), Vec::new()));
    assert_eq!(header(&upstream.requests()[0], "accept-encoding"), Some("identity"));
}

#[tokio::test]
async fn a_compressed_event_is_stored_while_its_stream_is_still_open() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(b"id: 1\ndata: a\n\n").unwrap();
        encoder.flush().unwrap();
        client.send("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ncontent-encoding: gzip\r\n\r\n");
        client.send(encoder.get_ref()).wait();
    });
    let source = json!({ "http": { "url": upstream.url("http"), "events": true } });
    let run = Run::start(&flow(source, json!({ "position": "/id" }), json!({ "data": "/data" })));
    assert_eq!(run.rows("data", 1).await, ["a"]);
    assert_eq!(header(&upstream.requests()[0], "accept-encoding"), Some("identity"));
}

#[tokio::test]
async fn a_truncated_file_does_not_complete_a_finite_flow() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        let file = gzip(records(1..=20_000));
        match client.number {
            0 => client.respond("200 OK\r\ncontent-type: application/gzip", &file[..file.len() / 2]),
            1 => client.respond("200 OK\r\ncontent-type: application/gzip", &file[..file.len() - 1]),
            _ => client.respond("200 OK\r\ncontent-encoding: gzip", file),
        }
    });
    let url = format!("{}?after={{position}}", upstream.url("http"));
    let run = Run::start(&reading(json!({ "http": { "url": url, "compression": "gzip" }, "finite": true })));
    run.completes().await;
    assert_eq!((upstream.requests().len(), run.rejected()), (3, Vec::new()));
    assert_eq!(run.select("seq", "t"), numbers(20_000));
}

#[tokio::test]
async fn a_compressed_error_response_is_shown_decompressed_in_the_reason() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        client.respond("403 Forbidden\r\ncontent-encoding: gzip", gzip("the quota is used up ".repeat(100_000)));
    });
    let run = Run::start(&reading(json!({ "http": { "url": upstream.url("http") } })));
    run.failure("403 Forbidden (the quota is used up").await;
}
