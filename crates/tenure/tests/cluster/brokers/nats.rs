//! Subject filters, headers and retention policies in NATS JetStream.

use serde_json::{Value, json};

use super::{Topic, messages, reading, stores, succeeds, while_suspended};
use crate::support::node::{Node, flow};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_position_passes_other_subjects_so_that_their_deletion_is_no_gap() {
    let feed = Topic::nats();
    let Topic::Nats(server) = &feed else { unreachable!() };
    let node = reading(&feed.flow(&json!({ "subject": "feed.acme" }))).await;
    for seq in 1..=20 {
        feed.publish(messages(seq..=seq));
        server.publish("feed.other", messages(101..=104));
    }
    let has_passed = async || node.view().await["position"].as_str().is_some_and(|it| it.ends_with(",100]"));
    node.until("the position is at the end of the stream", has_passed).await;
    while_suspended(&node, || {
        server.request("$JS.API.STREAM.PURGE.FEED", &Value::Null);
        feed.publish(messages(21..=21));
    });
    stores(&node, 1..=21).await;
    assert_eq!(node.rejected(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_header_that_is_not_text_is_rejected_and_can_be_replayed_as_base64() {
    let feed = Topic::nats();
    let Topic::Nats(server) = &feed else { unreachable!() };
    let document = |base64| {
        let city = json!({ "header": "city", "base64": base64 });
        flow(
            feed.source(&json!({})),
            json!({}),
            json!({ "seq": "/seq", "n": { "meta": "offset" }, "time": { "meta": "time" }, "city": city }),
        )
    };
    let headers: [&[u8]; 3] =
        [b"NATS/1.0\r\nCity: K\xf6ln\r\n\r\n", b"NATS/1.0 408\r\nno colon\r\n\r\n", b"NATS/1.0\r\nCity:Bonn\r\n\r\n"];
    for (seq, headers) in (11..).zip(headers) {
        server.publish_with("feed.acme", Some(headers), messages(seq..=seq));
    }
    let node = reading(&document(false)).await;
    let row = "concat_ws('|', seq, n, typeof(n), unixepoch() - unixepoch(time) BETWEEN -1 AND 600, city)";
    assert_eq!(node.rows(row, 2).await, ["12|2|integer|1", "13|3|integer|1|Bonn"]);
    assert!(node.rejected()[0].contains("set `base64: true`"));
    node.apply(&document(true)).await;
    succeeds(&node, "flow rejected f --replay --yes");
    assert_eq!(node.rows(row, 3).await[2], "11|1|integer|1|S/Zsbg==");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_deletes_what_is_read_is_refused() {
    let (feed, node) = (Topic::nats(), Node::start().await);
    let Topic::Nats(server) = &feed else { unreachable!() };
    for policy in ["interest", "workqueue"] {
        server.request(&format!("$JS.API.STREAM.CREATE.{policy}"), &json!({ "name": policy, "retention": policy }));
        node.apply(&feed.flow(&json!({ "stream": policy }))).await;
        node.reports(&format!("retention policy {policy}")).await;
    }
}
