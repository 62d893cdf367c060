//! The catalog document, as the user writes it.

mod bad_row;
mod choice;
mod part;
mod placeholder;
mod template;

use std::{collections::BTreeMap, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::{
    bad_row::BadRow,
    choice::TemplateChoice,
    part::{PART_MARK, as_later_part, part_id},
    placeholder::TemplatePiece,
    template::TemplateValue,
};
use crate::{
    flow::spec::{HasSecrets, NextPage, Secret, Span, SpecProblem, Values},
    id::CatalogName,
    parse_error::ParseError,
};

/// Minimum interval between two reads.
pub const MIN_READ_INTERVAL: Span = Span(Duration::from_secs(1));

/// A catalog: a list of feeds that Tenure reads from an external system, and a template that turns each row of the list
/// into a flow.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(title = "catalog")]
pub struct CatalogDocument {
    /// The catalog's name: 1 to 63 lower-case letters, digits, `.`, `_` or `-`, starting with a letter or a digit.
    #[schemars(with = "String")]
    pub catalog: CatalogName,
    /// The system that the rows are read from. A read is limited to 60 seconds, 64 MiB and 100,000 rows. If it exceeds
    /// a limit, the read fails and the existing flows keep running unchanged.
    pub from: RowSource,
    /// Interval between the end of one read and the start of the next. Default: `30s`. Minimum: `1s`.
    #[serde(default = "half_a_minute")]
    pub every: Span,
    /// A JSON pointer to an array of objects in each row, for example `/feeds`. Each object then counts as a row. In
    /// placeholders, `where` and `secrets`, `^/column` refers to the row that contains the array. Default: the rows are
    /// used as they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub each: Option<String>,
    /// Selects rows by column value, for example `{ enabled: true }`. Give each column one accepted value, or a list of
    /// them. A row is selected only if all of these columns match. `true` also matches `t`, `yes`, `y` and `1`.
    /// Default: all rows.
    #[serde(rename = "where", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub only: BTreeMap<String, Values>,
    /// Further columns to seal (encrypt) and show as `***`. A column that fills a credential is sealed without being
    /// listed. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// Controls when a flow is removed after its row has disappeared. Default: `{ after: 10m, most: 5% }`.
    #[serde(default)]
    pub removals: RemovalPolicy,
    /// Has no effect, because harm stops every rollout. The field remains valid for existing documents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guard: Option<RolloutGuard>,
    /// Whether the catalog takes over an existing flow when a row produces the same ID. This applies only to flows that
    /// belong to no catalog. If `false`, such a row is reported as bad. Default: `false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub adopt: bool,
    /// Divides a parameter that is a long list among several flows, for example `{ param: symbols, max: 100 }`.
    /// Default: each row has one flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<ListSplit>,
    /// The template: a flow document whose values may contain placeholders. `${column}` inserts a column's value.
    /// `${/column/field}` inserts a field from a column that contains JSON. `${lower(column)}` inserts the value in
    /// lower case. `${column|default}` inserts the default if the value is missing or null. Write `$${` for a literal
    /// `${`. Build `id` from a column that never changes, because positions are stored by flow ID.
    #[schemars(with = "BTreeMap<String, serde_json::Value>")]
    pub flow: TemplateValue,
    /// Alternatives that complete `flow`, for example one for each protocol. A row uses the first entry that it
    /// matches, and a row that matches none is reported as bad. Default: `flow` is the complete template.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub templates: Vec<TemplateChoice>,
}

/// The value of a catalog's `guard`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RolloutGuard {
    /// Harm stops a rollout.
    Strict,
}

fn half_a_minute() -> Span {
    Span(Duration::from_secs(30))
}

/// The system that a catalog's rows are read from. The coordinator does the reading, and any server may become the
/// coordinator, so every server needs access.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum RowSource {
    /// Read the rows with a PostgreSQL query.
    Postgres(PostgresRows),
    /// Read the rows with a query in MySQL or MariaDB.
    MySql(MySqlRows),
    /// Read the items of a DynamoDB table.
    DynamoDb(DynamoDbRows),
    /// Read the documents of a MongoDB collection.
    MongoDb(MongoDbRows),
    /// Read the rows from a web service with HTTP GET.
    Http(HttpRows),
    /// Read the rows from a file that exists on every server.
    File(FileRows),
    /// Read the rows from the output of a command configured in `tenure.toml`. It must print one JSON object per line
    /// and exit with status 0.
    Exec(ExecRows),
}

