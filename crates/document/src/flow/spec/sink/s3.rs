//! The `s3` sink.

use std::time::Duration;

use indexmap::IndexMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Database, SinkCapabilities, SinkSettings, Table, table::TableNaming};
use crate::{
    flow::spec::{Column, ConnectorInfo, Document, ProblemList, RowField, Secret, Span, is_default},
    sharing::Shared,
};

/// Maximum size of one file's records in memory. The record that crosses the limit is still accepted.
pub const MAX_FILE_BATCH_BYTES: usize = 32 * 1024 * 1024;
/// The lowest value of `every`.
pub const MIN_FILE_PERIOD: Duration = Duration::from_secs(1);
const DEFAULT_FILE_PERIOD: Duration = Duration::from_secs(300);
const MAX_FILE_PERIOD: Duration = Duration::from_secs(3600);
/// Maximum length of the URL, which leaves room for Tenure's part in a key of 1,024 bytes.
const MAX_URL_BYTES: usize = 700;
/// The name of the files' table. It is not derived from the URL, so that positions stay valid in a copy of the files.
const TABLE: &str = "parquet";
const SAMPLE_ROLE: &str = "arn:aws:iam::123456789012:role/tenure";

/// A sink that writes Parquet files to Amazon S3 or a compatible store. Requires a node with the cargo feature `s3`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct S3Sink {
    /// The bucket and prefix, such as `s3://lake/trades`. The files are named `PREFIX/FLOW/NUMBER.parquet`.
    pub url: String,
    /// The URL of a store other than AWS, such as `https://minio.example.com:9000`. Default: the AWS endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The bucket's region. Default: the node's AWS region. If the node has no region and `endpoint` is set, the
    /// default is `us-east-1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// The access key ID, given as a secret. Default: the node's own AWS credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key: Option<Secret>,
    /// The secret access key that belongs to `access_key`, given as a secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_key: Option<Secret>,
    /// The ARN of an IAM role, which the sink assumes with its keys or with the node's credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role_arn: Option<String>,
    /// The external ID that the trust policy of `role_arn` requires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_id: Option<String>,
    /// The server-side encryption that each upload requests. Default: the bucket's own setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<S3Encryption>,
    /// The checksum that each upload has. Default: `sha256`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub checksum: S3Checksum,
    /// How long records are collected for one file, from `1s` to `1h`. The file is written earlier if the records reach
    /// 32 MiB. Default: `5m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<Span>,
    /// Puts each file into a folder `date=YYYY-MM-DD`, or `date=YYYY-MM-DD/hour=HH`, by the time at which it is written,
    /// in UTC. Default: no such folders.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<FilePartition>,
    /// How the folder of a flow is named. Default: `plain`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub layout: FileLayout,
    /// Maps each column name to the source of its value. The types are `text` (the default), `integer`, `bigint`,
    /// `double`, `boolean`, `numeric(p,s)`, `date`, `timestamptz` and `json`. Default: a single column, `record`, that
    /// holds the entire record.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub columns: Shared<IndexMap<String, Column>>,
    /// Whether to store an empty string as NULL in columns that do not hold text, such as numbers and timestamps.
    /// Default: `false`, which rejects such a record.
    #[serde(default, skip_serializing_if = "is_default")]
    pub empty_as_null: bool,
}

/// The period that one folder of files covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FilePartition {
    /// One folder for each day.
    Day,
    /// One folder for each hour, within that of its day.
    Hour,
}

/// The name of the folder that holds a flow's files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FileLayout {
    /// The flow's ID.
    #[default]
    Plain,
    /// `flow=ID`, so that Spark and similar engines read the prefix as one table with the column `flow`.
    Hive,
}

/// The checksum header of an upload to S3.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum S3Checksum {
    /// SHA-256, which buckets with Object Lock require.
    #[default]
    #[serde(alias = "SHA256")]
    Sha256,
    /// No checksum header, for a store that rejects it. The request's signature still covers the contents.
    None,
}

/// The server-side encryption of objects in S3.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum S3Encryption {
    /// Keys that S3 manages (SSE-S3).
    #[serde(alias = "AES256")]
    Aes256,
    /// The ID, ARN or alias of a key in AWS KMS (SSE-KMS).
    KmsKey(String),
}

