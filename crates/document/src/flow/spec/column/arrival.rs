//! Columns that store a fact about the message in which a record arrived.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Column;
use crate::flow::spec::{
    Document, KafkaSource, ProblemList, Sink,
    check::{check_pointer, is_header_name},
    is_default,
};

/// Maximum length of the name in a `header` column, in bytes.
const MAX_HEADER_NAME_BYTES: usize = 128;
/// A header is assumed to carry credentials if its name contains one of these words.
const CREDENTIAL_WORDS: [&str; 10] = [
    "apikey",
    "auth",
    "authentication",
    "authorization",
    "cookie",
    "credentials",
    "jwt",
    "password",
    "secret",
    "token",
];

/// A column that stores metadata about a record, such as its arrival time or topic.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MetaColumn {
    /// The metadata to store.
    pub meta: MetaName,
    /// For `key`: decode the key with the source's `registry`, and store the value at this JSON pointer, such as `/id`.
    /// `""` is the entire decoded key. Default: the key is not decoded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<Box<str>>,
    /// For `topic`: store only this part of the topic, counted from 1. The parts are separated by `/` in MQTT, and by
    /// `.` in NATS and Kafka. The value is NULL if the topic has fewer parts. Default: the entire topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<u8>,
    /// For `key` and `headers`: store the key, or each header's value, in Base64. Default: `false`, which rejects a
    /// record if that value is not UTF-8.
    #[serde(default, skip_serializing_if = "is_default")]
    pub base64: bool,
    /// The column's type if Tenure creates the table or adds the column. Default: `bigint` for `partition` and
    /// `offset`. Times are `timestamptz` in PostgreSQL, `date` in MongoDB, and ISO 8601 text in SQLite. Other values
    /// are `text` in PostgreSQL, and untyped in SQLite.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
    /// Whether to round a value that is more precise than the column, instead of rejecting the record. Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub round: bool,
}

/// A fact about the message in which a record arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MetaName {
    /// The time at which the node that runs the flow read the message, by that node's clock.
    ReceivedAt,
    /// The message's topic in MQTT and Kafka, or its subject in NATS.
    Topic,
    /// The message's key in Kafka, or NULL if it has none.
    Key,
    /// The number of the message's partition in Kafka.
    Partition,
    /// The message's offset in Kafka, or its stream sequence in NATS.
    Offset,
    /// The message's timestamp in Kafka and NATS.
    Time,
    /// All of the message's headers in Kafka and NATS, or its user properties in MQTT 5, as a JSON object.
    Headers,
}

impl MetaName {
    /// Returns the name as it is written in a flow document.
    pub fn key(self) -> &'static str {
        match self {
            MetaName::ReceivedAt => "received_at",
            MetaName::Topic => "topic",
            MetaName::Key => "key",
            MetaName::Partition => "partition",
            MetaName::Offset => "offset",
            MetaName::Time => "time",
            MetaName::Headers => "headers",
        }
    }

    pub(super) fn is_time(self) -> bool {
        matches!(self, MetaName::ReceivedAt | MetaName::Time)
    }

    /// True if the fact is an integer.
    pub fn is_number(self) -> bool {
        matches!(self, MetaName::Partition | MetaName::Offset)
    }
}

impl MetaColumn {
    pub(super) fn check(&self, document: &Document, path: &str, problems: &mut ProblemList) {
        let known = [document.source.capabilities().metadata, &[MetaName::ReceivedAt]].concat();
        if !known.contains(&self.meta) {
            let (kind, name) = (document.source.kind(), self.meta.key());
            let known = known.into_iter().map(MetaName::key).collect::<Vec<_>>().join(", ");
            problems
                .add(format!("{path}.meta"), format!("a message of the {kind} source has no {name}; it has {known}"));
        }
        if self.level == Some(0) {
            problems.add(format!("{path}.level"), "is 0, but the parts of a topic count from 1");
        }
        if let Some(pointer) = &self.at {
            check_pointer(&format!("{path}.at"), pointer, problems);
            if document.source.get::<KafkaSource>().is_some_and(|kafka| kafka.registry.is_none()) {
                problems.add(format!("{path}.at"), "requires `registry` in the source, which has the key's schema");
            }
        }
    }
}

impl Sink {
    /// Returns the pointer of each column that stores a part of a message's decoded key.
    pub fn key_pointers(&self) -> impl Iterator<Item = &str> {
        self.columns().filter_map(|it| if let Column::Meta(meta) = it.column { meta.at.as_deref() } else { None })
    }
}

/// A column that stores a header of the message in which the record arrived. It requires an `ingest`, `kafka` or
/// `nats` source, or an `mqtt` source with version 5.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HeaderColumn {
    /// The name of the header, in any letter case, such as `X-GitHub-Event`. The value is NULL if the message has no
    /// such header. HTTP headers that carry credentials, such as `Authorization`, cannot be stored.
    pub header: String,
    /// Whether to store the value in Base64. Default: `false`, which rejects a record from a broker if the value is not
    /// UTF-8.
    #[serde(default, skip_serializing_if = "is_default")]
    pub base64: bool,
    /// The column's SQL type if Tenure creates the table or adds the column, such as `uuid`. Default: `text` in
    /// PostgreSQL, and untyped in SQLite.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
}

impl HeaderColumn {
    pub(super) fn check(&self, document: &Document, path: &str, problems: &mut ProblemList) {
        let (path, name) = (format!("{path}.header"), &self.header);
        let source = document.source.capabilities();
        if !source.has_headers {
            problems.add(path, "would always be NULL, because this source has no message headers; remove the column");
        } else if !source.is_pushed {
            // A broker's headers are part of the data, and can have any name.
            if !(1..=MAX_HEADER_NAME_BYTES).contains(&name.len()) {
                problems.add(path, format!("must have 1 to {MAX_HEADER_NAME_BYTES} bytes"));
            }
        } else if name.len() > MAX_HEADER_NAME_BYTES || !is_header_name(name) {
            let rule = format!("use at most {MAX_HEADER_NAME_BYTES} letters, digits and '-', as in X-Request-Id");
            problems.add(path, format!("is not a header name: {rule}"));
        } else if carries_credentials(name) {
            problems.add(path, format!("the header {name} may carry credentials, and cannot be stored in a column"));
        }
    }
}

fn carries_credentials(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('_', "-").replace("api-key", "apikey");
    name.split(['-', '.']).any(|word| CREDENTIAL_WORDS.contains(&word))
}
