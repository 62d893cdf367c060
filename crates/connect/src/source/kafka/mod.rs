//! The `kafka` source. It reads partitions at explicit offsets, so it joins no consumer group and commits nothing to
//! Kafka.

mod inspector;
mod native;
mod reader;

use rdkafka::{ClientConfig, config::RDKafkaLogLevel};
use tenure_core::flow::{
    Reason,
    spec::{KafkaSource, SaslMechanism},
};

use self::reader::KafkaReader;
use super::broker::{BrokerOpening, BrokerSource};

/// The settings of librdkafka that are the same for every flow.
const FIXED_SETTINGS: &[(&str, &str)] = &[
    ("isolation.level", "read_committed"),
    ("allow.auto.create.topics", "false"),
    // The client must never choose an offset itself.
    ("auto.offset.reset", "error"),
    ("enable.auto.commit", "false"),
    ("enable.auto.offset.store", "false"),
    // The end of a partition moves the position over transaction markers and aborted messages.
    ("enable.partition.eof", "true"),
    ("check.crcs", "true"),
    ("enable.metrics.push", "false"),
    ("socket.keepalive.enable", "true"),
    // By default, each client would read 64 MiB ahead, and then pause for a second.
    ("queued.max.messages.kbytes", "4096"),
    ("queued.min.messages", "20000"),
    ("fetch.max.bytes", "2097152"),
    ("fetch.queue.backoff.ms", "10"),
];

/// Connects, and checks the position against the topic.
pub(super) async fn open(mut opening: BrokerOpening) -> Result<Box<dyn BrokerSource>, Reason> {
    let reader = KafkaReader::open(client_config(&opening)?, &opening).await?;
    opening.call.received_data();
    Ok(Box::new(reader))
}

fn client_config(opening: &BrokerOpening) -> Result<ClientConfig, Reason> {
    let source: &KafkaSource = opening.settings();
    let mut config = ClientConfig::new();
    for (name, value) in FIXED_SETTINGS {
        config.set(*name, *value);
    }
    let protocol = match (source.sasl.is_some(), source.tls) {
        (false, false) => "plaintext",
        (false, true) => "ssl",
        (true, false) => "sasl_plaintext",
        (true, true) => "sasl_ssl",
    };
    // Errors arrive as events, and become the flow's reason.
    config.set_log_level(RDKafkaLogLevel::Emerg).set("log_level", "0");
    config.set("bootstrap.servers", source.servers().join(",")).set("security.protocol", protocol);
    config.set("client.id", format!("tenure-{}", opening.spec.id));
    if source.tls {
        config.set("ssl.ca.location", source.tls_ca.as_deref().unwrap_or("probe"));
    }
    if let Some(certificate) = &source.tls_cert {
        config.set("ssl.certificate.location", certificate);
        config.set("ssl.key.location", source.tls_key.as_ref().unwrap_or(certificate));
    }
    if let Some(sasl) = &source.sasl {
        let mechanism = match sasl.mechanism {
            SaslMechanism::Plain => "PLAIN",
            SaslMechanism::ScramSha256 => "SCRAM-SHA-256",
            SaslMechanism::ScramSha512 => "SCRAM-SHA-512",
        };
        config.set("sasl.mechanism", mechanism).set("sasl.username", &sasl.user);
        config.set("sasl.password", opening.secrets.value(&sasl.password)?);
    }
    Ok(config)
}
