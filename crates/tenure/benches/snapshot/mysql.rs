//! MySQL with its default settings, as the sink.

use std::time::Duration;

use mysql_async::{Conn, prelude::Queryable as _};
use serde_json::Value;

use crate::{
    database::{Database, Sizes},
    harness::{
        cpu,
        mysql::{self, MySql},
        records::Tally,
    },
};

impl MySql {
    /// Returns the size of the files of the tablespaces that meet `condition`. The query needs the user `root`.
    fn tablespace_bytes(&self, condition: &str) -> u64 {
        let sql = format!("SELECT sum(file_size) FROM information_schema.innodb_tablespaces WHERE {condition}");
        self.server.sql(&self.database, &sql).trim().parse().expect("the tablespaces exist")
    }
}

impl Database for MySql {
    type Snapshot = Conn;

    fn url(&self) -> String {
        self.sink_url()
    }

    fn store_url(&self) -> Option<String> {
        None
    }

    fn sink(&self) -> Value {
        mysql::sink()
    }

    async fn open_snapshot(&self) -> Conn {
        let mut connection = mysql::connect(&self.server, &self.database).await;
        let sql = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; START TRANSACTION WITH CONSISTENT SNAPSHOT";
        connection.query_drop(sql).await.expect("the snapshot opens");
        connection
    }

    async fn release(mut snapshot: Conn) {
        snapshot.query_drop("COMMIT").await.expect("the snapshot was still open");
    }

    /// The benchmark's own queries count too, but it sends only a few in each measured period.
    async fn cpu_time(&self) -> Duration {
        cpu::of_process(self.server.pid())
    }

    /// InnoDB keeps the old versions of the fences in its undo logs, so those count as Tenure's tables.
    async fn sizes(&self) -> Sizes {
        Sizes {
            tenure_bytes: self.tablespace_bytes("name LIKE '%/tenure%' OR space_type = 'Undo'"),
            data_bytes: self.tablespace_bytes("name LIKE '%/trades'"),
        }
    }

    async fn positions(&self, flows: &[String]) -> Vec<(usize, u64)> {
        self.fence_positions(flows).await
    }

    async fn position_sum(&self) -> u64 {
        self.query("SELECT coalesce(sum(CAST(position AS UNSIGNED)), 0) FROM tenure_flow_fence").await[0]
    }

    async fn tally(&self) -> Tally {
        self.tally_of_trades().await
    }
}
