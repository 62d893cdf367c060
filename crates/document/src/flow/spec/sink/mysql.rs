//! The `mysql` sink.

use indexmap::IndexMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    Conflicts, Database, ListedTable, OnConflict, Postgres, Sink, SinkCapabilities, SinkSettings, Table, TableRoute,
    routes::RouteSelection,
    table::{FENCE_ROW_REASON, TableNaming},
};
use crate::{
    flow::spec::{Column, ConnectorInfo, Document, ProblemList, Secret, Span, is_default},
    sharing::Shared,
};

/// A sink that writes rows to an InnoDB table in MySQL or MariaDB. Requires a node with the cargo feature `mysql`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MySqlSink {
    /// The connection string `mysql://USER:PASSWORD@HOST/DATABASE`, given as a secret: `{ env: NAME }`,
    /// `{ file: PATH }` or `{ value: URL }`.
    pub url: Secret,
    /// The table, as `name` or `database.name`. It is created if it does not exist. Each name can contain letters,
    /// digits and `_`, up to 63 characters. It must not start with a digit. Table names that start with `tenure_` are
    /// reserved. Set either `table` or `tables`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub table: String,
    /// Several tables, in place of `table`. A record is stored in each table whose `where` it matches, and is filtered
    /// out if it matches none. All tables are written in one transaction. At most 32 tables.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tables: Box<[ListedTable]>,
    /// Maps each column name to the source of its value, for example `{ price: /price, raw: "" }`. A column without
    /// `type` is created as `longtext`. Default: a single column, `record`, that holds the entire record.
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
    /// How long rows may wait so that they are committed together, such as `2s`. At most `60s`. Default: up to `150ms`,
    /// depending on the cost of a commit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub linger: Option<Span>,
}

impl MySqlSink {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo { key: "mysql", added: &[], ..Postgres::INFO };
}

impl SinkSettings for MySqlSink {
    fn capabilities(&self) -> SinkCapabilities {
        SinkCapabilities::DATABASE
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        let table = Table { name: &self.table, columns: &self.columns, empty_as_null: self.empty_as_null };
        table.check_sql("mysql", TableNaming { has_schemas: true, ignores_case: true }, document, problems);
        for (name, _) in self.columns.iter().filter(|(_, column)| column.sql_type().is_some_and(|it| it.contains('[')))
        {
            problems.add(format!("sink.mysql.columns.{name}.type"), "MySQL has no array types; use json");
        }
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        visit("url", &mut self.url);
    }

    fn files(&self) -> Vec<&str> {
        Vec::new()
    }

    fn database(&self) -> Option<Database> {
        Some(Database::MySql(self.url.clone()))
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
        Some(Sink::MySql(MySqlSink {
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
        [
            "the table must use InnoDB, and a value that its column would round or cut is rejected",
            "if a holder freezes inside a transaction, the next holder's claim terminates that transaction after one \
             second",
            "the server's identity is verified only if the connection string has \
             `ssl-mode=VERIFY_IDENTITY` or `ssl-ca`",
        ]
        .map(str::to_owned)
        .into()
    }
}
