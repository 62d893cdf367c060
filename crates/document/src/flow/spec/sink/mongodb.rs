//! The `mongodb` sink.

use indexmap::IndexMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    Conflicts, Database, ListedCollection, OnConflict, Sink, SinkCapabilities, SinkSettings, Table, TableRoute,
    routes::RouteSelection, table::FENCE_ROW_REASON,
};
use crate::{
    flow::spec::{Column, ConnectorInfo, Document, ProblemList, RowField, Secret, Span, is_default},
    sharing::Shared,
};

/// A sink that writes documents to a MongoDB collection.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MongoDbSink {
    /// The MongoDB connection string, which must name the database. It is given as a secret: `{ env: NAME }`, `{ file:
    /// PATH }` or `{ value: URL }`.
    pub url: Secret,
    /// The collection, which is created if it does not exist. The name can be up to 120 bytes long, and must not
    /// contain `$` or spaces. Names that start with `tenure_` or `system.` are reserved. Set either `collection` or
    /// `collections`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub collection: String,
    /// Several collections, in place of `collection`. A record is stored in each collection whose `where` it matches,
    /// and is filtered out if it matches none. All collections are written in one transaction. At most 32 collections.
    #[serde(default, skip_serializing_if = "is_default")]
    pub collections: Box<[ListedCollection]>,
    /// Maps each field name to the source of its value, like the `columns` of other sinks. A field's `type` is
    /// `string`, `long`, `double`, `decimal` or `date`. A name must not contain `.` or start with `$`. The limit is
    /// 2,000 fields. Default: the record itself is the document.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub fields: Shared<IndexMap<String, Column>>,
    /// How to handle a document whose `_id` or unique key already exists in the collection. `update` sets the listed
    /// `fields`. Without `fields`, it replaces the entire document. Default: the record is rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_conflict: Option<OnConflict>,
    /// The fields that identify a document, such as `[customer, symbol]`. They get a unique index if Tenure creates the
    /// collection. An existing collection needs such an index.
    #[serde(default, skip_serializing_if = "is_default")]
    pub key: Box<[String]>,
    /// A field with a number or a time. With `on_conflict: update` or `merge`, a record is skipped if its value is lower
    /// than that of the stored document. Default: the record that arrives last wins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newer_by: Option<Box<str>>,
    /// How long rows may wait so that they are committed together, such as `2s`. At most `60s`. A longer time costs the
    /// database less, and `0s` gives the lowest latency. Rows do not wait if the batch is full,
    /// the source is `ingest`, or the flow is stopping.
    /// Default: up to `150ms`, depending on the cost of a commit. A row can wait for two such intervals (`300ms`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub linger: Option<Span>,
}

impl MongoDbSink {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "mongodb",
        added: &[],
        secret_fields: &["url"],
        row_fields: &[
            ("url.value", RowField::Connection),
            ("collection", RowField::TEXT),
            ("on_conflict", RowField::Plain("skip")),
            ("linger", RowField::SPAN),
        ],
    };
}

impl SinkSettings for MongoDbSink {
    fn capabilities(&self) -> SinkCapabilities {
        SinkCapabilities::DATABASE
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        let (path, name) = ("sink.mongodb.collection", &self.collection);
        let is_odd = |c: char| c == '$' || c.is_whitespace() || c.is_control();
        if name.is_empty() {
            problems.add(path, "is required; name the collection, or list several in `collections`");
        } else if name.split('.').any(str::is_empty) || name.len() > 120 || name.contains(is_odd) {
            problems
                .add(path, format!("{name:?} is not a collection name: use at most 120 bytes, without '$' or spaces"));
        }
        if name.starts_with("tenure_") || name.starts_with("system.") {
            problems
                .add(path, "collection names that start with tenure_ or system. are reserved for Tenure and MongoDB");
        }
        for (field, value) in self.fields.iter() {
            let path = format!("sink.mongodb.fields.{field}");
            if field.is_empty() || field.starts_with('$') || field.contains(['.', '\0']) {
                problems.add(&path, "is not a field name: it must not contain '.' or start with '$'");
            }
            value.check(document, &path, problems);
            if value.sql_type().is_some_and(|name| FieldType::named(name).is_none()) {
                problems.add(format!("{path}.type"), "must be one of string, long, double, decimal and date");
            }
        }
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        visit("url", &mut self.url);
    }

