//! The codec's `redact`, through a running node.

use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use rusqlite::Connection;
use serde_json::json;
use tenure_testbed::upstream::Upstream;

use crate::support::node::{Node, flow, ingest};

/// The start of every redacted value.
const PRIVATE: &str = "private-";
/// The HMAC-SHA-256 of `private-a` with the key `the key`.
const HASH: &str = "0618c2eb74c72cef6e0d5c34acf757d33784ee597dbe9bd59c81c603215db876";

/// Returns the names of the files below `path` that contain `text`.
fn files_with(path: &Path, text: &str) -> Vec<String> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| files_with(&entry.path(), text)).collect(),
        Err(_) if String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).contains(text) => {
            vec![path.display().to_string()]
        }
        Err(_) => Vec::new(),
    }
}

#[tokio::test]
async fn a_redacted_value_appears_in_no_table_spool_file_log_or_tail() {
    let is_ending = Arc::new(AtomicBool::new(false));
    let ends = Arc::clone(&is_ending);
    let upstream = Upstream::start(move |mut client| {
        while !ends.load(Ordering::Relaxed) {
            client.send("{\"data\":[{\"n\":1,\"email\":\"private-a\",\"phone\":\"private-b\",\"note\":\"public\"}]}\n");
            client.send("{\"data\":[{\"n\":\"rejected\",\"email\":\"private-c\"}],\"phone\":\"private-d\"}\n");
            client.send("{\"other\":{\"email\":\"private-e\"}}\n{\"data\":[{\"phone\":\"private-f\", private-g\n");
            std::thread::sleep(Duration::from_millis(20));
        }
        client.send("{\"data\":[{\"email\":\"private-h");
    });
    let redact = json!({ "remove": ["/phone"], "hash": ["/email"], "key": { "value": "the key" } });
    let columns = json!({ "n": { "at": "/n", "expr": "int(value)" }, "email": "/email", "raw": "" });
    let source = json!({ "tcp": { "address": upstream.tcp()["tcp"]["address"] } });
    let node = Node::running(&flow(source, json!({ "each": "/data", "redact": redact }), columns)).await;
    assert_eq!(node.rows("email", 1).await[0], HASH);
    let mut shown = String::new();
    for line in ["flow tail f --records 8", "flow tail f --raw --records 16"] {
        let (code, output) = node.cli(line);
        assert!(code == 0 && output.contains(HASH), "{output}");
        shown += &output;
    }

    let lock = Connection::open(node.path("feeds.db")).expect("the sink's file");
    lock.execute_batch("BEGIN IMMEDIATE").expect("the file is locked");
    let spool = node.path("data/spool");
    node.until("records are in the spool", async || !files_with(&spool, HASH).is_empty()).await;
    assert_eq!(files_with(&spool, PRIVATE), [""; 0]);
    drop(lock);
    is_ending.store(true, Ordering::Relaxed);
    let is_rejected = |error: &str| node.rejected().iter().any(|it| it.contains(error));
    let errors = ["the `expr` of column n", "cannot redact a message", "in the middle of this record"];
    node.until("each kind of record is rejected", async || errors.into_iter().all(is_rejected)).await;
    shown += &node.view().await.to_string();
    assert!(!shown.contains(PRIVATE) && !shown.contains("the key"), "{shown}");
    assert_eq!(files_with(&node.path(""), PRIVATE), [""; 0]);
}

#[tokio::test]
async fn xml_is_redacted_after_its_conversion_and_is_not_kept_if_that_fails() {
    let redact = json!({ "remove": ["/phone"], "hash": ["/email"], "key": { "value": "the key" } });
    let node = Node::running(&flow(ingest(), json!({ "decode": "xml", "redact": redact }), json!({ "raw": "" }))).await;
    for body in
        ["<u xmlns:c='c' phone='private-b'><c:email>private-a</c:email></u>", "<u><email><private-c></email></u>"]
    {
        assert_eq!(node.post(body).await.0, 204);
    }
    assert!(node.rows("raw", 1).await[0].contains(HASH));
    assert_eq!(node.rejected().len(), 1);
    assert_eq!(files_with(&node.path(""), PRIVATE), [""; 0]);
}

#[tokio::test]
async fn an_error_does_not_quote_a_redacted_value() {
    let upstream = Upstream::start(|mut client| {
        client.send("{\"note\":\"public\",\"phone\":\"private-a\"}\n");
    });
    let mut source = upstream.tcp();
    source["tcp"]["hello"] = json!([{ "expect": { "at": "/welcome" } }]);
    let node = Node::running(&flow(source, json!({ "redact": { "remove": ["/phone"] } }), json!({ "raw": "" }))).await;
    node.reports(r#"last message received: {"note":"public"}"#).await;
    assert_eq!(files_with(&node.path(""), PRIVATE), [""; 0]);
}
