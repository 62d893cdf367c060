//! The `kafka` source.

use std::{cmp::Ordering, fmt};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    BrokerStart, KafkaSasl, MessageEnvelope, OnGap, SaslMechanism, SchemaRegistry, SourceCapabilities, SourceSettings,
    TextList,
    broker::{MAX_SERVERS, log_notes, with_port},
};
use crate::{
    flow::{
        broker_position::{
            InvalidPosition,
            kafka::{check_seek, seek_position},
        },
        guarantees::Replay,
        spec::{
            Column, Conflicts, ConnectorInfo, Document, MetaName, ProblemList, RowField, Secret,
            check::check_tls_files, is_default,
        },
    },
    parse_error::ParseError,
};

const DEFAULT_PORT: u16 = 9092;
/// Kafka's limit for the length of a topic's name.
const MAX_TOPIC_BYTES: usize = 249;

/// A source that reads the committed messages of a Kafka topic.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KafkaSource {
    /// The `host:port` addresses of the bootstrap servers, as a list or a comma-separated string. The default port is
    /// 9092.
    pub brokers: TextList,
    /// The name of the topic. Tenure never creates it.
    pub topic: String,
    /// Read only a part of the topic, so that several flows can share it. `1/4` reads the partitions 0, 4, 8 and so on,
    /// and `2/4` reads 1, 5, 9. Default: all partitions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub share: Option<PartitionShare>,
    /// The SASL login. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sasl: Option<KafkaSasl>,
    /// The header to remove from each message. A message without that header is read as it is. Default: `confluent` if
    /// `registry` is set, and otherwise none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub envelope: Option<MessageEnvelope>,
    /// The Schema Registry from which the codec's `decode` gets the schemas of Avro messages, or the types of Protobuf
    /// messages. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry: Option<Box<SchemaRegistry>>,
    /// What to do with a message without a value, which marks its key as deleted. Default: `filter`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tombstones: Tombstones,
    /// Where to start if the flow has no stored position. Default: `earliest`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub start: BrokerStart,
    /// What to do if the broker has deleted messages that the flow has not read, or has truncated a partition in a
    /// leader election. Default: `continue`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub on_gap: OnGap,
    /// Whether to encrypt the connections with TLS, and verify the brokers' certificates. Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tls: bool,
    /// Path of a PEM file with additional certificate authorities to trust, or with the broker's own certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// Path of a PEM file with the client certificate, for brokers that require one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_cert: Option<String>,
    /// Path of a PEM file with the private key for `tls_cert`. Default: the key is read from the `tls_cert` file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<String>,
}

/// What a flow does with Kafka's tombstones.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Tombstones {
    /// Count them as filtered.
    #[default]
    Filter,
    /// Store a row that has the message's key and other metadata, and NULL for each field of a record.
    Store,
}

/// One of several equal parts of a topic's partitions, written as `1/4`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PartitionShare {
    /// Counts from 1.
    number: u16,
    of: u16,
}

impl TryFrom<String> for PartitionShare {
    type Error = ParseError;

    fn try_from(text: String) -> Result<PartitionShare, ParseError> {
        match text.split_once('/').map(|(number, of)| (number.trim().parse(), of.trim().parse())) {
            Some((Ok(number), Ok(of))) if (1..=of).contains(&number) => Ok(PartitionShare { number, of }),
            _ => Err(ParseError(format!("{text:?} is not a share; for four flows, write 1/4, 2/4, 3/4 and 4/4"))),
        }
    }
}

impl From<PartitionShare> for String {
    fn from(share: PartitionShare) -> String {
        share.to_string()
    }
}

impl fmt::Display for PartitionShare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.of)
    }
}

impl KafkaSource {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "kafka",
        added: &[],
        secret_fields: &[
            "registry.password",
            "sasl.oauth2.client_id",
            "sasl.oauth2.client_secret",
            "sasl.oauth2.refresh_token",
            "sasl.password",
            "sasl.token",
        ],
        row_fields: &[
            ("brokers.**", RowField::Server("host:9092")),
            ("topic", RowField::TEXT),
            ("share", RowField::Plain("1/1")),
            ("sasl.mechanism", RowField::Plain("plain")),
            ("sasl.user", RowField::TEXT),
            ("sasl.password.value", RowField::Secret),
            ("sasl.token.value", RowField::Secret),
            ("sasl.oauth2.client_id", RowField::TEXT),
            ("sasl.oauth2.client_id.text", RowField::TEXT),
            ("sasl.oauth2.client_id.value", RowField::Secret),
            ("sasl.oauth2.client_secret.value", RowField::Secret),
            ("sasl.oauth2.scope", RowField::TEXT),
            ("sasl.oauth2.audience", RowField::TEXT),
            ("sasl.oauth2.key_id", RowField::TEXT),
            ("sasl.extensions.*", RowField::TEXT),
            ("sasl.region", RowField::TEXT),
            ("envelope", RowField::Plain("confluent")),
            ("registry.url", RowField::Server("https://host")),
            ("registry.user", RowField::TEXT),
            ("registry.password.value", RowField::Secret),
            ("tombstones", RowField::Plain("filter")),
            ("start", RowField::Plain("earliest")),
            ("on_gap", RowField::Plain("continue")),
            ("tls", RowField::TEXT),
        ],
    };

    /// Returns the `host:port` of each bootstrap server.
    pub fn servers(&self) -> Vec<String> {
        self.brokers.items().into_iter().filter_map(|server| with_port(server, DEFAULT_PORT)).collect()
    }

    /// True if the messages start with the header of a Schema Registry.
    pub fn has_envelope(&self) -> bool {
        self.envelope.is_some() || self.registry.is_some()
    }

    /// True if the partition belongs to the flow's share of the topic.
    pub fn reads(&self, partition: i32) -> bool {
        self.share.is_none_or(|share| partition % i32::from(share.of) + 1 == i32::from(share.number))
    }
}

