//! The `mqtt`, `nats` and `kafka` sources, with real brokers.

/// Runs an async function that takes a [`Topic`] as one test for each of the named brokers.
macro_rules! for_brokers {
    ($test:ident: $($broker:ident),+) => {
        mod $test {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $broker() {
                    Box::pin(super::$test(&super::Topic::$broker())).await;
                }
            )+
        }
    };
}

mod bad_input;
mod binary;
mod commands;
mod failover;
mod http_sink;
mod kafka;
mod kafka_elections;
mod kafka_relays;
mod kafka_tokens;
mod logins;
mod losses;
mod mqtt;
mod mqtt_relays;
mod nats;

use std::{
    ops::RangeInclusive,
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicU32, Ordering},
    },
};

use serde_json::{Value, json};
use tenure_testbed::{
    kafka::KafkaCluster,
    mosquitto::Mosquitto,
    nats::{NatsServer, NatsServerOptions},
};

use crate::support::node::{Node, flow};

/// A topic or stream of a real broker.
pub(crate) enum Topic {
    Mqtt(Mosquitto),
    Nats(NatsServer),
    Kafka(Arc<KafkaCluster>, String),
}

/// Returns a Kafka cluster that concurrent tests share, because it is slow to start, and an unused topic name.
pub(crate) fn shared_kafka() -> (Arc<KafkaCluster>, String) {
    static CLUSTER: Mutex<Weak<KafkaCluster>> = Mutex::new(Weak::new());
    static TOPICS: AtomicU32 = AtomicU32::new(0);
    let mut known = CLUSTER.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = known.upgrade().unwrap_or_else(|| Arc::new(KafkaCluster::start(1)));
    *known = Arc::downgrade(&cluster);
    (cluster, format!("feed.acme.{}", TOPICS.fetch_add(1, Ordering::Relaxed)))
}

impl Topic {
    pub(crate) fn mqtt() -> Topic {
        Topic::Mqtt(Mosquitto::start())
    }

    pub(crate) fn nats() -> Topic {
        Topic::on_nats(NatsServerOptions { settings: &["max_payload: 32MB"], ..Default::default() })
    }

    fn on_nats(options: NatsServerOptions<'_>) -> Topic {
        let server = NatsServer::start_with(options);
        server.create_stream("FEED", &["feed.>"]);
        Topic::Nats(server)
    }

    pub(crate) fn kafka() -> Topic {
        let (cluster, topic) = shared_kafka();
        cluster.create_topic(&topic, 1, &[("max.message.bytes", "33554432")]);
        Topic::Kafka(cluster, topic)
    }

    fn kind(&self) -> &'static str {
        match self {
            Topic::Mqtt(_) => "mqtt",
            Topic::Nats(_) => "nats",
            Topic::Kafka(..) => "kafka",
        }
    }

    /// Returns the `source` section for this feed, with additional `settings`.
    pub(crate) fn source(&self, settings: &Value) -> Value {
        let mut all = match self {
            Topic::Mqtt(broker) => json!({ "url": broker.url(), "topics": ["feed/#"] }),
            Topic::Nats(server) => json!({ "url": server.url(), "stream": "FEED" }),
            Topic::Kafka(cluster, topic) => json!({ "brokers": cluster.brokers(), "topic": topic }),
        };
        all.as_object_mut().expect("an object").extend(settings.as_object().cloned().unwrap_or_default());
        json!({ self.kind(): all })
    }

    /// Returns flow `f`, which stores each record's `seq`.
    fn flow(&self, settings: &Value) -> Value {
        flow(self.source(settings), json!({}), json!({ "seq": "/seq" }))
    }

    pub(crate) fn publish(&self, payloads: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        match self {
            Topic::Mqtt(broker) => broker.publish("feed/acme", payloads),
            Topic::Nats(server) => _ = server.publish("feed.acme", payloads),
            Topic::Kafka(cluster, topic) => cluster.publish(topic, 0, payloads),
        }
    }
}

fn messages(numbers: RangeInclusive<u64>) -> impl Iterator<Item = String> {
    numbers.map(|seq| format!(r#"{{"seq":{seq}}}"#))
}

/// Starts a node with the flow, and waits until the flow is reading.
async fn reading(document: &Value) -> Node {
    let node = Node::running(document).await;
    runs(&node).await;
    node
}

async fn runs(node: &Node) {
    node.until("the flow runs", async || node.view().await["state"] == "running").await;
}

/// Runs a command that must succeed, and returns its output.
fn succeeds(node: &Node, line: &str) -> String {
    let (code, output) = node.cli(line);
    assert_eq!(code, 0, "tenure {line}: {output}");
    output
}

/// Stops the flow, calls `meanwhile`, and lets the flow start again.
fn while_suspended(node: &Node, meanwhile: impl FnOnce()) {
    succeeds(node, "flow suspend f");
    meanwhile();
    succeeds(node, "flow resume f");
}

/// Waits for as many rows as `expected` has, and asserts that they have exactly these numbers, in order.
async fn stores(node: &Node, expected: impl IntoIterator<Item = u64>) {
    let expected: Vec<String> = expected.into_iter().map(|seq| seq.to_string()).collect();
    assert_eq!(node.rows("seq", expected.len()).await, expected);
}

/// Waits until the flow's current reason has `code`, and returns its detail.
async fn has_reason(node: &Node, code: &str) -> String {
    let mut reason = Value::Null;
    node.until(&format!("the flow reports {code}"), async || {
        reason = node.view().await["reason"].take();
        reason["code"] == code
    })
    .await;
    reason["detail"].as_str().expect("a detail").to_owned()
}
