//! A PostgreSQL database for each sink test.

use std::sync::{Arc, LazyLock};

use serde_json::{Value, json};
use tenure_connector::sink::FlowSink;
use tenure_sinks::registry::Sinks;
use tenure_testbed::server::Postgres;

use super::{
    commit_faults::CommitFaults,
    faults::{Server, TableLocks},
};
use crate::support::{
    sinks::{Database, open, select_with, spec},
    tables::Tables,
};

/// Returns a server that these tests share. It stops when the process exits.
pub(crate) fn server() -> &'static Postgres {
    static SERVER: LazyLock<Postgres> = LazyLock::new(Postgres::start);
    &SERVER
}

/// Creates a database and an ordinary role. Returns the database as the superuser and as that role. Each test needs its
/// own name for the role, because the tests share a server.
pub(crate) fn with_role(role: &str) -> (Db, Db) {
    let admin = Db::new();
    admin.sql(&format!("CREATE ROLE {role} LOGIN; GRANT CREATE ON SCHEMA public TO {role}"));
    let ordinary = Db::at(&admin.url.replace("//postgres@", &format!("//{role}@")));
    (admin, ordinary)
}

/// One test's database, and the file that holds its connection string.
pub(crate) struct Db {
    pub(crate) url: String,
    secret: tempfile::NamedTempFile,
    is_packed: bool,
}

impl Db {
    pub(crate) fn new() -> Db {
        Db::at(&server().database())
    }

    pub(crate) fn at(url: &str) -> Db {
        let secret = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(secret.path(), url).unwrap();
        Db { url: url.to_owned(), secret, is_packed: false }
    }

    /// Gives this database's flows the option `commits: packed`.
    pub(crate) fn packed(self) -> Db {
        Db { is_packed: true, ..self }
    }

    pub(crate) fn table(&self, table: &str, columns: Value) -> Value {
        let file = self.secret.path().to_str().unwrap();
        let mut sink = json!({"postgres": {"url": {"file": file}, "table": table, "columns": columns}});
        if self.is_packed {
            sink["postgres"]["commits"] = json!("packed");
        }
        sink
    }

    pub(crate) fn sql(&self, sql: &str) -> String {
        server().sql(&self.url, sql)
    }

    /// Opens a separate connection with the given `application_name`.
    pub(crate) async fn session(&self, application_name: &str) -> tokio_postgres::Client {
        let mut config: tokio_postgres::Config = self.url.parse().unwrap();
        config.application_name(application_name);
        let (client, connection) = config.connect(tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        client
    }
    /// Locks the flow's fence row in another client's transaction. The lock is held until that transaction is rolled
    /// back.
    pub(crate) async fn fence_locked(&self, flow: &str) -> tokio_postgres::Client {
        let other_client = self.session("psql").await;
        let lock = format!("BEGIN; SELECT FROM tenure_flow_fence WHERE flow = '{flow}' FOR UPDATE");
        other_client.batch_execute(&lock).await.unwrap();
        other_client
    }
}

impl Server for Db {
    fn behind_proxy(&self) -> (Db, CommitFaults) {
        let faults = CommitFaults::start(server().port());
        (Db::at(&faults.proxy.url(&self.url)), faults)
    }
}

impl TableLocks for Db {
    async fn lock_table(&self) -> impl Sized {
        let other_client = self.session("psql").await;
        other_client.batch_execute("BEGIN; LOCK TABLE t IN SHARE MODE").await.unwrap();
        other_client
    }
}

impl Tables for Db {
    fn select_from(&self, table: &str, columns: &[&str]) -> Vec<Vec<String>> {
        select_with(columns, table, |name| format!("{name}::text"), |sql| self.sql(sql))
    }
}

impl Database for Db {
    fn sink(&self, columns: Value) -> Value {
        self.table("t", columns)
    }

    fn handle(&self, sinks: &Sinks, flow: &str) -> Arc<dyn FlowSink> {
        open(sinks, &spec(flow, self.sink(json!({"n": {"at": "/n", "type": "bigint"}}))))
    }

    fn numbers(&self) -> Vec<i64> {
        self.sql("SELECT n FROM t ORDER BY n").lines().map(|n| n.parse().unwrap()).collect()
    }

    fn select(&self, columns: &[&str]) -> Vec<Vec<String>> {
        self.select_from("t", columns)
    }

    fn tables(&self) -> Vec<String> {
        let all = "SELECT tablename FROM pg_tables WHERE schemaname = 'public' ORDER BY tablename";
        self.sql(all).lines().map(str::to_owned).collect()
    }

    fn run(&self, sql: &str) {
        self.sql(sql);
    }
}
