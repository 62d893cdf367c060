//! PostgreSQL with its default settings, as the sink or as the store.

use std::time::Duration;

use serde_json::Value;
use tenure_testbed::server::Postgres;
use tokio_postgres::Client;

use crate::{
    database::{Database, Sizes},
    harness::{
        cpu,
        postgres::{self, SinkDatabase},
        records::Tally,
    },
};

/// Takes a snapshot and the locks that `pg_dump` takes.
const OPEN_SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY;
DO $$ BEGIN
    EXECUTE (SELECT format('LOCK TABLE %s IN ACCESS SHARE MODE', string_agg(quote_ident(tablename), ', '))
             FROM pg_tables WHERE schemaname = 'public');
END $$";

pub(crate) struct Postgresql {
    sink: SinkDatabase,
    store: Option<SinkDatabase>,
}

impl Postgresql {
    pub(crate) async fn sink() -> Postgresql {
        Postgresql { sink: start().await, store: None }
    }

    pub(crate) async fn store() -> Postgresql {
        Postgresql { sink: start().await, store: Some(start().await) }
    }

    /// Returns the database that has the snapshot.
    fn measured(&self) -> &SinkDatabase {
        self.store.as_ref().unwrap_or(&self.sink)
    }
}

async fn start() -> SinkDatabase {
    let mut database = SinkDatabase::new(Postgres::start_with_defaults()).await;
    database.reset().await;
    // Read positions through the index, and keep all work for this connection in its own process.
    database.execute("SET enable_seqscan = off; SET jit = off; SET max_parallel_workers_per_gather = 0").await;
    database
}

impl Database for Postgresql {
    type Snapshot = Client;

    fn url(&self) -> String {
        self.sink.create_ordinary_role()
    }

    fn store_url(&self) -> Option<String> {
        self.store.as_ref().map(SinkDatabase::create_ordinary_role)
    }

    fn sink(&self) -> Value {
        postgres::sink("trades")
    }

    async fn open_snapshot(&self) -> Client {
        let client = postgres::connect(&self.measured().url).await;
        client.batch_execute(OPEN_SNAPSHOT).await.expect("the snapshot opens");
        let holders = "SELECT count(*) FROM pg_stat_activity \
                       WHERE state = 'idle in transaction' AND usename = current_user AND backend_xmin IS NOT NULL";
        assert_eq!(self.measured().number(holders).await, 1, "the transaction holds no snapshot");
        client
    }

    async fn release(snapshot: Client) {
        snapshot.batch_execute("COMMIT").await.expect("the snapshot was still open");
    }

    /// The backend that serves this benchmark's queries does not count.
    async fn cpu_time(&self) -> Duration {
        let own = self.measured().number("SELECT pg_backend_pid()::bigint").await as u32;
        self.measured().cpu_time() - cpu::of_process(own)
    }

    async fn sizes(&self) -> Sizes {
        Sizes {
            tenure_bytes: self.measured().table_bytes("tenure_").await,
            data_bytes: self.sink.table_bytes("trades").await,
        }
    }

    async fn positions(&self, flows: &[String]) -> Vec<(usize, u64)> {
        self.sink.positions(flows).await
    }

    async fn position_sum(&self) -> u64 {
        self.sink.position_sum().await
    }

    async fn tally(&self) -> Tally {
        self.sink.tally("trades").await
    }
}