/// Reads a catalog's rows with a PostgreSQL query.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PostgresRows {
    /// The PostgreSQL connection string, given as a secret, for example `{ env: CRM_URL }`.
    pub url: Secret,
    /// A single `select` statement that returns one row per feed. It runs in a read-only transaction, with times in
    /// UTC.
    pub query: String,
}

/// Reads a catalog's rows with a query in MySQL or MariaDB. Every server needs the cargo feature `mysql`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MySqlRows {
    /// The connection string `mysql://USER:PASSWORD@HOST/DATABASE`, given as a secret, for example `{ env: CRM_URL }`.
    pub url: Secret,
    /// A single `select` statement that returns one row per feed. It runs in a read-only transaction, with times in
    /// UTC.
    pub query: String,
}

/// Reads a catalog's rows from a DynamoDB table, with one consistent scan per read. Uses the servers' own AWS
/// credentials, which need the `dynamodb:Scan` permission.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DynamoDbRows {
    /// The name of the table.
    pub table: String,
    /// The AWS region of the table, for example `eu-west-1`. Default: the region configured in the server's
    /// environment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// The URL of the DynamoDB endpoint, for example that of a local emulator. Default: the AWS endpoint of the region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The ARN of an IAM role to assume, for example to read a table in another account. Default: no role is assumed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role_arn: Option<String>,
}

/// Reads a catalog's rows from a MongoDB collection. Object IDs, UUIDs, decimals and dates are converted to text.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MongoDbRows {
    /// The MongoDB connection string, given as a secret, for example `{ env: MONGO_URL }`.
    pub url: Secret,
    /// The collection, as `database.collection`, or just `collection` if the connection string names the database.
    pub collection: String,
}

/// Reads a catalog's rows from a web service with HTTP GET. Redirects are not followed, and no proxy is used.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HttpRows {
    /// The URL of the list, starting with `http://` or `https://`. It must not contain credentials; use `bearer`
    /// instead. Links to further pages are followed if they have the same scheme, host and port, for up to 2,000 pages.
    pub url: String,
    /// A secret token to send as `Authorization: Bearer TOKEN`. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bearer: Option<Secret>,
    /// Path of a PEM file with certificate authorities to trust in addition to the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// The format of the response. Default: detected from its `Content-Type`, otherwise `json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<RowFormat>,
    /// A JSON pointer to the list of rows within the response, for example `/results`. Default: the response itself is
    /// the list.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub items: String,
    /// A JSON pointer to the row within each element of the list, for example `/doc`. Default: the element itself is
    /// the row.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub item: String,
    /// Set to `false` to treat a single response as the complete list, even if it contains totals or cursors that
    /// suggest more pages. If `true`, Tenure follows links to further pages, and the read fails if the list appears
    /// incomplete. Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paged: Option<bool>,
    /// How to find the next page of a JSON response, as in the `http` source. An empty page ends the list. Default:
    /// Tenure follows the `Link` header and the usual fields for a next page's URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Box<NextPage>>,
}

/// Reads a catalog's rows from a file. To update the file, write a new one and rename it into place.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FileRows {
    /// Path of the file, which must be the same on every server. A relative path is resolved against the server's
    /// working directory.
    pub path: String,
    /// The format of the file. Default: detected from its extension, otherwise `json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<RowFormat>,
    /// A JSON pointer to the list of rows within the file, for example `/feeds`. Default: the file itself is the list.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub items: String,
}

/// Reads a catalog's rows from the output of a command.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExecRows {
    /// The name of the command, as configured by `[exec.NAME]` in the `tenure.toml` of every server.
    pub name: String,
}

/// The format of a list of rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RowFormat {
    /// A JSON array of objects.
    Json,
    /// One JSON object per line.
    Ndjson,
    /// A YAML list of mappings.
    Yaml,
    /// A header line with the column names, followed by one line per row. The separator may be `,`, `;`, `|` or a tab.
    /// An empty cell is a missing value.
    Csv,
}

/// Divides a row's list among several flows. The first flow has the row's ID, and the others have `.part2`, `.part3`
/// and so on after it. An item stays on its flow for as long as it is in the list, unless you lower `max`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListSplit {
    /// The name of the parameter that holds the list.
    pub param: String,
    /// The largest number of items that one flow gets. Minimum: 1.
    pub max: u32,
}

/// Controls when a flow is removed after its row has disappeared from the catalog.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RemovalPolicy {
    /// How long a row must be missing before its flow is removed. It must also be missing from three consecutive
    /// complete reads. Default: `10m`.
    pub after: Span,
    /// The largest share of the catalog's flows that may be removed within 24 hours without approval. Up to 3 removals
    /// are always allowed. If the limit would be exceeded, all pending removals are held until you run `tenure catalog
    /// approve`. Default: `5%`.
    pub most: Percent,
}