/// The settings of an [`S3Sink`] that identify its files and give access to them.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct S3Location {
    /// The bucket and prefix, without a final slash.
    pub url: String,
    /// See [`S3Sink::endpoint`].
    pub endpoint: Option<String>,
    /// See [`S3Sink::region`].
    pub region: Option<String>,
    /// The access key ID and the secret key.
    pub keys: Option<(Secret, Secret)>,
    /// See [`S3Sink::role_arn`].
    pub role_arn: Option<String>,
    /// See [`S3Sink::external_id`].
    pub external_id: Option<String>,
    /// See [`S3Sink::encryption`].
    pub encryption: Option<S3Encryption>,
    /// See [`S3Sink::checksum`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub checksum: S3Checksum,
}

/// The type of a column in a Parquet file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ParquetType {
    /// A UTF-8 string.
    Text,
    /// A JSON text.
    Json,
    /// True or false.
    Boolean,
    /// A 32-bit integer.
    Integer,
    /// A 64-bit integer.
    Bigint,
    /// A 64-bit floating-point number.
    Double,
    /// A decimal number with this precision and scale.
    Numeric(u8, u8),
    /// A day.
    Date,
    /// An instant, in microseconds.
    Timestamp,
}

impl ParquetType {
    /// Parses a column's `type`. A column without a type holds text.
    pub fn named(name: Option<&str>) -> Option<ParquetType> {
        Some(match &*name.unwrap_or("text").to_ascii_lowercase().replace(' ', "") {
            "text" | "string" | "varchar" => ParquetType::Text,
            "json" | "jsonb" => ParquetType::Json,
            "boolean" | "bool" => ParquetType::Boolean,
            "integer" | "int" => ParquetType::Integer,
            "bigint" => ParquetType::Bigint,
            "double" | "doubleprecision" => ParquetType::Double,
            "date" => ParquetType::Date,
            "timestamptz" | "timestampwithtimezone" => ParquetType::Timestamp,
            other => {
                let list =
                    other.strip_prefix("numeric(").or_else(|| other.strip_prefix("decimal("))?.strip_suffix(')')?;
                let (precision, scale) = list.split_once(',').unwrap_or((list, "0"));
                let precision = precision.parse().ok().filter(|precision| (1..=38).contains(precision))?;
                ParquetType::Numeric(precision, scale.parse().ok().filter(|scale| *scale <= precision)?)
            }
        })
    }
}

impl S3Location {
    /// Splits the URL into the bucket and the prefix, which may be empty.
    ///
    /// # Errors
    /// Says what is wrong with the URL.
    pub fn bucket_and_prefix(&self) -> Result<(&str, &str), &'static str> {
        let rest = self.url.split_once("://").filter(|(scheme, _)| scheme.eq_ignore_ascii_case("s3"));
        let (_, rest) =
            rest.ok_or("must have the form s3://BUCKET/PREFIX; a server's address belongs in `endpoint`")?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) {
            Err("the bucket's name may contain only letters, digits, '.', '-' and '_'")
        } else if rest.split('/').any(|part| ["", ".", "..", "_tenure"].contains(&part))
            || rest.contains(char::is_control)
        {
            Err("must not contain a control character, or a part that is empty, `.`, `..` or `_tenure`")
        } else if rest.len() > MAX_URL_BYTES {
            Err("is longer than 700 bytes")
        } else {
            Ok((bucket, prefix))
        }
    }
}