    fn files(&self) -> Vec<&str> {
        Vec::new()
    }

    fn database(&self) -> Option<Database> {
        Some(Database::MongoDb(self.url.clone()))
    }

    fn rejected_location(&self, _flow: &str) -> String {
        "the sink's collection tenure_rejected".to_owned()
    }

    fn table(&self) -> Option<Table<'_>> {
        Some(Table { name: &self.collection, columns: &self.fields, empty_as_null: true })
    }

    fn route(&self, index: usize) -> Option<TableRoute<'_>> {
        self.collections.get(index).map(ListedCollection::route)
    }

    fn routed_sink(&self, index: usize) -> Option<Sink> {
        let ListedCollection { collection, each: _, only: _, fields, on_conflict, key, newer_by } =
            self.collections.get(index)?.clone();
        let (url, collections) = (self.url.clone(), Box::default());
        Some(Sink::MongoDb(MongoDbSink { url, collection, collections, fields, on_conflict, key, newer_by, ..*self }))
    }

    fn routed_columns_mut(&mut self, index: usize) -> Option<&mut Shared<IndexMap<String, Column>>> {
        Some(&mut self.collections.get_mut(index)?.fields)
    }

    fn routed_selection_mut(&mut self, index: usize) -> Option<RouteSelection<'_>> {
        let entry = self.collections.get_mut(index)?;
        Some((&mut entry.each, &mut entry.only))
    }

    fn conflicts(&self) -> Conflicts<'_> {
        Conflicts { on_conflict: self.on_conflict, key: &self.key, newer_by: self.newer_by.as_deref() }
    }

    fn columns_mut(&mut self) -> Option<&mut Shared<IndexMap<String, Column>>> {
        Some(&mut self.fields)
    }

    fn linger(&self) -> Option<Span> {
        self.linger
    }

    fn clear_linger(&mut self) {
        self.linger = None;
    }

    fn fencing_reason(&self) -> &'static str {
        FENCE_ROW_REASON
    }

    fn notes(&self, _: &Document) -> Vec<String> {
        let servers = "this sink requires transactions: a replica set (one member is enough), a sharded cluster, or \
            Amazon DocumentDB 5.0 or later (not elastic)";
        let frozen = "if a holder freezes inside a transaction, the next holder's claim aborts that transaction within \
            two seconds, provided that all nodes log in as the same user; otherwise the server aborts it after a minute";
        let conflicts = match self.on_conflict {
            None if !self.collections.is_empty() => {
                "a record whose `_id` or unique key is already stored in a collection without `on_conflict` is rejected"
            }
            None => {
                "a record whose `_id` or unique key is already stored is rejected, and 100 such records in a row stop \
                 the flow; set `on_conflict: skip` or `update` to change that"
            }
            Some(OnConflict::Skip) => "`on_conflict: skip`: a record whose key is already stored is skipped",
            Some(OnConflict::Update) if self.fields.is_empty() => {
                "`on_conflict: update`: a record replaces the document with the same `_id` or unique key"
            }
            Some(OnConflict::Update) => {
                "`on_conflict: update`: a record sets the flow's fields in the document with the same `_id` or unique \
                 key, and keeps the others"
            }
            Some(OnConflict::Merge) => {
                "`on_conflict: merge`: a record sets its top-level fields in the document with the same `_id` or unique \
                 key, and keeps the others"
            }
        };
        [servers, frozen, conflicts].map(str::to_owned).into()
    }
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
