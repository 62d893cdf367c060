//! Tests the `mysql` sink against real MySQL and MariaDB servers.

/// Defines a test on each server for each function, which takes a new database.
macro_rules! on_both_servers {
    ($($test:ident)+) => {$(
        mod $test {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn on_mysql() {
                super::$test(super::Schema::on(&crate::sinks::mysql::MYSQL)).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn on_mariadb() {
                super::$test(super::Schema::on(&crate::sinks::mysql::MARIADB)).await;
            }
        }
    )+};
}

mod columns;
mod holders;
mod servers;
mod tables;
mod values;

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, Stdio},
    sync::{Arc, LazyLock},
};

use serde_json::{Value, json};
use tenure_connector::sink::FlowSink;
use tenure_sinks::registry::Sinks;
use tenure_testbed::mysql::{MySqlFlavour, MySqlServer};

use super::{
    commit_faults::CommitFaults,
    faults::{Server, TableLocks},
};
use crate::support::{
    sinks::{Claim, Database, first_claim, open, select_with, sinks, spec},
    tables::Tables,
};

/// Defaults that would damage the data if the sink relied on them.
const UNHELPFUL_DEFAULTS: &[&str] = &[
    "--character-set-server=latin1",
    "--default-time-zone=+05:30",
    "--sql-mode=NO_BACKSLASH_ESCAPES,ANSI_QUOTES",
    "--max-allowed-packet=4M",
];

static MYSQL: LazyLock<MySqlServer> = LazyLock::new(|| MySqlServer::start(MySqlFlavour::MySql, UNHELPFUL_DEFAULTS));
static MARIADB: LazyLock<MySqlServer> = LazyLock::new(|| MySqlServer::start(MySqlFlavour::MariaDb, UNHELPFUL_DEFAULTS));

mod on_mysql {
    use super::{MYSQL, Schema};

    crate::fence_contract!(super::Schema::on(&super::MYSQL));
    crate::sharing_contract!(super::Schema::on(&super::MYSQL));
    crate::archive_contract!(super::Schema::on(&super::MYSQL));
    crate::usage_contract!(super::Schema::on(&super::MYSQL));
    crate::lost_tables_contract!(super::Schema::on(&super::MYSQL));
    crate::value_contract!(super::Schema::on(&super::MYSQL));
    crate::fault_contract!(super::Schema::on(&super::MYSQL), locks);
    crate::conflict_contract!(super::Schema::on(&super::MYSQL));
    crate::latest_contract!(super::Schema::on(&super::MYSQL));
    crate::tables_contract!(super::Schema::on(&super::MYSQL), sql, server);
    crate::columns_contract!(super::Schema::on(&super::MYSQL));
}

mod on_mariadb {
    use super::{MARIADB, Schema};

    crate::fence_contract!(super::Schema::on(&super::MARIADB));
    crate::archive_contract!(super::Schema::on(&super::MARIADB));
    crate::usage_contract!(super::Schema::on(&super::MARIADB));
    crate::lost_tables_contract!(super::Schema::on(&super::MARIADB));
    crate::value_contract!(super::Schema::on(&super::MARIADB));
    crate::fault_contract!(super::Schema::on(&super::MARIADB), locks);
    crate::conflict_contract!(super::Schema::on(&super::MARIADB));
    crate::latest_contract!(super::Schema::on(&super::MARIADB));
    crate::tables_contract!(super::Schema::on(&super::MARIADB), sql, server);
    crate::columns_contract!(super::Schema::on(&super::MARIADB));
}

/// One test's database.
#[derive(Clone)]
struct Schema<'s> {
    server: &'s MySqlServer,
    name: String,
    url: String,
}

/// A client that keeps its locks until it is dropped.
struct Locks(Child);

impl Drop for Locks {
    fn drop(&mut self) {
        self.0.wait().unwrap();
    }
}

impl<'s> Schema<'s> {
    fn on(server: &'s MySqlServer) -> Schema<'s> {
        let name = server.database();
        Schema { server, url: server.url(&name), name }
    }

    fn at(&self, url: String) -> Schema<'s> {
        Schema { url, ..self.clone() }
    }

    /// Creates a user who is named after the database, and has only the privileges that every flow needs.
    fn with_least_privileges(&self) -> Schema<'s> {
        let user = &self.name;
        self.sql(&format!(
            "CREATE USER {user} IDENTIFIED BY 'secret'; GRANT INSERT ON t TO {user};
             GRANT SELECT, INSERT, UPDATE, DELETE ON tenure_flow_fence TO {user};
             GRANT SELECT, INSERT, UPDATE, DELETE ON tenure_rejected TO {user}"
        ));
        self.at(self.url.replace("tenure", user))
    }

    fn sql(&self, sql: &str) -> String {
        self.server.sql(&self.name, sql)
    }

    fn lock(&self, sql: &str) -> Locks {
        let mut client =
            Locks(self.server.client(&self.name).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        writeln!(client.0.stdin.as_mut().unwrap(), "{sql}; SELECT 'locked';").unwrap();
        assert!(BufReader::new(client.0.stdout.as_mut().unwrap()).lines().any(|line| line.unwrap() == "locked"));
        client
    }

    /// Opens the flow `f` in a process of its own, with `settings` in place of the default ones.
    fn open(&self, settings: Value) -> Arc<dyn FlowSink> {
        let mut sink = self.sink(json!({ "n": { "at": "/n", "type": "bigint" } }));
        sink["mysql"].as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
        open(&sinks("a/1"), &spec("f", sink))
    }

    async fn claim(&self) -> Claim {
        first_claim(self.open(json!({}))).await
    }
}

impl Server for Schema<'_> {
    fn behind_proxy(&self) -> (Self, CommitFaults) {
        let faults = CommitFaults::start(self.server.port);
        (self.at(format!("mysql://tenure:secret@{}/{}?ssl-mode=DISABLED", faults.proxy.address, self.name)), faults)
    }
}

impl TableLocks for Schema<'_> {
    async fn lock_table(&self) -> impl Sized {
        self.lock("LOCK TABLES t READ")
    }
}

impl Tables for Schema<'_> {
    fn select_from(&self, table: &str, columns: &[&str]) -> Vec<Vec<String>> {
        select_with(columns, table, |name| format!("CAST({name} AS char CHARACTER SET utf8mb4)"), |sql| self.sql(sql))
    }
}

impl Database for Schema<'_> {
    fn sink(&self, columns: Value) -> Value {
        json!({ "mysql": { "url": { "value": self.url }, "table": "t", "columns": columns } })
    }

    fn handle(&self, sinks: &Sinks, flow: &str) -> Arc<dyn FlowSink> {
        open(sinks, &spec(flow, self.sink(json!({ "n": { "at": "/n", "type": "bigint" } }))))
    }

    fn numbers(&self) -> Vec<i64> {
        self.sql("SELECT n FROM t ORDER BY n").lines().map(|line| line.parse().unwrap()).collect()
    }

    fn select(&self, columns: &[&str]) -> Vec<Vec<String>> {
        self.select_from("t", columns)
    }

    fn tables(&self) -> Vec<String> {
        self.sql("SHOW TABLES").lines().map(str::to_owned).collect()
    }

    fn run(&self, sql: &str) {
        self.sql(sql);
    }

    fn drop_tables(&self) -> bool {
        self.sql("DROP TABLE t, tenure_flow_fence");
        false
    }
}
