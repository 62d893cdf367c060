//! The `sink` section of a flow document.

use std::{collections::BTreeMap, time::Duration};

use indexmap::IndexMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Secret, Span, Text, is_default};
use crate::sharing::Shared;

/// Maximum value of a sink's `linger`. Rows that are waiting exist only in the node's memory.
pub const MAX_LINGER_PERIOD: Duration = Duration::from_secs(60);

/// The sink that a flow's records are written to. Set exactly one.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Sink {
    /// Write rows to a PostgreSQL table. The position is stored in the same transaction.
    Postgres(Postgres),
    /// Write rows to a table in an SQLite file. The position is stored in the same transaction. Several nodes on one
    /// machine may share the file.
    Sqlite(Sqlite),
    /// Print the records to the standard output of the node that runs the flow. Useful for inspecting a feed. No
    /// position is stored.
    Stdout(Stdout),
    /// Write documents to a MongoDB collection. The position is stored in the same transaction.
    #[serde(rename = "mongodb")]
    MongoDb(MongoDbSink),
    /// Send the records to a URL in POST requests. Delivery is at least once if the feed can resume.
    Http(HttpSink),
    /// Serve the feed in response to GET requests to `/data/FLOW` on any server. Nothing is stored: the source is opened
    /// for each reader, at the position in the reader's `Last-Event-ID` header.
    Serve(Serve),
}

/// A sink that writes rows to a PostgreSQL table.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Postgres {
    /// The PostgreSQL connection string, given as a secret: `{ env: NAME }`, `{ file: PATH }` or `{ value: URL }`.
    pub url: Secret,
    /// The table, as `name` or `schema.name`. It is created if it does not exist. Each name has at most 63 letters,
    /// digits and `_`, and does not start with a digit. Table names that start with `tenure_` are reserved.
    pub table: String,
    /// Maps each column name to the source of its value, for example `{ price: /price, raw: "" }`. PostgreSQL allows at
    /// most 1,600 columns. Default: a single column, `record`, that holds the entire record.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub columns: Shared<IndexMap<String, Column>>,
    /// How to handle a row whose key already exists in the table. `update` matches rows by the primary key, or by the
    /// table's only unique index. Default: the record is rejected and kept in `tenure_rejected`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_conflict: Option<OnConflict>,
    /// Whether to store an empty string as NULL in columns that do not hold text, such as numbers and timestamps.
    /// Default: `false`, which rejects such a record.
    #[serde(default, skip_serializing_if = "is_default")]
    pub empty_as_null: bool,
    /// How long rows may wait so that they are committed together, such as `2s`. At most `60s`. A longer time costs the
    /// database less, and `0s` gives the lowest latency. A full batch, an `ingest` source and a stop never wait.
    /// Default: up to `150ms`, depending on the cost of a commit. A row can wait for two such intervals (`300ms`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub linger: Option<Span>,
}

/// A sink that writes rows to a table in an SQLite file.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Sqlite {
    /// Path of the database file, which is created if it does not exist. A relative path is resolved against the node's
    /// working directory.
    pub path: String,
    /// The table, which is created if it does not exist. The name has at most 63 letters, digits and `_`, and does not
    /// start with a digit. Names that start with `tenure_` are reserved.
    pub table: String,
    /// Maps each column name to the source of its value, for example `{ price: /price, raw: "" }`. At most 2,000
    /// columns. Default: a single column, `record`, that holds the entire record.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub columns: Shared<IndexMap<String, Column>>,
    /// How to handle a row whose key already exists in the table. Default: the record is rejected and kept in
    /// `tenure_rejected`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_conflict: Option<OnConflict>,
    /// Whether to store an empty string as NULL in columns that do not hold text, such as numbers and timestamps.
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub empty_as_null: bool,
    /// How long rows may wait so that they are committed together, such as `2s`. At most `60s`. A longer time costs the
    /// database less, and `0s` gives the lowest latency. A full batch, an `ingest` source and a stop never wait.
    /// Default: up to `150ms`, depending on the cost of a commit. A row can wait for two such intervals (`300ms`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub linger: Option<Span>,
}