impl S3Sink {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "s3",
        added: &[],
        secret_fields: &["access_key", "secret_key"],
        // A row cannot choose the endpoint, because requests may carry the node's own credentials.
        row_fields: &[
            ("url", RowField::TEXT),
            ("region", RowField::TEXT),
            ("access_key.value", RowField::Secret),
            ("secret_key.value", RowField::Secret),
            ("role_arn", RowField::Plain(SAMPLE_ROLE)),
            ("external_id", RowField::TEXT),
            ("encryption.kms_key", RowField::TEXT),
            ("every", RowField::SPAN),
            ("empty_as_null", RowField::TEXT),
        ],
    };

    /// Returns how long records are collected for one file.
    pub fn period(&self) -> Duration {
        self.every.map_or(DEFAULT_FILE_PERIOD, |every| every.0)
    }

    fn location(&self) -> S3Location {
        S3Location {
            url: self.url.trim_end_matches('/').to_owned(),
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            keys: self.access_key.clone().zip(self.secret_key.clone()),
            role_arn: self.role_arn.clone(),
            external_id: self.external_id.clone(),
            encryption: self.encryption.clone(),
            checksum: self.checksum,
        }
    }

    fn check_access(&self, problems: &mut ProblemList) {
        if self.access_key.is_some() != self.secret_key.is_some() {
            problems.add("sink.s3", "set both access_key and secret_key, or neither to use the node's AWS credentials");
        }
        if self.role_arn.as_ref().is_some_and(|arn| !arn.starts_with("arn:")) {
            problems.add("sink.s3.role_arn", format!("must be the ARN of a role, such as {SAMPLE_ROLE}"));
        }
        if self.external_id.is_some() && self.role_arn.is_none() {
            problems.add("sink.s3.external_id", "applies only to a role; set `role_arn` too");
        }
        if let Some(S3Encryption::KmsKey(key)) = &self.encryption
            && (key.is_empty() || !key.bytes().all(|byte| byte.is_ascii_graphic()))
        {
            problems.add("sink.s3.encryption.kms_key", "must be the ID, ARN or alias of a key, without spaces");
        }
    }

    fn check_columns(&self, document: &Document, problems: &mut ProblemList) {
        let table = Table { name: TABLE, columns: &self.columns, empty_as_null: self.empty_as_null };
        table.check_sql("s3", TableNaming { has_schemas: false, ignores_case: false }, document, problems);
        for (name, _) in self.columns.iter().filter(|(_, column)| ParquetType::named(column.sql_type()).is_none()) {
            let message = "must be text, integer, bigint, double, boolean, date, timestamptz, json, or numeric with a \
                precision of up to 38 and a scale, such as numeric(18,6)";
            problems.add(format!("sink.s3.columns.{name}.type"), message);
        }
        let folders = ["flow", "date", "hour"].into_iter().take(match (self.layout, self.partition) {
            (FileLayout::Plain, _) => 0,
            (FileLayout::Hive, None) => 1,
            (FileLayout::Hive, Some(FilePartition::Day)) => 2,
            (FileLayout::Hive, Some(FilePartition::Hour)) => 3,
        });
        for name in self.columns.keys().filter(|name| folders.clone().any(|it| it.eq_ignore_ascii_case(name))) {
            let message = "is also a column of the folders, whose value would hide it; rename the column";
            problems.add(format!("sink.s3.columns.{name}"), message);
        }
    }

    /// Describes when records become visible, and how many files that takes.
    fn delay_and_files(&self, document: &Document) -> [String; 2] {
        let per_day = |period: Duration| 86_400_000_u128.div_ceil(period.as_millis().max(1));
        let (source, every) = (document.source.capabilities(), Span(self.period()));
        if source.acknowledges && !source.drops_unread {
            return [
                "delay: `every` does not apply, because the sender waits until its records are in a file".to_owned(),
                "files: up to one for each message, which is 86400 files a day at one message per second".to_owned(),
            ];
        }
        let delay = format!(
            "delay: a record waits in the node's memory for up to {every} before it is in a file; if the node dies \
             or a stopping flow cannot upload in time, the waiting records are lost unless the feed can resume or, \
             for a dead node, the flow has a standby"
        );
        let (period, cause) = match source.poll_interval.filter(|interval| *interval > every.0) {
            Some(interval) => (interval, "one for each response with new records".to_owned()),
            None => (every.0, format!("one every {every} while records arrive")),
        };
        let files = format!(
            "files: {} a day for each flow ({cause}); a file is also written at {} MiB of records, when the node is \
             short of memory, when the feed is down, and when the flow starts or stops",
            per_day(period),
            MAX_FILE_BATCH_BYTES >> 20
        );
        [delay, files]
    }
}

impl SinkSettings for S3Sink {
    fn capabilities(&self) -> SinkCapabilities {
        SinkCapabilities::DATABASE
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        if let Err(message) = self.location().bucket_and_prefix() {
            problems.add("sink.s3.url", message);
        }
        let is_server = |url: &str| {
            let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
            rest.is_some_and(|rest| !rest.is_empty() && !rest.contains(['@', '?', '#', ' ']))
        };
        if !self.endpoint.as_deref().is_none_or(is_server) {
            problems
                .add("sink.s3.endpoint", "must be a URL such as https://s3.example.com, without a login or a query");
        }
        self.check_access(problems);
        if !(MIN_FILE_PERIOD..=MAX_FILE_PERIOD).contains(&self.period()) {
            problems
                .add("sink.s3.every", format!("must be from {} to {}", Span(MIN_FILE_PERIOD), Span(MAX_FILE_PERIOD)));
        }
        self.check_columns(document, problems);
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.access_key.iter_mut().for_each(|key| visit("access_key", key));
        self.secret_key.iter_mut().for_each(|key| visit("secret_key", key));
    }