impl Default for RemovalPolicy {
    fn default() -> RemovalPolicy {
        RemovalPolicy { after: Span(Duration::from_secs(600)), most: Percent(5.0) }
    }
}

/// A catalog's list cannot be read completely, or the catalog cannot use it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ListError(pub String);

impl ListError {
    /// Puts the file or the page that has the problem before the message.
    #[must_use]
    pub fn at(self, place: &str) -> ListError {
        ListError(format!("{place}: {self}"))
    }
}

impl From<String> for ListError {
    fn from(message: String) -> ListError {
        ListError(message)
    }
}

impl From<&str> for ListError {
    fn from(message: &str) -> ListError {
        ListError(message.to_owned())
    }
}

/// A percentage from `0%` to `100%`, for example `5%`.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(with = "String")]
pub struct Percent(f64);

impl Percent {
    /// Returns this percentage of `all`, rounded down.
    pub fn of(self, all: usize) -> usize {
        (all as f64 * self.0 / 100.0) as usize
    }
}

impl TryFrom<String> for Percent {
    type Error = ParseError;

    fn try_from(text: String) -> Result<Percent, ParseError> {
        let number = text.strip_suffix('%').and_then(|number| number.trim().parse().ok());
        let share = number.filter(|number| (0.0..=100.0).contains(number)).map(Percent);
        share.ok_or_else(|| ParseError(format!("{text:?} is not a percentage; write a value from 0% to 100%")))
    }
}

impl From<Percent> for String {
    fn from(Percent(share): Percent) -> String {
        format!("{share}%")
    }
}

impl RowSource {
    /// Returns the key that selects this source in a catalog document.
    pub fn kind(&self) -> &'static str {
        match self {
            RowSource::Postgres(_) => "postgres",
            RowSource::MySql(_) => "mysql",
            RowSource::DynamoDb(_) => "dynamodb",
            RowSource::MongoDb(_) => "mongodb",
            RowSource::Http(_) => "http",
            RowSource::File(_) => "file",
            RowSource::Exec(_) => "exec",
        }
    }
}

impl CatalogDocument {
    /// Validates everything except the template, and returns the problems found.
    pub fn problems(&self) -> Vec<SpecProblem> {
        let mut all = self.problems_of_choices();
        let mut add = |path: &str, message: String| all.push(SpecProblem { path: path.to_owned(), message });
        if self.every.0 < MIN_READ_INTERVAL.0 {
            add("every", format!("{} is too short; the interval must be at least {MIN_READ_INTERVAL}", self.every));
        }
        if let Some(pointer) = self.each.as_ref().filter(|pointer| !pointer.starts_with('/')) {
            add("each", format!("{pointer:?} is not a JSON pointer to a column; write one such as /feeds"));
        }
        if self.split.as_ref().is_some_and(|split| split.max == 0) {
            add("split.max", "must be at least 1".to_owned());
        }
        let pointers = match &self.from {
            RowSource::Http(HttpRows { url, items, item, next, paged, .. }) => {
                next.iter().flat_map(|next| next.problems("from.http.next")).for_each(|it| add(&it.path, it.message));
                if next.is_some() && *paged == Some(false) {
                    add("from.http.next", "cannot be combined with `paged: false`; remove one of them".to_owned());
                }
                match url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")) {
                    None => add("from.http.url", "must start with http:// or https://".to_owned()),
                    Some(rest) if rest.split(['/', '?']).next().is_some_and(|host| host.contains('@')) => {
                        add(
                            "from.http.url",
                            "contains credentials, which any API user could read; use `bearer` instead".to_owned(),
                        );
                    }
                    Some(_) => (),
                }
                vec![("from.http.items", items), ("from.http.item", item)]
            }
            RowSource::File(file) => vec![("from.file.items", &file.items)],
            RowSource::Postgres(_)
            | RowSource::MySql(_)
            | RowSource::DynamoDb(_)
            | RowSource::MongoDb(_)
            | RowSource::Exec(_) => Vec::new(),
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
            RowSource::Postgres(PostgresRows { url, .. })
            | RowSource::MySql(MySqlRows { url, .. })
            | RowSource::MongoDb(MongoDbRows { url, .. }) => change(url),
            RowSource::Http(http) => http.bearer.iter_mut().for_each(&mut *change),
            RowSource::DynamoDb(_) | RowSource::File(_) | RowSource::Exec(_) => (),
        }
        self.flow.change_secrets(change);
        self.templates.iter_mut().for_each(|choice| choice.flow.change_secrets(change));
    }
}