/// A sink that sends each batch as one POST request, with one record per line. Any 2xx response accepts the batch.
/// After 408, 425, 429, 5xx or a lost connection, the batch is sent again with the same `Idempotency-Key`. With the
/// `bytes` codec, the source's entire response body is sent as one request.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HttpSink {
    /// The receiver's URL, starting with `http://` or `https://`, as a string or a secret. Placeholders are not
    /// supported, and redirects are not followed.
    pub url: Text,
    /// The request method: `POST`, `PUT` or `PATCH`. Default: `POST`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// Headers to send with each request, such as `Authorization`. Each value is a string or a secret. Placeholders are
    /// not supported. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, Text>,
    /// Path of a PEM file with certificate authorities to trust in addition to the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// Restricts the addresses that the sink may connect to. Use this if the URL comes from an external party. If set,
    /// the sink may connect only to public addresses and to the listed networks, such as `10.0.0.0/8`. Public addresses
    /// require https, and the listed networks also allow http. Default: no restriction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reach: Option<Vec<String>>,
}

/// A sink that streams the feed to a reader, in the response to a GET request to `/data/FLOW`. The response has one
/// record per line, or server-sent events if the request accepts `text/event-stream`. A new reader replaces the previous
/// one. With the `bytes` codec, several readers may each fetch the source's response body at once.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Serve {
    /// The secret that readers must present as `Authorization: Bearer TOKEN`.
    pub token: Secret,
}

/// A sink that writes documents to a MongoDB collection.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MongoDbSink {
    /// The MongoDB connection string, which must name the database. It is given as a secret: `{ env: NAME }`, `{ file:
    /// PATH }` or `{ value: URL }`.
    pub url: Secret,
    /// The collection, which is created if it does not exist. The name has at most 120 bytes and no `$` or spaces.
    /// Names that start with `tenure_` or `system.` are reserved.
    pub collection: String,
    /// Maps each field name to the source of its value, like the `columns` of other sinks. A field's `type` is
    /// `string`, `long`, `double`, `decimal` or `date`. A name must not contain `.` or start with `$`. At most 2,000
    /// fields. Default: the record itself is the document.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub fields: Shared<IndexMap<String, Column>>,
    /// How to handle a document whose `_id` or unique key already exists in the collection. `update` sets the listed
    /// `fields`, or replaces the document if there are none. Default: the record is rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_conflict: Option<OnConflict>,
    /// How long rows may wait so that they are committed together, such as `2s`. At most `60s`. A longer time costs the
    /// database less, and `0s` gives the lowest latency. A full batch, an `ingest` source and a stop never wait.
    /// Default: up to `150ms`, depending on the cost of a commit. A row can wait for two such intervals (`300ms`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub linger: Option<Span>,
}

/// The types that can be requested for a MongoDB field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FieldType {
    /// A string.
    String,
    /// A 64-bit integer.
    Long,
    /// A floating-point number.
    Double,
    /// A decimal number of up to 34 digits.
    Decimal,
    /// A timestamp with millisecond precision.
    Date,
}

impl FieldType {
    /// Parses a type name. Accepts both MongoDB's names and their PostgreSQL equivalents.
    pub fn named(name: &str) -> Option<FieldType> {
        Some(match name.to_ascii_lowercase().as_str() {
            "string" | "text" => FieldType::String,
            "long" | "bigint" => FieldType::Long,
            "double" | "double precision" => FieldType::Double,
            "decimal" | "numeric" => FieldType::Decimal,
            "date" | "timestamptz" => FieldType::Date,
            _ => return None,
        })
    }
}

/// Identifies a database as it is written in a flow document. A secret URL is identified by the name of its environment
/// variable or the path of its file. The URL itself is known only to the node that runs the flow.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Database {
    /// A database file, relative to the working directory.
    Sqlite(String),
    /// A PostgreSQL database, by its connection string.
    Postgres(Secret),
    /// A MongoDB database, by its connection string.
    MongoDb(Secret),
}

/// The table or collection that a sink writes to.
#[derive(Clone, Copy, Debug)]
pub struct Table<'s> {
    /// The name, as `name` or `schema.name`.
    pub name: &'s str,
    /// Maps each column name to the source of its value. If it is empty, there is a single column, `record`.
    pub columns: &'s IndexMap<String, Column>,
}