    fn files(&self) -> Vec<&str> {
        Vec::new()
    }

    fn writes_files(&self) -> bool {
        true
    }

    fn uses_aws_credentials(&self) -> bool {
        self.access_key.is_none() || self.secret_key.is_none()
    }

    fn database(&self) -> Option<Database> {
        Some(Database::S3(Box::new(self.location())))
    }

    fn rejected_location(&self, flow: &str) -> String {
        format!("_tenure/{flow}/rejected/ below the sink's prefix")
    }

    fn table(&self) -> Option<Table<'_>> {
        Some(Table { name: TABLE, columns: &self.columns, empty_as_null: self.empty_as_null })
    }

    fn columns_mut(&mut self) -> Option<&mut Shared<IndexMap<String, Column>>> {
        Some(&mut self.columns)
    }

    fn fencing_reason(&self) -> &'static str {
        "a file becomes visible only after a conditional write of the flow's state, which a new holder changes first"
    }

    fn notes(&self, document: &Document) -> Vec<String> {
        let state = "the flow's position is in the folder `_tenure/`, so loaders and expiry rules must leave it alone";
        self.delay_and_files(document).into_iter().chain([state.to_owned()]).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn document(source: &Value, settings: &Value) -> Document {
        let mut sink = json!({ "url": "s3://lake/trades/" });
        sink.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
        serde_json::from_value(
            json!({ "id": "f", "source": source, "codec": { "ndjson": {} }, "sink": { "s3": sink } }),
        )
        .unwrap()
    }

    #[test]
    fn each_invalid_setting_is_reported_with_its_path() {
        for (settings, path) in [
            (json!({ "url": "https://lake/trades" }), ".url"),
            (json!({ "url": "s3://lake/a/../../other" }), ".url"),
            (json!({ "url": "s3://host#/a" }), ".url"),
            (json!({ "endpoint": "minio:9000" }), ".endpoint"),
            (json!({ "access_key": { "env": "KEY" } }), ""),
            (json!({ "role_arn": "writer" }), ".role_arn"),
            (json!({ "external_id": "x" }), ".external_id"),
            (json!({ "encryption": { "kms_key": "a\r\nb: c" } }), ".encryption.kms_key"),
            (json!({ "every": "2h" }), ".every"),
            (json!({ "columns": { "n": { "at": "/n", "type": "numeric" } } }), ".columns.n.type"),
        ] {
            let problems = document(&json!({ "tcp": { "address": "h:1" } }), &settings).check().unwrap_err();
            assert_eq!(Vec::from_iter(problems.into_iter().map(|it| it.path)), [format!("sink.s3{path}")]);
        }
    }

    #[test]
    fn the_estimated_number_of_files_per_day_depends_on_the_source() {
        for (source, expected) in [
            (json!({ "tcp": { "address": "h:1" } }), "files: 288 a day"),
            (json!({ "http": { "url": "http://h", "every": "10s" } }), "files: 288 a day"),
            (json!({ "http": { "url": "http://h", "every": "1h" } }), "files: 24 a day"),
            (json!({ "ingest": { "token": { "env": "T" } } }), "files: up to one for each message"),
        ] {
            let spec = document(&source, &json!({})).check().unwrap();
            assert!(spec.sink.settings().notes(&spec)[1].starts_with(expected), "{source}");
        }
    }

    #[test]
    fn only_a_broker_that_waits_for_acknowledgements_gets_its_files_at_once() {
        for (qos, expected) in [(0, "a record waits in the node's memory"), (1, "the sender waits")] {
            let source = json!({ "mqtt": { "url": "mqtt://h", "topics": ["t"], "qos": qos } });
            let spec = document(&source, &json!({})).check().unwrap();
            assert!(spec.sink.settings().notes(&spec)[0].contains(expected), "{source}");
        }
    }
}
