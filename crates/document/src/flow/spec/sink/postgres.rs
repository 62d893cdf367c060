//! The `postgres` sink.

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

sql_sink! {
    /// A sink that writes rows to a PostgreSQL table.
    pub struct Postgres {
        /// The PostgreSQL connection string, given as a secret: `{ env: NAME }`, `{ file: PATH }` or `{ value: URL }`.
        pub url: Secret,
        /// The table, as `name` or `schema.name`. It is created if it does not exist. Each name can contain letters, digits
        /// and `_`, up to 63 characters. It must not start with a digit. Table names that start with `tenure_` are
        /// reserved. Set either `table` or `tables`.
        table,
        /// Maps each column name to the source of its value, for example `{ price: /price, raw: "" }`. PostgreSQL allows at
        /// most 1,600 columns. Default: a single column, `record`, that holds the entire record.
        columns,
        /// Whether to store an empty string as NULL in columns that do not hold text, such as numbers and timestamps.
        /// Default: `false`, which rejects such a record.
        empty_as_null,
        /// How long rows may wait so that they are committed together, such as `2s`. At most `60s`. A longer time costs the
        /// database less, and `0s` gives the lowest latency. Rows do not wait if the batch is full,
        /// the source is `ingest`, or the flow is stopping.
        /// Default: up to `150ms`, depending on the cost of a commit. A row can wait for two such intervals (`300ms`).
        linger,
        /// How a commit records the flow's position. Default: `per_flow`.
        #[serde(default, skip_serializing_if = "is_default")]
        pub commits: CommitLayout,
    }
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
    sql_sink_methods!(Postgres, url);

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

    fn notes(&self, _: &Document) -> Vec<String> {
        let frozen = "if a holder freezes inside a transaction, the next holder's claim terminates that transaction \
            within half a second";
        let tls = "`sslmode` in the connection string works as in psql: `verify-full` verifies the server's identity; \
            with `require` or no `sslmode`, the identity is verified only if `sslrootcert` is given";
        vec![frozen.to_owned(), tls.to_owned()]
    }
}
