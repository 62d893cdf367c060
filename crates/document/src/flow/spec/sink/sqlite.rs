//! The `sqlite` sink.

use indexmap::IndexMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    Conflicts, Database, ListedTable, OnConflict, Sink, SinkCapabilities, SinkSettings, Table, TableRoute,
    routes::RouteSelection,
    sql::{sql_sink, sql_sink_methods},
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

sql_sink! {
    /// A sink that writes rows to a table in an SQLite file.
    pub struct Sqlite {
        /// Path of the database file, which is created if it does not exist. A relative path is resolved against the node's
        /// working directory.
        pub path: String,
        /// The table, which is created if it does not exist. The name can contain letters, digits and `_`, up to 63
        /// characters. It must not start with a digit. Names that start with `tenure_` are reserved. Set either `table` or `tables`.
        table,
        /// Maps each column name to the source of its value, for example `{ price: /price, raw: "" }`. The limit is 2,000
        /// columns. Default: a single column, `record`, that holds the entire record.
        columns,
        /// Whether to store an empty string as NULL in columns that do not hold text, such as numbers and timestamps.
        /// Default: `false`.
        empty_as_null,
        /// How long rows may wait so that they are committed together, such as `2s`. At most `60s`. A longer time costs the
        /// database less, and `0s` gives the lowest latency. Rows do not wait if the batch is full,
        /// the source is `ingest`, or the flow is stopping.
        /// Default: up to `150ms`, depending on the cost of a commit. A row can wait for two such intervals (`300ms`).
        linger,
    }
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
    sql_sink_methods!(Sqlite, path);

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

    fn notes(&self, _: &Document) -> Vec<String> {
        let frozen = format!(
            "{} is a single file: a process that freezes inside a transaction blocks every other writer, and no other \
             node can end that transaction",
            self.path
        );
        vec![frozen, ONE_MACHINE.to_owned()]
    }
}
