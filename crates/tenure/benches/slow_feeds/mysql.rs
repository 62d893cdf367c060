//! MySQL with its default settings.

use std::time::Duration;

use serde_json::Value;

use crate::{
    database::{Database, Usage},
    harness::{
        cpu,
        mysql::{self, MySql},
        records::{Record, Tally},
    },
};

impl MySql {
    async fn status(&self, name: &str) -> Option<u64> {
        self.query::<(String, u64)>(&format!("SHOW GLOBAL STATUS LIKE '{name}'")).await.pop().map(|(_, value)| value)
    }
}

impl Database for MySql {
    const NAME: &str = "MySQL";
    const BASELINE: &str = "one INSERT over one connection";

    async fn reset(&mut self) {
        self.execute("DROP TABLE IF EXISTS trades, tenure_flow_fence, tenure_rejected, tenure_gaps").await;
    }

    fn url(&self) -> String {
        self.sink_url()
    }

    fn sink(&self) -> Value {
        mysql::sink()
    }

    async fn usage(&self) -> Usage {
        let (wal_bytes, commits) = (self.status("Innodb_redo_log_current_lsn").await, self.status("Com_commit").await);
        Usage { cpu: Some(cpu::of_process(self.server.pid())), wal_bytes, commits }
    }

    async fn rows(&self) -> u64 {
        self.query("SELECT count(*) FROM trades").await[0]
    }

    async fn tally(&self) -> Tally {
        self.tally_of_trades().await
    }

    async fn positions(&self, flows: &[String]) -> Vec<(usize, u64)> {
        self.fence_positions(flows).await
    }

    async fn create_table(&mut self) {
        self.execute(
            "CREATE TABLE trades (feed text, seq bigint, at datetime(6), price decimal(65,30), size bigint, note text)",
        )
        .await;
    }

    async fn insert(&mut self, records: &[Record]) -> Option<Duration> {
        let rows = records.iter().map(|Record { feed, seq, at, price, size, note }| {
            format!("('{feed}',{seq},'{}',{price},{size},'{note}')", at.trim_end_matches('Z'))
        });
        self.execute(&format!("BEGIN; INSERT INTO trades VALUES {}; COMMIT", Vec::from_iter(rows).join(","))).await;
        None
    }
}