impl SourceSettings for KafkaSource {
    fn capabilities(&self) -> SourceCapabilities {
        use MetaName::{Headers, Key, Offset, Partition, Time, Topic};
        let metadata = &[Topic, Key, Partition, Offset, Time, Headers];
        SourceCapabilities { keeps_position: true, has_headers: true, metadata, ..SourceCapabilities::STREAM }
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        let count = self.brokers.items().len();
        if !(1..=MAX_SERVERS).contains(&count) || self.servers().len() != count {
            let message = format!("must be 1 to {MAX_SERVERS} servers, each as host:port without a scheme");
            problems.add("source.kafka.brokers", message);
        }
        let is_legal = self.topic.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        if !is_legal || !(1..=MAX_TOPIC_BYTES).contains(&self.topic.len()) {
            let message = format!("must be one topic's name: 1 to {MAX_TOPIC_BYTES} letters, digits, '.', '_' or '-'");
            problems.add("source.kafka.topic", message);
        }
        self.sasl.iter().for_each(|sasl| sasl.check(document, self.tls, problems));
        self.registry.iter().for_each(|registry| registry.check(document, problems));
        if self.tombstones == Tombstones::Store {
            let is_key = |column: &Column| matches!(column, Column::Meta(it) if it.meta == MetaName::Key);
            if document.sink.has_routes() {
                problems.add(
                    "source.kafka.tombstones",
                    "needs a single table, because a tombstone has no fields to route by",
                );
            } else if !document.sink.columns().any(|it| is_key(it.column)) {
                problems.add("source.kafka.tombstones", "needs a column `{ meta: key }`, which shows what was deleted");
            }
            let Conflicts { key, newer_by, .. } = document.sink.settings().conflicts();
            let is_required = |name: &str| key.iter().any(|part| part == name) || newer_by == Some(name);
            if let Some(it) = document.sink.columns().find(|it| is_required(it.name) && it.column.pointer().is_some()) {
                let message = format!(
                    "cannot be stored, because a tombstone has no value for the column {}; in `key` and `newer_by`, use \
                     columns such as `{{ meta: key }}` and `{{ meta: offset }}`",
                    it.name
                );
                problems.add("source.kafka.tombstones", message);
            }
        }
        let files = [&self.tls_ca, &self.tls_cert, &self.tls_key];
        check_tls_files("source.kafka", files, (!self.tls).then_some("tls: true"), problems);
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.sasl.iter_mut().for_each(|sasl| sasl.visit_secrets(visit));
        self.registry.iter_mut().flat_map(|it| &mut it.password).for_each(|it| visit("registry.password", it));
    }

    fn files(&self) -> Vec<&str> {
        let registry = self.registry.iter().flat_map(|registry| registry.files());
        let others = registry.chain(self.sasl.iter().flat_map(|sasl| &sasl.oauth2).map(|login| &login.tls_ca));
        [&self.tls_ca, &self.tls_cert, &self.tls_key].into_iter().chain(others).filter_map(Option::as_deref).collect()
    }

    fn uses_aws_credentials(&self) -> bool {
        self.sasl.as_ref().is_some_and(|sasl| sasl.mechanism == SaslMechanism::AwsMskIam)
    }

    fn addresses(&self) -> Vec<String> {
        self.servers()
    }

    fn position_scope(&self) -> Option<String> {
        Some(format!("kafka:{}", self.topic))
    }

    fn check_position(&self, position: &str, current: Option<&str>) -> Result<Option<Ordering>, InvalidPosition> {
        check_seek(self, position, current)
    }

    fn requested_position(&self, position: &str) -> String {
        seek_position(position)
    }

    fn qualifier(&self) -> Option<&'static str> {
        self.tls.then_some("with TLS")
    }

    fn notes(&self, document: &Document, _replay: Replay) -> Vec<String> {
        let mut notes = log_notes(document, self.start, self.on_gap);
        notes.push("only committed messages are read, so an open transaction delays the rest of its partition".into());
        notes.push("the flow joins no consumer group, so Kafka's tools show no lag; use `tenure flow show`".into());
        if let Some(share) = self.share.filter(|share| share.of > 1) {
            notes.push(format!(
                "`share`: this flow reads share {share} of the partitions; each other share needs a flow"
            ));
        }
        notes.extend(self.sasl.iter().filter(|_| !self.tls).filter_map(KafkaSasl::unencrypted_note).map(String::from));
        notes
    }
}
