//! PostgreSQL with its default settings.

use std::{fmt::Write, pin::pin, time::Duration};

use bytes::Bytes;
use futures_util::SinkExt;
use serde_json::Value;
use tenure_testbed::server::Postgres;

use crate::{
    database::{Database, Usage},
    harness::{
        postgres::{SinkDatabase, sink},
        records::{Record, Tally},
    },
};

pub(crate) async fn start() -> SinkDatabase {
    SinkDatabase::new(Postgres::start_with_defaults()).await
}

impl Database for SinkDatabase {
    const NAME: &str = "PostgreSQL";
    const BASELINE: &str = "a text COPY over one connection";

    async fn reset(&mut self) {
        SinkDatabase::reset(self).await;
        // Make this connection read positions through the index, even if the fence table has no statistics yet.
        self.execute("SET enable_seqscan = off; SET jit = off").await;
    }

    fn url(&self) -> String {
        self.url.clone()
    }

    fn sink(&self) -> Value {
        sink("trades")
    }

    async fn usage(&self) -> Usage {
        Usage {
            wal_bytes: Some(self.number("SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint").await),
            // Every transaction that writes takes one transaction ID. Unlike the statistics views, this is up to date.
            commits: Some(self.number("SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint").await),
            cpu: Some(self.cpu_time()),
        }
    }

    async fn rows(&self) -> u64 {
        self.number("SELECT count(*) FROM trades").await
    }

    async fn tally(&self) -> Tally {
        SinkDatabase::tally(self, "trades").await
    }

    async fn positions(&self, flows: &[String]) -> Vec<(usize, u64)> {
        SinkDatabase::positions(self, flows).await
    }

    async fn create_table(&mut self) {
        self.execute(
            "CREATE TABLE trades (feed text, seq bigint, at timestamptz, price numeric, size bigint, note text)",
        )
        .await;
    }

    async fn insert(&mut self, records: &[Record]) -> Option<Duration> {
        let mut text = String::new();
        for Record { feed, seq, at, price, size, note } in records {
            writeln!(text, "{feed}\t{seq}\t{at}\t{price}\t{size}\t{note}").expect("writing to memory succeeds");
        }
        let mut copy = pin!(self.client.copy_in("COPY trades FROM STDIN").await.expect("the COPY starts"));
        copy.feed(Bytes::from(text)).await.expect("the rows are sent");
        copy.finish().await.expect("the COPY commits");
        None
    }
}
