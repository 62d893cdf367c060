//! An SQLite file. SQLite runs inside the node, so its cost is part of the node's CPU time.

use std::{cell::OnceCell, path::PathBuf, time::Duration};

use rusqlite::{Connection, OptionalExtension, params};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    database::{Database, Usage},
    harness::{
        cpu,
        records::{self, Record, Tally},
    },
};

pub(crate) struct Sqlite {
    /// Opened on first use, so that in a run with a node, the node creates the file and chooses its journal mode.
    connection: OnceCell<Connection>,
    dir: TempDir,
}

impl Sqlite {
    pub(crate) fn new() -> Sqlite {
        Sqlite { connection: OnceCell::new(), dir: tempfile::tempdir().expect("a temporary directory") }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("feeds.db")
    }

    fn connection(&self) -> &Connection {
        self.connection.get_or_init(|| Connection::open(self.path()).expect("the SQLite file opens"))
    }
}

impl Database for Sqlite {
    const NAME: &str = "SQLite";
    const BASELINE: &str = "prepared inserts in one transaction";

    async fn reset(&mut self) {
        *self = Sqlite::new();
    }

    fn url(&self) -> String {
        self.path().display().to_string()
    }

    fn sink(&self) -> Value {
        json!({ "sqlite": { "path": self.path(), "table": "trades", "columns": records::columns() } })
    }

    async fn usage(&self) -> Usage {
        Usage::default()
    }

    async fn rows(&self) -> u64 {
        let count = self.connection().query_row("SELECT count(*) FROM trades", [], |row| row.get::<_, i64>(0));
        count.expect("the table is readable").cast_unsigned()
    }

    async fn tally(&self) -> Tally {
        let tally = |row: &rusqlite::Row| Ok(Tally::from_columns(|index| row.get_unwrap(index)));
        self.connection().query_row(&Tally::query("trades"), [], tally).expect("the table is readable")
    }

    async fn positions(&self, flows: &[String]) -> Vec<(usize, u64)> {
        let sql = "SELECT cast(position AS integer) FROM tenure_flow_fence WHERE flow = ? AND position IS NOT NULL";
        let mut query = self.connection().prepare_cached(sql).expect("the fence table exists");
        let position = |flow: &String| {
            let seq = query.query_row([flow], |row| row.get::<_, i64>(0)).optional().expect("the fence is readable")?;
            Some((records::number(flow)?, seq.cast_unsigned()))
        };
        flows.iter().filter_map(position).collect()
    }

    async fn create_table(&mut self) {
        // The journal mode and the durability are the same as the sink's.
        let sql = "PRAGMA journal_mode = WAL; PRAGMA synchronous = EXTRA;
            CREATE TABLE trades (feed text, seq bigint, at text, price numeric, size bigint, note text)";
        self.connection().execute_batch(sql).expect("the table is created");
    }

    async fn insert(&mut self, records: &[Record]) -> Option<Duration> {
        let (connection, before) = (self.connection(), cpu::of_this_thread());
        let transaction = connection.unchecked_transaction().expect("the transaction begins");
        let mut insert = connection.prepare_cached("INSERT INTO trades VALUES (?, ?, ?, ?, ?, ?)").expect("valid SQL");
        for Record { feed, seq, at, price, size, note } in records {
            insert.execute(params![feed, seq, at, price, size, note]).expect("the row is inserted");
        }
        transaction.commit().expect("the transaction commits");
        Some(cpu::of_this_thread() - before)
    }
}
