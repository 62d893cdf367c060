//! The PostgreSQL server that the flows write to, with a direct connection for the benchmark's own queries.

use std::time::Duration;

use serde_json::{Value, json};
use tenure_testbed::server::Postgres;
use tokio::sync::OnceCell;
use tokio_postgres::{Client, NoTls, Row, types::Type};

use super::{
    cpu,
    nodes::URL_VARIABLE,
    records::{self, Tally},
};

/// A server with one database for the current run.
pub(crate) struct SinkDatabase {
    pub(crate) client: Client,
    pub(crate) url: String,
    pub(crate) server: Postgres,
    /// See [`SinkDatabase::progress`].
    progress: OnceCell<&'static str>,
}

impl SinkDatabase {
    /// Connects to a server. Call [`SinkDatabase::reset`] before each run.
    pub(crate) async fn new(server: Postgres) -> SinkDatabase {
        let url = server.url();
        SinkDatabase { client: connect(&url).await, url, server, progress: OnceCell::new() }
    }

    /// Replaces the database with an empty one, and completes a checkpoint so that none is due during the run.
    pub(crate) async fn reset(&mut self) {
        let previous = std::mem::replace(&mut self.url, self.server.database());
        self.client = connect(&self.url).await;
        self.progress.take();
        if previous != self.server.url() {
            let name = previous.rsplit('/').next().unwrap_or_default();
            self.execute(&format!("DROP DATABASE {name} WITH (FORCE)")).await;
        }
        self.execute("CHECKPOINT").await;
    }

    /// Creates a role that owns nothing and may create tables in the current database. Returns its URL.
    pub(crate) fn create_ordinary_role(&self) -> String {
        let role = format!("{}_role", self.url.rsplit('/').next().unwrap_or_default());
        self.server.sql(&self.url, &format!("CREATE ROLE {role} LOGIN; GRANT CREATE ON SCHEMA public TO {role}"));
        self.url.replacen("//postgres@", &format!("//{role}@"), 1)
    }

    pub(crate) async fn execute(&self, sql: &str) {
        self.client.batch_execute(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
    }

    /// Runs a query that returns one `bigint`.
    pub(crate) async fn number(&self, sql: &str) -> u64 {
        self.row(sql).await.get::<_, i64>(0).cast_unsigned()
    }

    async fn row(&self, sql: &str) -> Row {
        let mut rows = self.client.query_typed(sql, &[]).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
        rows.pop().expect("the query returns a row")
    }

    /// Returns the CPU time of all the server's processes.
    pub(crate) fn cpu_time(&self) -> Duration {
        cpu::of_process_and_children(self.server.pid())
    }

    /// Returns the size of the tables whose names start with `prefix`, with their indexes and TOAST tables.
    pub(crate) async fn table_bytes(&self, prefix: &str) -> u64 {
        let tables = format!("pg_class WHERE relkind = 'r' AND starts_with(relname, '{prefix}')");
        self.number(&format!("SELECT coalesce(sum(pg_total_relation_size(oid)), 0)::bigint FROM {tables}")).await
    }

    /// Returns the table or view that has the flows' exact positions. The view exists once a flow with
    /// `commits: packed` has started. The choice is made once for each run, so read no position before the flows run.
    async fn progress(&self) -> &'static str {
        let choose = async || {
            let has_view = self.row("SELECT to_regclass('tenure_flow_progress') IS NOT NULL").await.get(0);
            if has_view { "tenure_flow_progress" } else { "tenure_flow_fence" }
        };
        self.progress.get_or_init(choose).await
    }

    /// Returns the committed positions of the given flows, as pairs of feed number and sequence number. A flow that has
    /// committed nothing is omitted.
    pub(crate) async fn positions(&self, flows: &[String]) -> Vec<(usize, u64)> {
        let progress = self.progress().await;
        let sql =
            format!("SELECT flow, position::bigint FROM {progress} WHERE flow = ANY($1) AND position IS NOT NULL");
        let rows = self.client.query_typed(&sql, &[(&flows, Type::TEXT_ARRAY)]).await.expect("the fences are readable");
        let position =
            |row: &Row| (records::number(row.get(0)).expect("a feed's name"), row.get::<_, i64>(1).cast_unsigned());
        rows.iter().map(position).collect()
    }

    /// Returns the sum of all committed positions. This is much cheaper than counting the rows.
    pub(crate) async fn position_sum(&self) -> u64 {
        self.number(&format!("SELECT coalesce(sum(position::bigint), 0)::bigint FROM {}", self.progress().await)).await
    }

    /// Returns the tally of `rows`, which is a table or a subquery.
    pub(crate) async fn tally(&self, rows: &str) -> Tally {
        let row = self.row(&Tally::query(rows)).await;
        Tally::from_columns(|index| row.get(index))
    }
}

/// Returns the `sink` of a flow that writes the records of a paced feed to `table`.
pub(crate) fn sink(table: &str) -> Value {
    json!({ "postgres": { "url": { "env": URL_VARIABLE }, "table": table, "columns": records::columns() } })
}

pub(crate) async fn connect(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.expect("PostgreSQL accepts the connection");
    // The connection task exits when the client is dropped.
    tokio::spawn(connection);
    client
}
