//! Tests of the `compression` option of the `tcp`, `websocket` and `exec` sources.

use std::io::Write as _;

use flate2::write::{DeflateEncoder, GzEncoder};
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::json;
use tenure_document::flow::reason::Code;
use tenure_sources::{exec::ExecList, opener::Sources};
use tokio::io::AsyncWriteExt as _;
use tokio_tungstenite::tungstenite::Message;

use crate::flows::{
    sources::{accept, drain, next, open, sources},
    upstream::{line, listen},
};

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Default::default());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

fn deflate(text: &str) -> Vec<u8> {
    let mut encoder = DeflateEncoder::new(Vec::new(), Default::default());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

#[tokio::test]
async fn websocket_messages_are_decompressed_before_control_messages_are_matched() {
    for (format, compress) in [("gzip", gzip as fn(&str) -> Vec<u8>), ("deflate", deflate)] {
        let (listener, address) = listen().await;
        let server = tokio::spawn(async move {
            let mut socket = accept(&listener).await;
            for text in [r#"{"status":"ok"}"#, r#"{"seq":1}"#, "2", r#"{"ping":7}"#] {
                socket.send(Message::binary(compress(text))).await.unwrap();
            }
            let reply = socket.next().await.unwrap().unwrap();
            socket.send(Message::text(r#"{"seq":3}"#)).await.unwrap();
            socket.close(None).await.unwrap();
            reply
        });
        let ws = json!({ "websocket": {
            "url": format!("ws://{address}/"),
            "compression": format,
            "hello": [{ "expect": { "at": "/status", "is": "ok" } }],
            "answers": [{ "to": { "at": "/ping" }, "send": r#"{"pong":{/ping}}"# }],
        } });
        let mut source = open(&sources(), &ws.to_string(), None).await.unwrap();
        assert_eq!(drain(&mut *source).await.0, br#"{"seq":1}|2|{"seq":3}|"#, "{format}");
        assert_eq!(server.await.unwrap(), Message::text(r#"{"pong":7}"#));
    }
}

#[tokio::test]
async fn a_login_error_names_the_cause_if_the_response_cannot_be_decompressed() {
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        let mut socket = accept(&listener).await;
        socket.send(Message::binary(gzip(r#"{"status":"ok"}"#))).await.unwrap();
        socket.close(None).await.unwrap();
    });
    let hello = json!([{ "expect": { "at": "/status" } }]);
    let ws = json!({ "websocket": { "url": format!("ws://{address}/"), "compression": "zstd", "hello": hello } });
    let reason = open(&sources(), &ws.to_string(), None).await.err().unwrap();
    assert!(reason.detail.contains("a zstd header is missing"), "{reason}");
}

#[tokio::test]
async fn a_compressed_tcp_stream_is_decoded_as_soon_as_the_upstream_flushes_it() {
    let (listener, address) = listen().await;
    let server = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut encoder = GzEncoder::new(Vec::new(), Default::default());
        for text in ["{\"ok\":true}\n", "{\"seq\":1}\n{\"ping\":1}\n"] {
            encoder.write_all(text.as_bytes()).and_then(|()| encoder.flush()).unwrap();
            stream.write_all(&std::mem::take(encoder.get_mut())).await.unwrap();
            // The flow can reply only if it has decompressed everything so far.
            line(&mut stream).await;
        }
    });
    let tcp = json!({ "tcp": {
        "address": address,
        "compression": "gzip",
        "hello": [{ "expect": { "at": "/ok" } }, { "send": "GO" }],
        "answers": [{ "to": { "at": "/ping" }, "send": "pong" }],
    } });
    let mut source = open(&sources(), &tcp.to_string(), None).await.unwrap();
    let (got, reason) = drain(&mut *source).await;
    server.await.unwrap();
    assert_eq!((&got[..], reason.code), (&b"{\"seq\":1}\n"[..], Code::SourceClosed));
    assert!(
        reason.detail.ends_with("closed the connection; cannot decompress the gzip data: it is truncated"),
        "{reason}"
    );
}

#[tokio::test]
async fn a_corrupt_gzip_stream_fails_after_its_valid_data_is_delivered() {
    let (listener, address) = listen().await;
    let tcp = json!({ "tcp": { "address": address, "compression": "gzip" } });
    let mut source = open(&sources(), &tcp.to_string(), None).await.unwrap();
    let (mut stream, _) = listener.accept().await.unwrap();
    stream.write_all(&[gzip("1\n"), b"2\n".to_vec()].concat()).await.unwrap();
    let (got, reason) = drain(&mut *source).await;
    assert_eq!((&got[..], reason.code), (&b"1\n"[..], Code::SourceFailed));
    assert!(reason.detail.contains("a gzip header is missing"), "{reason}");
}

#[tokio::test]
async fn the_source_fails_when_a_record_decompresses_to_more_than_64_mib() {
    let (listener, address) = listen().await;
    let tcp = json!({ "tcp": { "address": address, "compression": "zstd" } });
    let mut source = open(&sources(), &tcp.to_string(), None).await.unwrap();
    let (mut stream, _) = listener.accept().await.unwrap();
    // A frame header, and 1 GiB in blocks that each repeat one byte.
    stream.write_all(&[&b"\x28\xb5\x2f\xfd\0\x38"[..], &b"\x02\0\x10x".repeat(8192)].concat()).await.unwrap();
    let (mut piece, mut total) = (Vec::new(), 0);
    let reason = loop {
        if let Err(reason) = next(&mut *source, &mut piece).await {
            break reason;
        }
        assert!(piece.len() <= 128 * 1024);
        total += std::mem::take(&mut piece).len();
    };
    assert_eq!((total >> 20, reason.code), (64, Code::SourceFailed));
    assert!(reason.detail.contains("more than 64 MiB without the end of a record"), "{reason}");
}

#[tokio::test]
async fn an_exec_source_fails_if_its_compressed_output_is_truncated() {
    let (directory, complete) = (tempfile::tempdir().unwrap(), gzip("1\n2"));
    let file = directory.path().join("feed.gz");
    let sources = Sources::new(ExecList::new([("cat".to_owned(), vec!["cat".to_owned(), file.display().to_string()])]));
    // `source_closed` is the reason that completes a finite flow, and `|` marks the last record as complete.
    for (missing, expected, code) in [(0, "1\n2|", Code::SourceClosed), (1, "1\n2", Code::SourceFailed)] {
        std::fs::write(&file, &complete[..complete.len() - missing]).unwrap();
        let mut source = open(&sources, r#"{"exec": {"name": "cat", "compression": "gzip"}}"#, None).await.unwrap();
        let (got, reason) = drain(&mut *source).await;
        assert_eq!((&got[..], reason.code), (expected.as_bytes(), code), "{reason}");
    }
}
