//! The `sqlite` sink.

use indexmap::IndexMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    Conflicts, Database, ListedTable, OnConflict, Sink, SinkCapabilities, SinkSettings, Table, TableRoute,
    routes::RouteSelection,
    table::{FENCE_ROW_REASON, TableNaming},
};
use crate::{
    flow::spec::{Column, ConnectorInfo, Document, ProblemList, RowField, Secret, Span, is_default},
    sharing::Shared,
};

/// The warning for a flow with an SQLite sink that may run on several machines. The fence in one file cannot stop a
/// node that writes to another file.
pub const ONE_MACHINE: &str = "an SQLite file belongs to one machine: a node on another machine writes its own file \
    and stores all records again; keep the flow on one machine with `placement.require`, \
    or use PostgreSQL";

/// A sink that writes rows to a table in an SQLite file.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Sqlite {
    /// Path of the database file, which is created if it does not exist. A relative path is resolved against the node's
    /// working directory.
    pub path: String,
    /// The table, which is created if it does not exist. The name can contain letters, digits and `_`, up to 63
    /// characters. It must not start with a digit. Names that start with `tenure_` are reserved. Set either `table` or `tables`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub table: String,
    /// Several tables, in place of `table`. A record is stored in each table whose `where` it matches, and is filtered
    /// out if it matches none. All tables are written in one transaction. At most 32 tables.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tables: Box<[ListedTable]>,
    /// Maps each column name to the source of its value, for example `{ price: /price, raw: "" }`. The limit is 2,000
    /// columns. Default: a single column, `record`, that holds the entire record.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub columns: Shared<IndexMap<String, Column>>,
    /// Whether to add the `columns` that an existing table lacks. They are added as nullable columns, and never as
    /// keys. Default: `false`, which makes the flow wait until the table has all of its columns.
    #[serde(default, skip_serializing_if = "is_default")]
    pub add_columns: bool,
    /// How to handle a row whose key already exists in the table. Default: the record is rejected and kept in
    /// `tenure_rejected`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_conflict: Option<OnConflict>,
    /// The columns that identify a row, such as `[customer, symbol]`. They are the primary key if Tenure creates the
    /// table. An existing table needs a primary key or a unique index on exactly these columns.
    #[serde(default, skip_serializing_if = "is_default")]
    pub key: Box<[String]>,
    /// A column with a number or a time. With `on_conflict: update` or `merge`, a record is skipped if its value is lower
    /// than that of the stored row. Default: the record that arrives last wins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newer_by: Option<Box<str>>,
    /// Whether to store an empty string as NULL in columns that do not hold text, such as numbers and timestamps.
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub empty_as_null: bool,
    /// How long rows may wait so that they are committed together, such as `2s`. At most `60s`. A longer time costs the
    /// database less, and `0s` gives the lowest latency. Rows do not wait if the batch is full,
    /// the source is `ingest`, or the flow is stopping.
    /// Default: up to `150ms`, depending on the cost of a commit. A row can wait for two such intervals (`300ms`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub linger: Option<Span>,
}

impl Sqlite {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "sqlite",
        added: &[],
        secret_fields: &[],
        row_fields: &[
            ("table", RowField::TEXT),
            ("empty_as_null", RowField::TEXT),
            ("on_conflict", RowField::Plain("skip")),
            ("linger", RowField::SPAN),
        ],
    };
}

impl SinkSettings for Sqlite {
    fn capabilities(&self) -> SinkCapabilities {
        SinkCapabilities::DATABASE
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        if self.path.is_empty() {
            problems.add("sink.sqlite.path", "must not be empty");
        }
        let naming = TableNaming { has_schemas: false, ignores_case: true };
        let table = Table { name: &self.table, columns: &self.columns, empty_as_null: self.empty_as_null };
        table.check_sql("sqlite", naming, document, problems);
    }

    fn visit_secrets(&mut self, _visit: &mut dyn FnMut(&str, &mut Secret)) {}

    fn files(&self) -> Vec<&str> {
        vec![&self.path]
    }

    fn database(&self) -> Option<Database> {
        Some(Database::Sqlite(self.path.clone()))
    }

    fn table(&self) -> Option<Table<'_>> {
        Some(Table { name: &self.table, columns: &self.columns, empty_as_null: self.empty_as_null })
    }

    fn route(&self, index: usize) -> Option<TableRoute<'_>> {
        Some(self.tables.get(index)?.route(self.empty_as_null))
    }

    fn routed_sink(&self, index: usize) -> Option<Sink> {
        let ListedTable { table, each: _, only: _, columns, add_columns, on_conflict, key, newer_by, empty_as_null } =
            self.tables.get(index)?.clone();
        let (add_columns, empty_as_null) = (add_columns || self.add_columns, empty_as_null || self.empty_as_null);
        let (path, tables) = (self.path.clone(), Box::default());
        Some(Sink::Sqlite(Sqlite {
            path,
            table,
            tables,
            columns,
            add_columns,
            on_conflict,
            key,
            newer_by,
            empty_as_null,
            ..*self
        }))
    }

    fn routed_columns_mut(&mut self, index: usize) -> Option<&mut Shared<IndexMap<String, Column>>> {
        Some(&mut self.tables.get_mut(index)?.columns)
    }

    fn routed_selection_mut(&mut self, index: usize) -> Option<RouteSelection<'_>> {
        let entry = self.tables.get_mut(index)?;
        Some((&mut entry.each, &mut entry.only))
    }

    fn conflicts(&self) -> Conflicts<'_> {
        Conflicts { on_conflict: self.on_conflict, key: &self.key, newer_by: self.newer_by.as_deref() }
    }

    fn adds_columns(&self) -> bool {
        self.add_columns
    }

    fn columns_mut(&mut self) -> Option<&mut Shared<IndexMap<String, Column>>> {
        Some(&mut self.columns)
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
        let frozen = format!(
            "{} is a single file: a process that freezes inside a transaction blocks every other writer, and no other \
             node can end that transaction",
            self.path
        );
        vec![frozen, ONE_MACHINE.to_owned()]
    }
}
