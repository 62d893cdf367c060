//! Where records go, as a person writes it.

use std::collections::BTreeMap;

use indexmap::IndexMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Secret, Text, is_default};

/// Where records go.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Sink {
    /// A PostgreSQL table.
    Postgres(Postgres),
    /// A table of an SQLite file; several processes may share it.
    Sqlite(Sqlite),
    /// Standard output of the node's process; keeps no position.
    Stdout(Stdout),
    /// A collection of MongoDB.
    #[serde(rename = "mongodb")]
    MongoDb(MongoDbSink),
    /// A receiver of POSTs; at least once.
    Http(HttpSink),
}

/// A PostgreSQL sink.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Postgres {
    /// The connection string, which is a secret.
    pub url: Secret,
    /// The table, `name` or `schema.name`; created if missing.
    pub table: String,
    /// Column name -> where its value is. Without it there is one column `record`.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub columns: IndexMap<String, Column>,
    /// What becomes of a row whose key the table has already. Without it the row is refused and kept aside.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_conflict: Option<OnConflict>,
    /// Store an empty text as NULL where the column holds no text, such as a number or a time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub empty_as_null: bool,
}

/// An SQLite sink.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Sqlite {
    /// The database file; created if missing. Relative to the node's working directory.
    pub path: String,
    /// The table; created if missing.
    pub table: String,
    /// Column name -> where its value is. Without it there is one column `record`.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub columns: IndexMap<String, Column>,
    /// What becomes of a row whose key the table has already. Without it the row is refused and kept aside.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_conflict: Option<OnConflict>,
    /// Store an empty text as NULL where the column holds no text, such as a number or a time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub empty_as_null: bool,
}

/// An HTTP sink: each batch is one POST, a record a line.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HttpSink {
    /// `http://` or `https://`, as a text or a secret.
    pub url: Text,
    /// Headers of each request, such as `authorization`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, Text>,
    /// A PEM file with further certificate authorities to trust.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// For a URL that a stranger gave: only public addresses are called, by https, and these networks in any way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reach: Option<Vec<String>>,
}

/// A MongoDB sink.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MongoDbSink {
    /// The connection string, which is a secret. It names the database.
    pub url: Secret,
    /// The collection; created if missing.
    pub collection: String,
    /// Field name -> where its value is. Without it the record is the document. A `type` is `string`, `long`, `double`,
    /// `decimal` or `date`.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub fields: IndexMap<String, Column>,
    /// What to do with a document whose `_id` or unique key is already in the collection. Without it the document is
    /// rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_conflict: Option<OnConflict>,
}

/// What a field of MongoDB can be told to hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FieldType {
    /// Text.
    String,
    /// A whole number of 64 bits.
    Long,
    /// A floating-point number.
    Double,
    /// A number of up to 34 digits.
    Decimal,
    /// A time, to the millisecond.
    Date,
}

impl FieldType {
    /// The type of that name, in MongoDB's words or in those of a document that was written for PostgreSQL.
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

/// Which database, as documents spell it: a secret counts by its reference, since what it holds is known to the nodes
/// alone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Database {
    /// A database file, relative to the working directory.
    Sqlite(String),
    /// A PostgreSQL database, by its connection string.
    Postgres(Secret),
    /// A database of MongoDB, by its connection string.
    MongoDb(Secret),
}

/// A table, or a collection, that records go into.
#[derive(Clone, Copy, Debug)]
pub struct Table<'s> {
    /// `name`, or `schema.name`.
    pub name: &'s str,
    /// Column name -> where its value is. Without any there is one column, `record`.
    pub columns: &'s IndexMap<String, Column>,
}

impl Sink {
    /// Its word in a document.
    pub fn kind(&self) -> &'static str {
        match self {
            Sink::Postgres(_) => "postgres",
            Sink::Sqlite(_) => "sqlite",
            Sink::Stdout(_) => "stdout",
            Sink::MongoDb(_) => "mongodb",
            Sink::Http(_) => "http",
        }
    }

    /// Where it keeps the flow's fence and position; none if it is no database.
    pub fn database(&self) -> Option<Database> {
        match self {
            Sink::Postgres(sink) => Some(Database::Postgres(sink.url.clone())),
            Sink::Sqlite(sink) => Some(Database::Sqlite(sink.path.clone())),
            Sink::MongoDb(sink) => Some(Database::MongoDb(sink.url.clone())),
            Sink::Stdout(_) | Sink::Http(_) => None,
        }
    }

    /// The table, if it has one.
    pub fn table(&self) -> Option<Table<'_>> {
        match self {
            Sink::Postgres(Postgres { table, columns, .. }) | Sink::Sqlite(Sqlite { table, columns, .. }) => {
                Some(Table { name: table, columns })
            }
            Sink::MongoDb(sink) => Some(Table { name: &sink.collection, columns: &sink.fields }),
            Sink::Stdout(_) | Sink::Http(_) => None,
        }
    }
}

/// What becomes of a row whose key the table has already.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnConflict {
    /// It is left out, and the one that is there stays as it is.
    Skip,
    /// Its values take the place of those that are there.
    Update,
}

/// The `stdout` sink has no options.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Stdout {}

/// Where a column's value is: a JSON pointer (`""` is the whole record), `{ at: POINTER, type: SQLTYPE }`, or
/// `{ param: NAME }`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Column {
    /// A JSON pointer; the column is `text` (SQLite: untyped) if Tenure creates the table.
    At(String),
    /// With a type.
    Typed(TypedColumn),
    /// The same in every row.
    Param(ParamColumn),
}

/// A column that holds a parameter of the flow, such as the name of its feed.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ParamColumn {
    /// The parameter's name. It must not be a secret.
    pub param: String,
    /// The SQL type if Tenure creates the table, such as `bigint`.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
}

/// A column with a type.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TypedColumn {
    /// A JSON pointer (RFC 6901).
    pub at: String,
    /// The SQL type if Tenure creates the table, such as `bigint`.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
    /// How to read a date such as `05/01/2026`, which is then stored as ISO 8601. A date with dots is always read day
    /// first.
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
    /// The JSON pointer, if the value is in the record.
    pub fn pointer(&self) -> Option<&str> {
        match self {
            Column::At(at) | Column::Typed(TypedColumn { at, .. }) => Some(at),
            Column::Param(_) => None,
        }
    }

    /// The name of the parameter, if the value is one.
    pub fn param(&self) -> Option<&str> {
        if let Column::Param(column) = self { Some(&column.param) } else { None }
    }

    /// The order of day and month, if one was given.
    pub fn date_order(&self) -> Option<DateOrder> {
        if let Column::Typed(column) = self { column.date_order } else { None }
    }

    /// The SQL type, if one was given.
    pub fn sql_type(&self) -> Option<&str> {
        match self {
            Column::At(_) => None,
            Column::Typed(c) => c.sql_type.as_deref(),
            Column::Param(c) => c.sql_type.as_deref(),
        }
    }
}
