//! MySQL with its default settings.

use std::time::Duration;

use mysql_async::{
    Conn,
    prelude::{FromRow, Queryable as _},
};
use serde_json::{Value, json};
use tenure_testbed::mysql::{MySqlFlavour, MySqlServer};
use tokio::sync::Mutex;

use crate::{
    database::{Database, Usage},
    harness::{
        cpu,
        nodes::URL_VARIABLE,
        records::{self, Record, Tally},
    },
};

pub(crate) struct MySql {
    connection: Mutex<Conn>,
    server: MySqlServer,
    database: String,
}

impl MySql {
    pub(crate) async fn start() -> MySql {
        let server = MySqlServer::start_durable(MySqlFlavour::MySql, &[]);
        let database = server.database();
        let connection = Conn::from_url(server.url(&database) + "?prefer_socket=false").await.expect("a connection");
        MySql { connection: Mutex::new(connection), server, database }
    }

    async fn query<T: FromRow + Send + 'static>(&self, sql: &str) -> Vec<T> {
        self.connection.lock().await.query(sql).await.expect("the query succeeds")
    }

    async fn execute(&mut self, sql: &str) {
        self.connection.get_mut().query_drop(sql).await.expect("the statements succeed");
    }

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
        self.server.url(&self.database) + "?ssl-mode=DISABLED"
    }

    fn sink(&self) -> Value {
        json!({ "mysql": { "url": { "env": URL_VARIABLE }, "table": "trades", "columns": records::columns() } })
    }

    async fn usage(&self) -> Usage {
        let (wal_bytes, commits) = (self.status("Innodb_redo_log_current_lsn").await, self.status("Com_commit").await);
        Usage { cpu: Some(cpu::of_process(self.server.pid())), wal_bytes, commits }
    }

    async fn rows(&self) -> u64 {
        self.query("SELECT count(*) FROM trades").await[0]
    }

    async fn tally(&self) -> Tally {
        let (rows, distinct, seq_sum) =
            self.query("SELECT count(*), count(DISTINCT CAST(feed AS CHAR(9)), seq), sum(seq) FROM trades").await[0];
        Tally { rows, distinct, seq_sum }
    }

    async fn positions(&self, flows: &[String]) -> Vec<(usize, u64)> {
        let sql = format!("SELECT flow, position FROM tenure_flow_fence WHERE flow IN ('{}')", flows.join("','"));
        let rows = self.query::<(String, Option<u64>)>(&sql).await;
        rows.into_iter().filter_map(|(flow, position)| records::number(&flow).zip(position)).collect()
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
