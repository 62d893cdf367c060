//! The MySQL server that the flows write to, with a direct connection for the benchmark's own queries.

use mysql_async::{
    Conn,
    prelude::{FromRow, Queryable as _},
};
use serde_json::{Value, json};
use tenure_testbed::mysql::{MySqlFlavour, MySqlServer};
use tokio::sync::Mutex;

use super::{
    nodes::URL_VARIABLE,
    records::{self, Tally},
};

/// A server with its default settings, and one database.
pub(crate) struct MySql {
    connection: Mutex<Conn>,
    pub(crate) server: MySqlServer,
    pub(crate) database: String,
}

impl MySql {
    pub(crate) async fn start() -> MySql {
        let server = MySqlServer::start_durable(MySqlFlavour::MySql, &[]);
        let database = server.database();
        MySql { connection: Mutex::new(connect(&server, &database).await), server, database }
    }

    pub(crate) async fn query<T: FromRow + Send + 'static>(&self, sql: &str) -> Vec<T> {
        self.connection.lock().await.query(sql).await.expect("the query succeeds")
    }

    pub(crate) async fn execute(&mut self, sql: &str) {
        self.connection.get_mut().query_drop(sql).await.expect("the statements succeed");
    }

    /// Returns the value of the nodes' URL variable.
    pub(crate) fn sink_url(&self) -> String {
        self.server.url(&self.database) + "?ssl-mode=DISABLED"
    }

    /// Returns the tally of the table `trades`.
    pub(crate) async fn tally_of_trades(&self) -> Tally {
        let (rows, distinct, seq_sum) =
            self.query("SELECT count(*), count(DISTINCT CAST(feed AS CHAR(9)), seq), sum(seq) FROM trades").await[0];
        Tally { rows, distinct, seq_sum }
    }

    /// Returns the committed positions of the given flows, as pairs of feed number and sequence number. A flow that has
    /// committed nothing is omitted.
    pub(crate) async fn fence_positions(&self, flows: &[String]) -> Vec<(usize, u64)> {
        let sql = format!("SELECT flow, position FROM tenure_flow_fence WHERE flow IN ('{}')", flows.join("','"));
        let rows = self.query::<(String, Option<u64>)>(&sql).await;
        rows.into_iter().filter_map(|(flow, position)| records::number(&flow).zip(position)).collect()
    }
}

/// Returns the `sink` of a flow that writes the records of a paced feed to the table `trades`.
pub(crate) fn sink() -> Value {
    json!({ "mysql": { "url": { "env": URL_VARIABLE }, "table": "trades", "columns": records::columns() } })
}

pub(crate) async fn connect(server: &MySqlServer, database: &str) -> Conn {
    Conn::from_url(server.url(database) + "?prefer_socket=false").await.expect("a connection")
}