impl Sink {
    /// Returns the key that selects this sink in a flow document.
    pub fn kind(&self) -> &'static str {
        match self {
            Sink::Postgres(_) => "postgres",
            Sink::Sqlite(_) => "sqlite",
            Sink::Stdout(_) => "stdout",
            Sink::MongoDb(_) => "mongodb",
            Sink::Http(_) => "http",
            Sink::Serve(_) => "serve",
        }
    }

    /// Returns the database that stores the flow's fence and position, or `None` if the sink is not a database.
    pub fn database(&self) -> Option<Database> {
        match self {
            Sink::Postgres(sink) => Some(Database::Postgres(sink.url.clone())),
            Sink::Sqlite(sink) => Some(Database::Sqlite(sink.path.clone())),
            Sink::MongoDb(sink) => Some(Database::MongoDb(sink.url.clone())),
            Sink::Stdout(_) | Sink::Http(_) | Sink::Serve(_) => None,
        }
    }

    /// Returns how long rows may wait to be committed together, if the document sets that time.
    pub fn linger(&self) -> Option<Duration> {
        match self {
            Sink::Postgres(Postgres { linger, .. })
            | Sink::Sqlite(Sqlite { linger, .. })
            | Sink::MongoDb(MongoDbSink { linger, .. }) => linger.map(|linger| linger.0),
            Sink::Stdout(_) | Sink::Http(_) | Sink::Serve(_) => None,
        }
    }

    /// Returns the sink's table or collection, if it has one.
    pub fn table(&self) -> Option<Table<'_>> {
        match self {
            Sink::Postgres(Postgres { table, columns, .. }) | Sink::Sqlite(Sqlite { table, columns, .. }) => {
                Some(Table { name: table, columns })
            }
            Sink::MongoDb(sink) => Some(Table { name: &sink.collection, columns: &sink.fields }),
            Sink::Stdout(_) | Sink::Http(_) | Sink::Serve(_) => None,
        }
    }
}

/// How to handle a row whose key already exists in the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnConflict {
    /// Skip the new row, and leave the existing one unchanged.
    Skip,
    /// Update the existing row with the new values.
    Update,
}

/// A sink that prints records to the node's standard output. It has no options; write `stdout: {}`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Stdout {}

/// The source of a column's value: a JSON pointer (`""` is the entire record), `{ at: POINTER, type: SQLTYPE }`, or `{
/// param: NAME }`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Column {
    /// A JSON pointer into the record, such as `/price`. If Tenure creates the table, the column is `text` in
    /// PostgreSQL and untyped in SQLite.
    At(String),
    /// A JSON pointer with a column type or a date order.
    Typed(TypedColumn),
    /// A parameter of the flow, which has the same value in every row.
    Param(ParamColumn),
}

/// A column that stores a parameter of the flow, for example to tell feeds apart in a shared table.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ParamColumn {
    /// The name of an entry in the flow's `params`. The parameter must not be a secret.
    pub param: String,
    /// The column's SQL type if Tenure creates the table, such as `bigint`. At most 63 characters. An existing table
    /// keeps its types. Default: `text` in PostgreSQL, and untyped in SQLite.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
}

/// A column that takes its value from the record, with a type or a date order.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TypedColumn {
    /// A JSON pointer (RFC 6901) to the value, such as `/price`. `""` is the entire record. If the codec has `each`, a
    /// pointer that starts with `^` refers to the enclosing message.
    pub at: String,
    /// The column's SQL type if Tenure creates the table, such as `bigint`, `numeric(10,2)`, `timestamptz` or `text[]`.
    /// It may end with `not null`, `unique` or `primary key`, and has at most 63 characters. An existing table keeps
    /// its types. For MongoDB, use `string`, `long`, `double`, `decimal` or `date`. Default: `text` in PostgreSQL, and
    /// untyped in SQLite.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
    /// Whether the day or the month comes first in dates such as `05/01/2026`. The date is then stored in ISO 8601, and
    /// a date that does not exist is rejected. A date with dots is always read day first. Default: PostgreSQL reads an
    /// ambiguous date by its `DateStyle`, MongoDB rejects it, and SQLite stores the text unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub date_order: Option<DateOrder>,
}

/// The order of day, month and year in a feed's dates.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DateOrder {
    /// Day first: `05/01/2026` is 5 January.
    Dmy,
    /// Month first: `05/01/2026` is 1 May.
    Mdy,
}

impl Column {
    /// Returns the JSON pointer, if the value comes from the record.
    pub fn pointer(&self) -> Option<&str> {
        match self {
            Column::At(at) | Column::Typed(TypedColumn { at, .. }) => Some(at),
            Column::Param(_) => None,
        }
    }

    /// Returns the parameter's name, if the value comes from a parameter.
    pub fn param(&self) -> Option<&str> {
        if let Column::Param(column) = self { Some(&column.param) } else { None }
    }

    /// Returns the order of day and month, if one was given.
    pub fn date_order(&self) -> Option<DateOrder> {
        if let Column::Typed(column) = self { column.date_order } else { None }
    }

    /// Returns the SQL type, if one was given.
    pub fn sql_type(&self) -> Option<&str> {
        match self {
            Column::At(_) => None,
            Column::Typed(c) => c.sql_type.as_deref(),
            Column::Param(c) => c.sql_type.as_deref(),
        }
    }
}
