//! The `source` section of a flow document. Each kind of source is described in a file of its own.

mod broker;
mod compression;
mod exec;
mod http;
mod ingest;
mod kafka;
mod login;
mod mqtt;
mod nats;
mod proxy;
mod registry;
mod sasl;
mod section;
mod settings;
mod tcp;
mod websocket;

pub(super) use self::proxy::check_proxy;
pub use self::{
    broker::{BrokerAddress, BrokerStart, OnGap, TextList},
    compression::Compression,
    exec::Exec,
    http::{CountedUnit, HttpSource, ListedLink, NextPage, PageCounter, PagingEnd},
    ingest::{Ingest, IngestSignature, IngestSignatureEncoding},
    kafka::{KafkaSource, PartitionShare, Tombstones},
    login::{LoginRequest, LoginStep, ResponsePart},
    mqtt::{MqttQos, MqttSource, MqttVersion},
    nats::NatsSource,
    proxy::{ProxyProtocol, ProxyUrl},
    registry::{MessageEnvelope, SchemaRegistry},
    sasl::{KafkaSasl, SaslMechanism},
    section::Readers,
    settings::{FeedEnd, SourceCapabilities, SourceSettings},
    tcp::Tcp,
    websocket::{Subprotocols, WebSocket},
};
use super::ConnectorInfo;

section::define_sources! {
    /// Read the feed from a TCP connection, with or without TLS, that Tenure opens.
    tcp: Tcp(Tcp),
    /// Read the feed from a WebSocket that Tenure opens. The end of a message also ends a record.
    websocket: WebSocket(WebSocket),
    /// Read the feed from the response to an HTTP request: an event stream, a stream of lines, a file, or a URL that is
    /// polled.
    http: Http(HttpSource),
    /// Receive records in POST requests to `/data/FLOW` on any server. The response is sent once the records are
    /// stored.
    ingest: Ingest(Ingest),
    /// Read the feed from the standard output of a command that the operator has configured in `tenure.toml`.
    exec: Exec(Exec),
    /// Subscribe to topics of an MQTT broker. Each message is acknowledged after its records are committed.
    mqtt: Mqtt(MqttSource),
    /// Read a NATS JetStream stream. The stream sequence is stored in the same transaction as the records.
    nats: Nats(NatsSource),
    /// Read a Kafka topic without a consumer group. The offsets are stored in the same transaction as the records.
    kafka: Kafka(KafkaSource),
}
