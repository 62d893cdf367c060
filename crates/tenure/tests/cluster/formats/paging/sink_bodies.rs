//! Tests of the `http` sink's `body`.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::sleep,
    time::Duration,
};

use serde_json::{Value, json};
use tenure_testbed::upstream::{Upstream, header};

use super::{completes, numbers};
use crate::support::{
    node::{Node, records},
    receiver::{receiver, sequence},
};

/// Returns a flow that sends the records 1 to `last` singly, and the upstream from which it can resume.
fn forwarding(receiver: &Upstream, last: u64) -> (Value, Upstream) {
    let upstream = Upstream::start(move |mut client| {
        let after = client.position();
        client.send(records(after + 1..=last)).wait();
    });
    let sink = json!({ "http": { "url": receiver.url("http"), "body": "record" } });
    (
        json!({ "id": "f", "source": upstream.tcp(), "codec": { "ndjson": { "position": "/seq" } }, "sink": sink }),
        upstream,
    )
}

#[tokio::test]
async fn an_http_sink_can_send_records_as_a_json_array() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK", "{\"a\":1.10}\n\"b\"\n");
    });
    for (codec, expected) in [("ndjson", r#"{"a":1.10},"b""#), ("lines", r#""{\"a\":1.10}","\"b\"""#)] {
        let (receiver, accepted) = receiver(|_, _| "200 OK");
        let source = json!({ "http": { "url": upstream.url("http") }, "finite": true });
        let sink = json!({ "http": { "url": receiver.url("http"), "body": "array" } });
        let node = Node::running(&json!({ "id": "f", "source": source, "codec": { codec: {} }, "sink": sink })).await;
        completes(&node).await;
        assert_eq!(accepted.lock().unwrap().concat().replace("][", ","), format!("[{expected}]"));
        assert_eq!(header(&receiver.requests()[0], "content-type"), Some("application/json"));
    }
}

#[tokio::test]
async fn an_http_sink_retries_a_failed_record_with_the_same_idempotency_key() {
    let (receiver, accepted) = receiver(|number, _| match number {
        4 => "503 Service Unavailable",
        5 => "400 Bad Request",
        _ => "200 OK",
    });
    let (document, _upstream) = forwarding(&receiver, 10);
    let node = Node::running(&document).await;
    assert_eq!(sequence(&node, &accepted, 10).await, numbers(10));
    let requests = receiver.requests();
    let keys: Vec<_> = requests.iter().map(|request| header(request, "idempotency-key").unwrap()).collect();
    assert!(keys[4] == keys[5] && keys[5] == keys[6] && BTreeSet::from_iter(&keys).len() == 10, "{keys:?}");
}

#[tokio::test]
async fn a_flow_that_is_suspended_during_a_retry_delivers_each_record_once_after_resuming() {
    let is_down = Arc::new(AtomicBool::new(true));
    let refuses = Arc::clone(&is_down);
    let (receiver, accepted) = receiver(move |_, body| {
        if body.contains(":7}") && refuses.load(Ordering::Relaxed) { "503 Service Unavailable" } else { "200 OK" }
    });
    let (document, _upstream) = forwarding(&receiver, 10);
    let node = Node::running(&document).await;
    node.until("record 7 is retried", async || receiver.requests().len() >= 8).await;
    node.api.tell("f", "suspend").await.unwrap();
    is_down.store(false, Ordering::Relaxed);
    node.api.tell("f", "resume").await.unwrap();
    assert_eq!(sequence(&node, &accepted, 10).await, numbers(10));
}

#[tokio::test]
async fn a_flow_can_be_suspended_in_the_middle_of_a_slow_batch_without_duplicates() {
    let is_slow = Arc::new(AtomicBool::new(true));
    let delays = Arc::clone(&is_slow);
    let (receiver, accepted) = receiver(move |_, _| {
        if delays.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(200));
        }
        "200 OK"
    });
    let (document, _upstream) = forwarding(&receiver, 200);
    let node = Node::running(&document).await;
    sequence(&node, &accepted, 10).await;
    node.api.tell("f", "suspend").await.unwrap();
    assert!(accepted.lock().unwrap().len() < 200);
    is_slow.store(false, Ordering::Relaxed);
    node.api.tell("f", "resume").await.unwrap();
    assert_eq!(sequence(&node, &accepted, 200).await, numbers(200));
}
