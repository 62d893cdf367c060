//! Clean and unclean leader elections in a real Kafka cluster.

use serde_json::{Value, json};
use tenure_testbed::kafka::KafkaCluster;

use super::{has_reason, kafka_relays::relay, messages, reading, stores, succeeds};
use crate::support::node::{Node, flow};

/// The key of the request, and its newest version that consumers may not send.
const OLD_OFFSET_FOR_LEADER_EPOCH: (u8, u8) = (23, 2);
const TRUNCATED: &str = "has lost the offsets 50 to 99 of partition 0";

fn document(brokers: &[String], topic: &str, on_gap: &str) -> Value {
    let source = json!({ "kafka": { "brokers": brokers, "topic": topic, "on_gap": on_gap } });
    flow(source, json!({}), json!({ "seq": "/seq" }))
}

/// Asserts that the flow stores the messages of both leaders, and records the truncation once.
async fn continues_after_truncation(node: &Node) {
    node.until("the last message is stored", async || node.select("max(seq)", "t") == ["300"]).await;
    stores(node, 1..=300).await;
    let rejected = node.rejected();
    assert!(matches!(&rejected[..], [it] if it.starts_with("gap: ") && it.contains(TRUNCATED)), "{rejected:?}");
    let losses = || node.select("records", "tenure_gaps WHERE reason = 'gap'");
    node.until("the ledger has the loss", async || !losses().is_empty()).await;
    assert_eq!(losses(), ["unknown"]);
    let history = succeeds(node, "flow history f");
    assert!(!history.contains("replayed"), "{history}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_follows_its_gap_policy_after_an_unclean_leader_election() {
    let cluster = KafkaCluster::start_with_replication_proxies();
    cluster.create_topic("unclean", 1, &[("unclean.leader.election.enable", "true")]);
    cluster.create_topic("clean", 1, &[]);
    cluster.publish("unclean", 0, messages(1..=50));
    cluster.publish("clean", 0, messages(1..=50));
    cluster.cut_replication(&["unclean", "clean"]);
    // Only broker 2 gets these messages. The other topic gets none, so its follower stays in sync.
    cluster.publish("unclean", 0, messages(51..=100));

    let (brokers, old_broker) = (cluster.brokers(), relay(&cluster, vec![OLD_OFFSET_FOR_LEADER_EPOCH], |_, _| Ok(())));
    let continuing = reading(&document(&brokers, "unclean", "continue")).await;
    let stopping = reading(&document(&brokers, "unclean", "stop")).await;
    let connected = reading(&document(&brokers, "unclean", "continue")).await;
    let clean = reading(&document(&brokers, "clean", "stop")).await;
    let unchecked = reading(&document(&[old_broker.address.to_string()], "clean", "stop")).await;
    for (node, last) in [(&continuing, 100), (&stopping, 100), (&connected, 100), (&clean, 50), (&unchecked, 50)] {
        stores(node, 1..=last).await;
    }

    // When these two flows resume, the new log is longer than the old one, so their offset alone looks valid.
    for node in [&continuing, &stopping] {
        succeeds(node, "flow suspend f");
    }
    cluster.stop_broker(2);
    cluster.wait_for_leaders("unclean", &[1]);
    cluster.wait_for_leaders("clean", &[1]);
    cluster.publish("unclean", 0, messages(101..=300));
    cluster.publish("clean", 0, messages(51..=60));
    for node in [&continuing, &stopping] {
        succeeds(node, "flow resume f");
    }

    continues_after_truncation(&continuing).await;
    assert!(has_reason(&continuing, "gap").await.contains(TRUNCATED));
    continues_after_truncation(&connected).await;

    let detail = has_reason(&stopping, "position_lost").await;
    assert!(detail.contains(TRUNCATED) && detail.contains("on_gap: continue"), "{detail}");
    stores(&stopping, 1..=100).await;
    stopping.apply(&document(&brokers, "unclean", "continue")).await;
    continues_after_truncation(&stopping).await;

    for node in [&clean, &unchecked] {
        stores(node, 1..=60).await;
        assert_eq!(node.rejected(), [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_reads_the_other_partitions_while_one_has_no_leader() {
    let cluster = KafkaCluster::start(2);
    cluster.create_topic_on("feed", 2, &[&[1], &[2]], &[]);
    cluster.publish("feed", 1, messages(1..=10));
    // This flow knows only the broker that stops.
    let connected = reading(&document(&cluster.brokers()[1..], "feed", "stop")).await;
    let resumed = reading(&document(&cluster.brokers(), "feed", "stop")).await;
    stores(&resumed, 1..=10).await;
    succeeds(&resumed, "flow suspend f");
    cluster.publish("feed", 1, messages(11..=20));
    stores(&connected, 1..=20).await;

    cluster.stop_broker(2);
    succeeds(&resumed, "flow resume f");
    cluster.publish("feed", 0, messages(21..=30));
    stores(&connected, 1..=30).await;
    stores(&resumed, (1..=10).chain(21..=30)).await;
    for node in [&connected, &resumed] {
        let detail = has_reason(node, "notice").await;
        assert!(detail.contains("cannot read partition 1 and keeps trying"), "{detail}");
    }
    let new = Node::running(&document(&cluster.brokers(), "feed", "stop")).await;
    new.reports("needs all of its partitions to start").await;

    cluster.start_broker(2);
    cluster.wait_for_leaders("feed", &[1, 2]);
    stores(&resumed, (1..=10).chain(21..=30).chain(11..=20)).await;
    cluster.publish("feed", 1, messages(31..=40));
    stores(&connected, 1..=40).await;
    for node in [&connected, &resumed] {
        node.until("the warning ends", async || node.view().await["reason"].is_null()).await;
    }
}
