//! A catalog, as a person writes it.

use std::{collections::BTreeMap, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::TemplateValue;
use crate::{
    flow::spec::{HasSecrets, Secret, Span, SpecProblem, Values},
    id::CatalogName,
};

/// The shortest pause between two reads.
pub(super) const EVERY_MIN: Span = Span(Duration::from_secs(1));

/// A list of feeds, and the template that makes a flow of each row.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(title = "catalog")]
pub struct CatalogDocument {
    /// The catalog's name: `[a-z0-9][a-z0-9._-]{0,62}`.
    #[schemars(with = "String")]
    pub catalog: CatalogName,
    /// Where the rows are.
    pub from: RowSource,
    /// The pause between two reads; at least `1s`.
    #[serde(default = "half_a_minute")]
    pub every: Span,
    /// Only rows with these values in these columns.
    #[serde(rename = "where", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub only: BTreeMap<String, Values>,
    /// Columns that are sealed before they are stored, and shown nowhere.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// When flows are removed whose rows are gone.
    #[serde(default)]
    pub removals: RemovalPolicy,
    /// Take over flows that are there already and belong to no catalog.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub adopt: bool,
    /// A flow document whose values may hold `${column}`, `${/pointer/into/it}`, `${lower(column)}` and
    /// `${column|default}`.
    #[schemars(with = "BTreeMap<String, serde_json::Value>")]
    pub flow: TemplateValue,
}

fn half_a_minute() -> Span {
    Span(Duration::from_secs(30))
}

/// Where the rows are.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum RowSource {
    /// A query of PostgreSQL.
    Postgres(PostgresRows),
    /// A table of DynamoDB.
    DynamoDb(DynamoDbRows),
    /// A collection of MongoDB.
    MongoDb(MongoDbRows),
    /// The answer of a web service.
    Http(HttpRows),
    /// A file on the servers.
    File(FileRows),
    /// What a command of `tenure.toml` prints: one JSON object a line.
    Exec(ExecRows),
}

/// Rows of PostgreSQL.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PostgresRows {
    /// The connection string.
    pub url: Secret,
    /// One `select`. It runs in a transaction that cannot write.
    pub query: String,
}

/// Items of DynamoDB, read with the servers' own credentials of AWS.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DynamoDbRows {
    /// The table.
    pub table: String,
    /// Default: that of the server's environment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// Another URL than that of AWS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The ARN of an IAM role to assume, for example to read a table in another account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role_arn: Option<String>,
}

/// Documents of MongoDB.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MongoDbRows {
    /// The connection string.
    pub url: Secret,
    /// `database.collection`, or a collection of the database that the URL names.
    pub collection: String,
}

/// Rows of a web service.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HttpRows {
    /// `http://` or `https://`. Links to further pages are followed within the same origin.
    pub url: String,
    /// Sent as `Authorization: Bearer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bearer: Option<Secret>,
    /// A PEM file with further certificate authorities to trust.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// Default: by the answer's `Content-Type`, else `json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<RowFormat>,
    /// A JSON pointer to the list within the answer.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub items: String,
    /// A JSON pointer to the row within each element.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub item: String,
    /// `false` says that one response is the whole list, whatever totals or cursors it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paged: Option<bool>,
}

/// Rows of a file.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FileRows {
    /// The same on every server. Relative to the node's working directory.
    pub path: String,
    /// Default: by the file's ending, else `json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<RowFormat>,
    /// A JSON pointer to the list within the file.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub items: String,
}

/// Rows of a command.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExecRows {
    /// The NAME of `[exec.NAME]` in `tenure.toml`.
    pub name: String,
}

/// How a text holds rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RowFormat {
    /// An array of objects.
    Json,
    /// One object after the other.
    Ndjson,
    /// A list of mappings.
    Yaml,
    /// A line with the columns' names, then a line a row.
    Csv,
}

/// When flows are removed whose rows are gone.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RemovalPolicy {
    /// A row has to be missing for so long, and in three whole reads.
    pub after: Span,
    /// If more of the catalog's flows would go within a day, a person has to approve.
    pub most: Percent,
}

impl Default for RemovalPolicy {
    fn default() -> RemovalPolicy {
        RemovalPolicy { after: Span(Duration::from_secs(600)), most: Percent(5.0) }
    }
}

/// A share, from `0%` to `100%`.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(with = "String")]
pub struct Percent(f64);

impl Percent {
    /// That share of so many, rounded down.
    pub fn of(self, all: usize) -> usize {
        (all as f64 * self.0 / 100.0) as usize
    }
}

impl TryFrom<String> for Percent {
    type Error = String;

    fn try_from(text: String) -> Result<Percent, String> {
        let number = text.strip_suffix('%').and_then(|number| number.trim().parse().ok());
        let share = number.filter(|number| (0.0..=100.0).contains(number)).map(Percent);
        share.ok_or_else(|| format!("{text:?} is not a share; write one from 0% to 100%"))
    }
}

impl From<Percent> for String {
    fn from(Percent(share): Percent) -> String {
        format!("{share}%")
    }
}

impl RowSource {
    /// Its word in a document.
    pub fn kind(&self) -> &'static str {
        match self {
            RowSource::Postgres(_) => "postgres",
            RowSource::DynamoDb(_) => "dynamodb",
            RowSource::MongoDb(_) => "mongodb",
            RowSource::Http(_) => "http",
            RowSource::File(_) => "file",
            RowSource::Exec(_) => "exec",
        }
    }
}

impl CatalogDocument {
    /// What is wrong outside of the template.
    pub fn problems(&self) -> Vec<SpecProblem> {
        let mut all = Vec::new();
        let mut add = |path: &str, message: String| all.push(SpecProblem { path: path.to_owned(), message });
        if self.every.0 < EVERY_MIN.0 {
            add("every", format!("{} is too often; it must be at least {EVERY_MIN}", self.every));
        }
        let pointers = match &self.from {
            RowSource::Http(HttpRows { url, items, item, .. }) => {
                match url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")) {
                    None => add("from.http.url", "must start with http:// or https://".to_owned()),
                    Some(rest) if rest.split(['/', '?']).next().is_some_and(|host| host.contains('@')) => {
                        add("from.http.url", "holds a password, which everybody would see; use `bearer`".to_owned());
                    }
                    Some(_) => (),
                }
                vec![("from.http.items", items), ("from.http.item", item)]
            }
            RowSource::File(file) => vec![("from.file.items", &file.items)],
            RowSource::Postgres(_) | RowSource::DynamoDb(_) | RowSource::MongoDb(_) | RowSource::Exec(_) => Vec::new(),
        };
        for (path, pointer) in pointers.into_iter().filter(|(_, it)| !it.is_empty() && !it.starts_with('/')) {
            add(path, format!("{pointer:?} is not a JSON pointer; write /{pointer}"));
        }
        all
    }
}

impl HasSecrets for CatalogDocument {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        match &mut self.from {
            RowSource::Postgres(PostgresRows { url, .. }) | RowSource::MongoDb(MongoDbRows { url, .. }) => change(url),
            RowSource::Http(http) => http.bearer.iter_mut().for_each(&mut *change),
            RowSource::DynamoDb(_) | RowSource::File(_) | RowSource::Exec(_) => (),
        }
        self.flow.change_secrets(change);
    }
}
