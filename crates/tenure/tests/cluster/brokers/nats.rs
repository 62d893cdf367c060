//! Subject filters, headers, retention policies and replicas in NATS JetStream.

use std::net::TcpListener;

use serde_json::{Value, json};
use tenure_testbed::nats::{NatsCluster, NatsConsumer};
use tenure_testbed::proxy::FaultProxy;

use super::{Topic, messages, reading, runs, stores, succeeds, while_suspended};
use crate::support::node::{Node, flow};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purging_the_messages_of_other_subjects_causes_no_gap() {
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
async fn a_record_rejected_for_a_binary_header_can_be_replayed_with_base64_enabled() {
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
async fn a_stream_with_interest_or_workqueue_retention_is_rejected() {
    let (feed, node) = (Topic::nats(), Node::start().await);
    let Topic::Nats(server) = &feed else { unreachable!() };
    for policy in ["interest", "workqueue"] {
        server.request(&format!("$JS.API.STREAM.CREATE.{policy}"), &json!({ "name": policy, "retention": policy }));
        node.apply(&feed.flow(&json!({ "stream": policy }))).await;
        node.reports(&format!("retention policy {policy}")).await;
    }
}

/// Waits until the flow runs with a consumer whose name is not in `known`, and adds that name.
async fn new_consumer(node: &Node, cluster: &NatsCluster, known: &mut Vec<String>) -> NatsConsumer {
    runs(node).await;
    let mut found = None;
    node.until("the flow has a new consumer", async || {
        found = cluster.consumers("FEED").into_iter().find(|consumer| !known.contains(&consumer.name));
        found.is_some()
    })
    .await;
    let consumer = found.expect("a consumer");
    known.push(consumer.name.clone());
    consumer
}

/// Lets a flow store 100 messages, and restarts it until its consumer is on a replica that has only 10 of them.
async fn resume_on_lagging_replica(node: &Node, cluster: &NatsCluster) -> NatsConsumer {
    /// Each restart has a chance of one in three, so all of them fail in one run out of ten million.
    const MAX_RESTARTS: usize = 40;

    let server = cluster.server();
    cluster.create_stream("FEED", &["feed.>"]);
    server.publish("feed.acme", messages(1..=10));
    let source = json!({ "nats": { "url": server.url(), "stream": "FEED" } });
    node.apply(&flow(source, json!({}), json!({ "seq": "/seq" }))).await;
    stores(node, 1..=10).await;
    let mut known = Vec::new();
    let mut consumer = new_consumer(node, cluster, &mut known).await;
    let lagging = cluster.followers("FEED").into_iter().find(|name| *name != consumer.server).expect("two followers");
    cluster.hold_back(&lagging);
    server.publish("feed.acme", messages(11..=100));
    stores(node, 1..=100).await;

    // The cluster puts each consumer on a random replica.
    while consumer.server != lagging {
        assert!(known.len() <= MAX_RESTARTS, "the cluster has put no consumer on the lagging replica");
        while_suspended(node, || ());
        consumer = new_consumer(node, cluster, &mut known).await;
    }
    consumer
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_reports_an_error_if_its_nats_replica_does_not_catch_up() {
    let (cluster, node) = (NatsCluster::start(), Node::start().await);
    resume_on_lagging_replica(&node, &cluster).await;
    cluster.server().publish("feed.acme", messages(101..=110));
    node.reports("does not catch up").await;
    // The new consumer can be on the same replica.
    cluster.release();
    stores(&node, 1..=110).await;
    assert_eq!(node.rejected(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_that_resumes_on_a_lagging_replica_stores_each_message_once() {
    let (cluster, node) = (NatsCluster::start(), Node::start().await);
    let consumer = resume_on_lagging_replica(&node, &cluster).await;
    assert!(consumer.sequence <= 10, "this nats-server has not moved the start back, as 2.9.10 does: {consumer:?}");

    cluster.server().publish("feed.acme", messages(101..=110));
    cluster.release();
    stores(&node, 1..=110).await;
    assert_eq!(node.rejected(), [""; 0]);
    let has_read_all = |it: &NatsConsumer| it.name == consumer.name && it.sequence == 110;
    assert!(cluster.consumers("FEED").iter().any(has_read_all), "the flow has left the lagging replica");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_uses_another_of_its_servers_if_one_fails_or_hangs() {
    let feed = Topic::nats();
    let Topic::Nats(server) = &feed else { unreachable!() };
    // This listener accepts connections, but never responds.
    let (first, silent) = (FaultProxy::start(server.port()), TcpListener::bind("127.0.0.1:0").expect("a port"));
    let urls = [first.address, silent.local_addr().expect("an address")].map(|address| format!("nats://{address}"));
    feed.publish(messages(1..=10));
    let node = reading(&feed.flow(&json!({ "url": [urls[0], urls[1], server.url()] }))).await;
    stores(&node, 1..=10).await;
    first.cut();
    feed.publish(messages(11..=20));
    stores(&node, 1..=20).await;
}
