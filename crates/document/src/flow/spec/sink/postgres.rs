//! The `postgres` sink.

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

/// A sink that writes rows to a PostgreSQL table.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Postgres {
    /// The PostgreSQL connection string, given as a secret: `{ env: NAME }`, `{ file: PATH }` or `{ value: URL }`.
    pub url: Secret,
    /// The table, as `name` or `schema.name`. It is created if it does not exist. Each name can contain letters, digits
    /// and `_`, up to 63 characters. It must not start with a digit. Table names that start with `tenure_` are
    /// reserved. Set either `table` or `tables`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub table: String,
    /// Several tables, in place of `table`. A record is stored in each table whose `where` it matches, and is filtered
    /// out if it matches none. All tables are written in one transaction. At most 32 tables.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tables: Box<[ListedTable]>,
    /// Maps each column name to the source of its value, for example `{ price: /price, raw: "" }`. PostgreSQL allows at
    /// most 1,600 columns. Default: a single column, `record`, that holds the entire record.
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
    /// Default: `false`, which rejects such a record.
    #[serde(default, skip_serializing_if = "is_default")]
    pub empty_as_null: bool,
    /// How long rows may wait so that they are committed together, such as `2s`. At most `60s`. A longer time costs the
    /// database less, and `0s` gives the lowest latency. Rows do not wait if the batch is full,
    /// the source is `ingest`, or the flow is stopping.
    /// Default: up to `150ms`, depending on the cost of a commit. A row can wait for two such intervals (`300ms`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub linger: Option<Span>,
    /// How a commit records the flow's position. Default: `per_flow`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub commits: CommitLayout,
}

/// How a commit records the positions of its flows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CommitLayout {
    /// Update each flow's row in `tenure_flow_fence`.
    #[default]
    PerFlow,
    /// Pack the positions of all flows into a few rows, which costs the database much less if there are many flows.
    /// `tenure_flow_fence` then lags behind, and the view `tenure_flow_progress` has the current positions.
    Packed,
}

impl Postgres {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "postgres",
        added: &[],
        secret_fields: &["url"],
        row_fields: &[
            ("url.value", RowField::Connection),
            ("table", RowField::TEXT),
            ("empty_as_null", RowField::TEXT),
            ("on_conflict", RowField::Plain("skip")),
            ("linger", RowField::SPAN),
        ],
    };
}

impl SinkSettings for Postgres {
    fn capabilities(&self) -> SinkCapabilities {
        SinkCapabilities::DATABASE
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        // Table names are case-sensitive, because Tenure quotes them.
        let naming = TableNaming { has_schemas: true, ignores_case: false };
        let table = Table { name: &self.table, columns: &self.columns, empty_as_null: self.empty_as_null };
        table.check_sql("postgres", naming, document, problems);
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        visit("url", &mut self.url);
    }

    fn files(&self) -> Vec<&str> {
        Vec::new()
    }

    fn database(&self) -> Option<Database> {
        Some(Database::Postgres(self.url.clone()))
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
        let (url, tables) = (self.url.clone(), Box::default());
        Some(Sink::Postgres(Postgres {
            url,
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
        let frozen = "if a holder freezes inside a transaction, the next holder's claim terminates that transaction \
            within half a second";
        let tls = "`sslmode` in the connection string works as in psql: `verify-full` verifies the server's identity; \
            with `require` or no `sslmode`, the identity is verified only if `sslrootcert` is given";
        vec![frozen.to_owned(), tls.to_owned()]
    }
}
