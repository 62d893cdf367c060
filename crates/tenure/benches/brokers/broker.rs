//! The three brokers, with the flows and the native clients that read from them.

use std::{env, process::Command};

use serde_json::{Value, json};
use tenure_testbed::{kafka::KafkaCluster, mosquitto::Mosquitto, nats::NatsServer};

use crate::{backlog::Destination, harness::nodes::URL_VARIABLE};

pub(crate) enum Broker {
    Mqtt(Mosquitto),
    Nats(NatsServer),
    Kafka(KafkaCluster),
}

impl Broker {
    pub(crate) fn start(source: &str) -> Broker {
        match source {
            "mqtt" => Broker::Mqtt(Mosquitto::start()),
            "nats" => Broker::Nats(NatsServer::start()),
            "kafka" => Broker::Kafka(KafkaCluster::start(1)),
            _ => panic!("unknown source {source:?}"),
        }
    }

    pub(crate) fn name(&self) -> &'static str {
        match self {
            Broker::Mqtt(_) => "MQTT",
            Broker::Nats(_) => "NATS",
            Broker::Kafka(_) => "Kafka",
        }
    }

    /// Creates a topic with one partition, or a stream with one subject.
    pub(crate) fn create(&self, topic: &str) {
        match self {
            Broker::Mqtt(_) => {}
            Broker::Nats(server) => server.create_stream(topic, &[topic]),
            Broker::Kafka(cluster) => cluster.create_topic(topic, 1, &[]),
        }
    }

    pub(crate) fn publish(&self, topic: &str, messages: &[Vec<u8>]) {
        match self {
            Broker::Mqtt(server) => server.publish(topic, messages),
            Broker::Nats(server) => {
                server.publish(topic, messages);
            }
            Broker::Kafka(cluster) => cluster.publish(topic, 0, messages),
        }
    }

    /// Removes the MQTT sessions of earlier runs, which would also queue the next run's messages.
    pub(crate) fn clear_sessions(&self) {
        if let Broker::Mqtt(server) = self {
            server.stop();
            server.start_again_without_sessions();
        }
    }

    pub(crate) fn flow(&self, id: &str, topic: &str, destination: Destination) -> Value {
        let source = match self {
            Broker::Mqtt(server) => json!({ "mqtt": { "url": server.url(), "topics": [topic] } }),
            Broker::Nats(server) => json!({ "nats": { "url": server.url(), "stream": topic } }),
            Broker::Kafka(cluster) => json!({ "kafka": { "brokers": cluster.brokers(), "topic": topic } }),
        };
        let sink = match destination {
            Destination::Postgres => json!({ "postgres": {
                "url": { "env": URL_VARIABLE },
                "table": "messages",
                "columns": { "record": { "at": "", "type": "jsonb" } },
            }}),
            Destination::Stdout => json!({ "stdout": {} }),
        };
        json!({ "id": id, "source": source, "codec": { "ndjson": {} }, "sink": sink })
    }

    /// Returns the name and the command of the native client, which prints `count` messages as lines and then exits.
    pub(crate) fn consumer(&self, topic: &str, count: usize, destination: Destination) -> (&'static str, Command) {
        match (self, destination) {
            (Broker::Mqtt(server), _) => {
                let port = server.port();
                let arguments = format!("-h 127.0.0.1 -p {port} -V 5 -q 1 -c -i baseline -t {topic} -C {count}");
                ("mosquitto_sub -q 1", command("mosquitto_sub", &arguments))
            }
            (Broker::Nats(server), Destination::Postgres) => {
                let url = server.url();
                let arguments = format!("--no-context -s {url} subscribe --stream {topic} --all --raw --count {count}");
                ("nats subscribe", command(&program("TENURE_NATS_CLI"), &arguments))
            }
            (Broker::Nats(server), Destination::Stdout) => {
                let mut python = command(&program("TENURE_NATS_PYTHON"), "-c");
                python.args([include_str!("consume.py"), &server.url(), topic, &count.to_string()]);
                ("nats-py", python)
            }
            (Broker::Kafka(cluster), _) => {
                // With the default limits, kcat stops fetching for up to a second whenever its queue is full. A short
                // fetch wait keeps the last, empty fetch from delaying its exit.
                let arguments = format!(
                    "-C -q -b {} -t {topic} -o beginning -c {count} -X isolation.level=read_committed \
                     -X queued.min.messages=10000000 -X queued.max.messages.kbytes=1000000 -X fetch.wait.max.ms=10",
                    cluster.brokers()[0]
                );
                ("kcat -C", command("kcat", &arguments))
            }
        }
    }
}

/// Returns a command with a timeout, because a client would wait forever for a missing message.
fn command(program: &str, arguments: &str) -> Command {
    let mut command = Command::new("timeout");
    command.args(["--foreground", "600", program]).args(arguments.split(' ')).env_remove("PYTHONUNBUFFERED");
    command
}

fn program(variable: &str) -> String {
    env::var(variable).unwrap_or_else(|_| panic!("{variable} is not set; `cargo xtask bench brokers` sets it"))
}
