//! The settings of a Kafka topic whose messages name their schema.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::broker::check_name;
use crate::flow::spec::{BinaryFormat, Document, ProblemList, Secret, check::check_tls_files, placeholders};

/// A header that precedes the data of each message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MessageEnvelope {
    /// The header that the serializers for a Schema Registry write: a zero byte and the schema's ID. With Protobuf, it
    /// also has the message's indexes.
    Confluent,
}

/// A Schema Registry with Confluent's REST API.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SchemaRegistry {
    /// The base URL, such as `https://registry.example.com:8081`.
    pub url: String,
    /// The user name or API key for basic authentication. Requires `password`. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The password of `user`, as a secret. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<Secret>,
    /// Path of a PEM file with additional certificate authorities to trust for the registry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// Path of a PEM file with the client certificate, for a registry that requires one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_cert: Option<String>,
    /// Path of a PEM file with the private key for `tls_cert`. Default: the key is read from the `tls_cert` file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<String>,
}

impl SchemaRegistry {
    pub(super) fn files(&self) -> [&Option<String>; 3] {
        [&self.tls_ca, &self.tls_cert, &self.tls_key]
    }

    pub(super) fn check(&self, document: &Document, problems: &mut ProblemList) {
        const PATH: &str = "source.kafka.registry";
        if !matches!(document.codec.binary_format(), Some(BinaryFormat::Avro | BinaryFormat::Protobuf(_))) {
            problems.add(PATH, "is used only if the codec decodes Avro or Protobuf; for other formats, set `envelope`");
        }
        let url_path = format!("{PATH}.url");
        if self.url.contains(['@', '?', '#']) || placeholders(&self.url).next().is_some() {
            problems.add(url_path, "cannot contain a login, a query or placeholders; use `user` and `password`");
        } else {
            document.check_url(&url_path, "http", &self.url, problems);
        }
        self.user.iter().for_each(|user| check_name(&format!("{PATH}.user"), user, problems));
        if self.user.is_some() != self.password.is_some() {
            problems.add(PATH, "needs both `user` and `password`, or neither");
        }
        let is_plain = self.url.to_ascii_lowercase().starts_with("http://");
        check_tls_files(PATH, self.files(), is_plain.then_some("an https:// URL"), problems);
    }
}
