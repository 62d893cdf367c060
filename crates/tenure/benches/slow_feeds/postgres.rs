//! PostgreSQL with its default settings.

use std::{fmt::Write, pin::pin, time::Duration};

use bytes::Bytes;
use futures_util::SinkExt;
use serde_json::Value;
use tenure_testbed::server::Postgres;
use tokio_postgres::Statement;

use crate::{
    database::{Database, Usage},
    harness::{
        postgres::{SinkDatabase, sink},
        records::{Record, Tally},
    },
};

pub(crate) struct Postgresql {
    database: SinkDatabase,
    /// The baseline's statement. It is prepared once, so that the baseline makes no unnecessary round trip.
    copy: Option<Statement>,
}

pub(crate) async fn start() -> Postgresql {
    Postgresql { database: SinkDatabase::new(Postgres::start_with_defaults()).await, copy: None }
}

impl Database for Postgresql {
    const NAME: &str = "PostgreSQL";
    const BASELINE: &str = "a text COPY over one connection";

    async fn reset(&mut self) {
        self.database.reset().await;
        // Make this connection read positions through the index, even if the fence table has no statistics yet.
        self.database.execute("SET enable_seqscan = off; SET jit = off").await;
    }

    fn url(&self) -> String {
        self.database.url.clone()
    }

    fn sink(&self) -> Value {
        sink("trades")
    }

    async fn usage(&self) -> Usage {
        Usage {
            wal_bytes: Some(self.database.number("SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint").await),
            // Every transaction that writes takes one transaction ID. Unlike the statistics views, this is up to date.
            commits: Some(self.database.number("SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint").await),
            cpu: Some(self.database.cpu_time()),
        }
    }

    async fn rows(&self) -> u64 {
        self.database.number("SELECT count(*) FROM trades").await
    }

    async fn tally(&self) -> Tally {
        self.database.tally("trades").await
    }

    async fn positions(&self, flows: &[String]) -> Vec<(usize, u64)> {
        self.database.positions(flows).await
    }

    async fn create_table(&mut self) {
        self.database
            .execute(
                "CREATE TABLE trades (feed text, seq bigint, at timestamptz, price numeric, size bigint, note text)",
            )
            .await;
        self.copy = Some(self.database.client.prepare("COPY trades FROM STDIN").await.expect("valid SQL"));
    }

    async fn insert(&mut self, records: &[Record]) -> Option<Duration> {
        let mut text = String::new();
        for Record { feed, seq, at, price, size, note } in records {
            writeln!(text, "{feed}\t{seq}\t{at}\t{price}\t{size}\t{note}").expect("writing to memory succeeds");
        }
        let statement = self.copy.as_ref().expect("the table has been created");
        let mut copy = pin!(self.database.client.copy_in(statement).await.expect("the COPY starts"));
        copy.feed(Bytes::from(text)).await.expect("the rows are sent");
        copy.finish().await.expect("the COPY commits");
        None
    }
}
