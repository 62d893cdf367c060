//! Compares what a flow stores from a real Kafka cluster with what `kcat` reads under `read_committed`.

use std::iter;

use serde_json::{Value, json};
use tenure_testbed::kafka::{KafkaCluster, PASSWORD, Record, USER};

use super::{messages, reading, shared_kafka};
use crate::support::{
    cluster::figure,
    node::{Node, flow},
};

fn document(id: &str, source: &Value) -> Value {
    let columns = json!({ "p": { "meta": "partition" }, "o": { "meta": "offset" }, "k": { "meta": "key" }, "v": "" });
    let mut document = flow(json!({ "kafka": source }), json!({}), columns);
    document["id"] = id.into();
    document
}

/// Waits until `kcat` reads `count` messages with a payload, and asserts that the table gets exactly those.
async fn equals_kcat(node: &Node, cluster: &KafkaCluster, topic: &str, count: usize, step: &str) {
    let mut expected = Vec::new();
    node.until(&format!("kcat reads {count} messages: {step}"), async || {
        expected = cluster.kcat(topic, "%p %o %k %s");
        expected.retain(|line| line.ends_with('}'));
        expected.len() == count
    })
    .await;
    let mut stored = node.rows("p || ' ' || o || ' ' || coalesce(k, '') || ' ' || v", count).await;
    expected.sort();
    stored.sort();
    assert_eq!(stored, expected, "{step}");
    figure(format!("kafka, {step}: {count} rows, the same as kcat"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_flows_that_share_a_topic_store_every_message_exactly_once() {
    let (cluster, node) = (&KafkaCluster::start(2), &Node::start().await);
    cluster.create_topic("t", 2, &[]);
    for (id, share) in [("f", "1/2"), ("g", "2/2")] {
        let sasl = json!({ "mechanism": "scram-sha-512", "user": USER, "password": { "value": PASSWORD } });
        let (brokers, ca) = (cluster.sasl_brokers(), &cluster.certificates().ca);
        node.apply(&document(
            id,
            &json!({ "brokers": brokers, "topic": "t", "share": share, "tls": true, "tls_ca": ca, "sasl": sasl }),
        ))
        .await;
    }
    for (partition, compression) in [(0, "gzip"), (1, "snappy"), (0, "lz4"), (1, "zstd")] {
        cluster.publish_compressed("t", partition, compression, messages(1..=500));
        assert_eq!(cluster.stored_compressions("t", partition).last(), Some(&compression));
    }
    equals_kcat(node, cluster, "t", 2_000, "SCRAM over TLS, four compressions").await;

    let producer = cluster.transaction_producer("one");
    for commits in [false, true, false] {
        producer.begin();
        (0..2).for_each(|partition| producer.publish("t", partition, messages(1..=10)));
        if commits { producer.commit() } else { producer.abort() }
    }
    equals_kcat(node, cluster, "t", 2_020, "aborted transactions").await;
    node.until("the position has passed the aborted messages", async || {
        node.view().await["position"].as_str().is_some_and(|position| position.contains(r#""0":1033"#))
    })
    .await;

    producer.begin();
    producer.publish("t", 0, messages(1..=10));
    (0..2).for_each(|partition| cluster.publish("t", partition, messages(1..=5)));
    node.until("the lag shows the delayed messages", async || node.view().await["lag"] == 15).await;
    equals_kcat(node, cluster, "t", 2_025, "an open transaction").await;
    producer.commit();
    equals_kcat(node, cluster, "t", 2_040, "its commit").await;

    cluster.add_partitions("t", 4);
    (2..4).for_each(|partition| cluster.publish("t", partition, messages(1..=5)));
    equals_kcat(node, cluster, "t", 2_050, "new partitions").await;

    assert_eq!(cluster.leaders("t")[0], 2);
    cluster.stop_broker(2);
    (0..4).for_each(|partition| cluster.publish("t", partition, messages(1..=5)));
    equals_kcat(node, cluster, "t", 2_070, "a new leader").await;

    // Broker 1 keeps its connections open, so only an error in a fetch response reveals this change.
    cluster.start_broker(2);
    assert_eq!(cluster.leaders("t")[0], 1);
    cluster.elect_preferred_leader("t", 0);
    (0..4).for_each(|partition| cluster.publish("t", partition, messages(1..=5)));
    equals_kcat(node, cluster, "t", 2_090, "a new leader while both brokers run").await;
    assert_eq!(cluster.leaders("t")[0], 2);
    assert_eq!(node.rejected(), [""; 0]);
    assert_eq!(cluster.topics(), ["__transaction_state", "t"], "no consumer group has created `__consumer_offsets`");
}

/// Java's libraries frame some formats differently from `kcat`, notably snappy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_that_the_broker_compressed_are_read_in_all_four_formats() {
    let (cluster, prefix) = shared_kafka();
    for compression in ["gzip", "snappy", "lz4", "zstd"] {
        let topic = format!("{prefix}.{compression}");
        cluster.create_topic(&topic, 1, &[("compression.type", compression)]);
        // The last message spans several blocks in every format.
        let long = json!({ "text": "abc".repeat(100_000) }).to_string();
        cluster.publish(&topic, 0, messages(1..=499).chain([long]));
        let mut stored = cluster.stored_compressions(&topic, 0);
        stored.dedup();
        assert_eq!(stored, [compression]);
        let node = reading(&document("f", &json!({ "brokers": cluster.brokers(), "topic": topic }))).await;
        equals_kcat(&node, &cluster, &topic, 500, &format!("{compression} from Java")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_zstd_batch_with_a_high_compression_level_can_be_read() {
    let (cluster, topic) = shared_kafka();
    cluster.create_topic(&topic, 1, &[("compression.type", "zstd"), ("compression.zstd.level", "20")]);
    cluster.publish(&topic, 0, messages(1..=10));
    assert_eq!(cluster.stored_compressions(&topic, 0)[0], "zstd");
    let node = reading(&document("f", &json!({ "brokers": cluster.brokers(), "topic": topic }))).await;
    equals_kcat(&node, &cluster, &topic, 10, "zstd at level 20").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_oversized_compressed_batch_is_reported_without_exhausting_memory() {
    let (cluster, topic) = shared_kafka();
    cluster.create_topic(&topic, 1, &[]);
    let node = reading(&document("f", &json!({ "brokers": cluster.brokers(), "topic": topic }))).await;
    let before = node.peak_memory();
    // The broker also decompresses the batch, so a much larger one would not fit into its heap.
    let message = json!({ "text": "a".repeat(10_000) }).to_string();
    cluster.publish_compressed(&topic, 0, "gzip", iter::repeat_n(&message, 25_000));
    assert_eq!(cluster.stored_compressions(&topic, 0), ["gzip"]);
    node.until("the reason names the setting", async || {
        node.view().await["reason"]["detail"].as_str().is_some_and(|detail| detail.contains("`max_line`"))
    })
    .await;
    let growth = node.peak_memory() - before;
    figure(format!("kafka, a gzip batch of 250 MB: peak memory grew by {growth} MiB"));
    assert!(growth < 160, "peak memory grew by {growth} MiB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_offsets_and_tombstones_in_a_compacted_topic_are_not_reported_as_a_gap() {
    let ((cluster, topic), node) = (shared_kafka(), Node::start().await);
    cluster.create_topic(
        &topic,
        1,
        &[("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0"), ("max.compaction.lag.ms", "100")],
    );
    cluster.send(
        messages(1..=100).enumerate().map(|(n, payload)| Record::new(&topic, payload).key(format!("k{}", n.min(9)))),
    );
    node.until("the topic is compacted", async || {
        cluster.send([Record::tombstone(&topic, "k3")]);
        cluster.kcat(&topic, "%s").iter().filter(|payload| payload.ends_with('}')).count() == 9
    })
    .await;
    node.apply(&document("f", &json!({ "brokers": cluster.brokers(), "topic": topic }))).await;
    equals_kcat(&node, &cluster, &topic, 9, "a compacted topic").await;
    node.until("there is no lag", async || node.view().await["lag"] == 0).await;
    assert_eq!(node.rejected(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_binary_key_the_timestamp_and_the_headers_can_be_stored_as_columns() {
    let (cluster, topic) = shared_kafka();
    cluster.create_topic(&topic, 1, &[("retention.ms", "-1")]);
    let record = Record::new(&topic, "{}").key(vec![0, 255]).timestamp(1_700_000_000_123);
    cluster.send([record.header("Trace-Id", "a\"b").null_header("flag")]);
    let columns = json!({ "k": { "meta": "key", "base64": true }, "time": { "meta": "time" }, "h": { "meta": "headers" }, "trace": { "header": "trace-id" }, "v": "" });
    let node =
        reading(&flow(json!({ "kafka": { "brokers": cluster.brokers(), "topic": topic } }), json!({}), columns)).await;
    let expected = r#"AP8=|2023-11-14T22:13:20.123000Z|{"Trace-Id":"a\"b","flag":null}|a"b"#;
    assert_eq!(node.rows("concat_ws('|', k, time, h, trace)", 1).await, [expected]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_tombstone_erases_the_fields_of_its_key() {
    let ((cluster, topic), node) = (shared_kafka(), Node::start().await);
    cluster.create_topic(&topic, 1, &[]);
    let record = |key: &'static str| Record::new(&topic, r#"{"price":7}"#).key(key);
    cluster.send([record("a"), record("b")]);
    let source = json!({ "kafka": { "brokers": cluster.brokers(), "topic": topic, "tombstones": "store" } });
    let mut latest = flow(source, json!({}), json!({ "price": "/price", "o": { "meta": "offset" } }));
    node.write("flow.json", latest.to_string());
    assert!(node.cli("apply -f flow.json").1.contains("needs a column `{ meta: key }`"));
    let sink = &mut latest["sink"]["sqlite"];
    (sink["columns"]["k"], sink["key"], sink["on_conflict"]) =
        (json!({ "meta": "key" }), json!(["price"]), json!("merge"));
    node.write("flow.json", latest.to_string());
    assert!(node.cli("apply -f flow.json").1.contains("a tombstone has no value for the column price"));
    latest["sink"]["sqlite"]["key"] = json!(["k"]);
    node.apply(&latest).await;
    node.rows("k", 2).await;
    cluster.send([Record::tombstone(&topic, "a"), Record::new(&topic, "").key("b"), Record::tombstone(&topic, "c")]);
    node.rows("k", 3).await;
    let rows = node.select("k || ' ' || o || ' ' || coalesce(price, 'NULL')", "t ORDER BY k");
    assert_eq!(rows, ["a 2 NULL", "b 1 7", "c 4 NULL"]);
    assert_eq!(node.rejected(), [""; 0]);
}
