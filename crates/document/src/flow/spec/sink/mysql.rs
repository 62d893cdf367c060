//! The `mysql` sink.

use indexmap::IndexMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    Conflicts, Database, ListedTable, OnConflict, Postgres, Sink, SinkCapabilities, SinkSettings, Table, TableRoute,
    routes::RouteSelection,
    sql::{sql_sink, sql_sink_methods},
    table::{FENCE_ROW_REASON, TableNaming},
};
use crate::{
    flow::spec::{Column, ConnectorInfo, Document, ProblemList, Secret, Span, is_default},
    sharing::Shared,
};

sql_sink! {
    /// A sink that writes rows to an InnoDB table in MySQL or MariaDB. Requires a node with the cargo feature `mysql`.
    pub struct MySqlSink {
        /// The connection string `mysql://USER:PASSWORD@HOST/DATABASE`, given as a secret: `{ env: NAME }`,
        /// `{ file: PATH }` or `{ value: URL }`.
        pub url: Secret,
        /// The table, as `name` or `database.name`. It is created if it does not exist. Each name can contain letters,
        /// digits and `_`, up to 63 characters. It must not start with a digit. Table names that start with `tenure_` are
        /// reserved. Set either `table` or `tables`.
        table,
        /// Maps each column name to the source of its value, for example `{ price: /price, raw: "" }`. A column without
        /// `type` is created as `longtext`. Default: a single column, `record`, that holds the entire record.
        columns,
        /// Whether to store an empty string as NULL in columns that do not hold text, such as numbers and timestamps.
        /// Default: `false`, which rejects such a record.
        empty_as_null,
        /// How long rows may wait so that they are committed together, such as `2s`. At most `60s`. Default: up to `150ms`,
        /// depending on the cost of a commit.
        linger,
    }
}

impl MySqlSink {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo { key: "mysql", added: &[], ..Postgres::INFO };
}

impl SinkSettings for MySqlSink {
    sql_sink_methods!(MySql, url);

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
