//! Columns that store a fact about the message in which a record arrived.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::flow::spec::{Document, ProblemList, check::is_header_name};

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

/// A column that stores a fact about the record's arrival.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MetaColumn {
    /// The fact to store.
    pub meta: MetaName,
    /// The column's type if Tenure creates the table. Default: `timestamptz` in PostgreSQL, `date` in MongoDB, and ISO
    /// 8601 text in SQLite.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
}

/// A fact about the message in which a record arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MetaName {
    /// The time at which the node that runs the flow read the message, by that node's clock.
    ReceivedAt,
}

impl MetaName {
    /// Returns the name as it is written in a flow document.
    pub fn key(self) -> &'static str {
        match self {
            MetaName::ReceivedAt => "received_at",
        }
    }

    pub(super) fn is_time(self) -> bool {
        match self {
            MetaName::ReceivedAt => true,
        }
    }
}

/// A column that stores a header of the message in which the record arrived. It requires an `ingest` source.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HeaderColumn {
    /// The name of the header, in any letter case, such as `X-GitHub-Event`. The value is NULL if the message has no
    /// such header. Headers that carry credentials, such as `Authorization`, cannot be stored.
    pub header: String,
    /// The column's SQL type if Tenure creates the table, such as `uuid`. Default: `text` in PostgreSQL, and untyped in
    /// SQLite.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
}

impl HeaderColumn {
    pub(super) fn check(&self, document: &Document, path: &str, problems: &mut ProblemList) {
        let (path, name) = (format!("{path}.header"), &self.header);
        if !document.source.capabilities().has_headers {
            problems
                .add(path, "would always be NULL, because this source has no message headers; use an ingest source");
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
