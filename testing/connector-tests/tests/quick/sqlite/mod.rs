//! Tests the SQLite sink with real files.

mod add_columns;
mod column;
mod fault;
mod gaps;
mod moved;
mod processes;

use std::sync::Arc;

use rusqlite::Connection;
use serde_json::{Value, json};
use tenure_codec::record::{Batch, Cell, MAX_REJECTED_PER_FLOW};
use tenure_connector::{
    sink::{ClaimError, FlowSink, Written},
    world::World,
};
use tenure_document::{
    flow::{OnLeaseLoss, reason::Code},
    moment::Moment,
};
use tenure_sinks::registry::Sinks;

use crate::support::{
    conflicts::assert_keys,
    sinks::{
        Database, committed, first_claim, first_claims, grant, open, rows, select_with, sinks, spec, unreadable,
        with_rejected, write,
    },
    tables::Tables,
    world,
};

crate::fence_contract!(super::File::new());
crate::sharing_contract!(super::File::new());
crate::archive_contract!(super::File::new());
crate::usage_contract!(super::File::new());
crate::lost_tables_contract!(super::File::new());
crate::value_contract!(super::File::new());
crate::conflict_contract!(super::File::new());
crate::latest_contract!(super::File::new());
crate::tables_contract!(super::File::new(), sql);
crate::columns_contract!(super::File::new());

/// A temporary database file for one test.
pub(crate) struct File {
    dir: tempfile::TempDir,
}

impl File {
    pub(crate) fn new() -> File {
        File { dir: tempfile::tempdir().unwrap() }
    }

    fn path(&self) -> String {
        self.dir.path().join("feeds.db").to_str().unwrap().to_owned()
    }

    fn connect(&self) -> Connection {
        Connection::open(self.path()).unwrap()
    }

    fn one(&self, sql: &str) -> String {
        self.connect()
            .query_row(sql, [], |row| row.get::<_, rusqlite::types::Value>(0))
            .map(|v| format!("{v:?}"))
            .unwrap()
    }

    fn count(&self) -> i64 {
        Connection::open(self.path()).unwrap().query_row("SELECT count(*) FROM t", [], |row| row.get(0)).unwrap()
    }
}

impl Tables for File {
    fn select_from(&self, table: &str, columns: &[&str]) -> Vec<Vec<String>> {
        select_with(
            columns,
            table,
            |name| format!("CAST({name} AS text)"),
            |sql| {
                let db = self.connect();
                let mut query = db.prepare(sql).unwrap();
                query.query_map([], |row| row.get::<_, String>(0)).unwrap().map(|line| line.unwrap() + "\n").collect()
            },
        )
    }
}

impl Database for File {
    fn sink(&self, columns: Value) -> Value {
        json!({"sqlite": {"path": self.path(), "table": "t", "columns": columns}})
    }

    fn handle(&self, sinks: &Sinks, flow: &str) -> Arc<dyn FlowSink> {
        open(sinks, &spec(flow, self.sink(json!({"n": "/n"}))))
    }

    fn numbers(&self) -> Vec<i64> {
        let db = Connection::open(self.path()).unwrap();
        let mut query = db.prepare("SELECT n FROM t ORDER BY n").unwrap();
        query.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    }

    fn select(&self, columns: &[&str]) -> Vec<Vec<String>> {
        self.select_from("t", columns)
    }

    fn tables(&self) -> Vec<String> {
        let db = Connection::open(self.path()).unwrap();
        // Leave out SQLite's internal tables.
        let all = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite%' ORDER BY name";
        db.prepare(all).unwrap().query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    }

    fn run(&self, sql: &str) {
        Connection::open(self.path()).unwrap().execute_batch(sql).unwrap();
    }
}

#[tokio::test]
async fn a_sink_without_columns_writes_to_a_single_column_named_record() {
    let file = File::new();
    let (sink, g) = first_claim(open(&sinks("a"), &spec("f", file.sink(json!({}))))).await;
    let batch = Batch { rows: [[Cell::Json(r#"{"a":1}"#)]].into_iter().collect(), ..Batch::default() };
    assert_eq!(write(&sink, &g, 1, batch).await, committed(1, 0));
    assert_eq!(file.one("SELECT record FROM t"), r#"Text("{\"a\":1}")"#);
}

#[tokio::test]
async fn the_rest_of_a_batch_is_stored_when_one_row_violates_a_constraint() {
    let file = File::new();
    let columns = json!({"n": {"at": "/n", "type": "integer primary key"}});
    let (sink, g) = first_claim(open(&sinks("a"), &spec("f", file.sink(columns)))).await;
    assert_eq!(write(&sink, &g, 1, with_rejected(rows([1, 2, 2, 3]), "torn")).await, committed(3, 2));
    assert_eq!(file.count(), 3);
    assert_eq!(file.one("SELECT group_concat(raw, ' ') FROM tenure_rejected"), r#"Text("torn {\"n\":2}")"#);
}

#[tokio::test]
async fn only_the_newest_rejected_records_of_a_flow_are_kept() {
    let file = File::new();
    let columns = json!({"n": {"at": "/n", "type": "integer not null"}});
    let (sink, g) = first_claim(open(&sinks("a"), &spec("f", file.sink(columns)))).await;
    let before = |flow: &str, count: usize| {
        file.run(&format!(
            "WITH RECURSIVE n (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n WHERE n < {count})
             INSERT INTO tenure_rejected (flow, lineage, epoch, attempt, seq, error, raw, length, at)
             SELECT '{flow}', 1, 1, 0, 0, 'old', '', 0, '' FROM n"
        ));
    };
    before("f", MAX_REJECTED_PER_FLOW + 5);
    before("g", 3);
    let kept = |rest: &str| file.one(&format!("SELECT count(*) FROM tenure_rejected WHERE {rest}"));
    assert_eq!(write(&sink, &g, 1, unreadable(1)).await, committed(0, 1));
    assert_eq!(kept("flow = 'f'"), format!("Integer({MAX_REJECTED_PER_FLOW})"));
    // The limit on stored rejected records may be exceeded slightly. Finding the oldest records is slow, so they are
    // not deleted on every write.
    assert_eq!(write(&sink, &g, 2, unreadable(1)).await, committed(0, 1));
    assert_eq!(kept("flow = 'f'"), format!("Integer({})", MAX_REJECTED_PER_FLOW + 1));
    let many = MAX_REJECTED_PER_FLOW + 7;
    assert_eq!(write(&sink, &g, 3, unreadable(many)).await, committed(0, many as u64));
    assert_eq!(
        [kept("flow = 'f'"), kept("seq = 3")],
        [format!("Integer({MAX_REJECTED_PER_FLOW})"), format!("Integer({MAX_REJECTED_PER_FLOW})")]
    );
    assert_eq!(kept("flow = 'g'"), "Integer(3)");
}

#[tokio::test]
async fn a_flow_cannot_start_until_a_missing_column_is_added() {
    let file = File::new();
    Connection::open(file.path()).unwrap().execute_batch("CREATE TABLE t (other)").unwrap();
    let sink = file.handle(&sinks("a"), "f");
    let Err(ClaimError::Failed(reason)) = sink.claim(&grant("f", 1, 1)).await else { panic!() };
    assert_eq!(reason.code, Code::SinkRefuses);
    assert!(reason.detail.contains("table t has no column \"n\" (it has other)"), "{reason}");
    // Once the table is fixed, the same handle works.
    Connection::open(file.path()).unwrap().execute_batch("ALTER TABLE t ADD COLUMN n").unwrap();
    sink.claim(&grant("f", 1, 1)).await.unwrap();
}

#[tokio::test]
async fn a_missing_directory_is_named_in_the_error() {
    let spec = spec("f", json!({"sqlite": {"path": "/nowhere/at/all/x.db", "table": "t"}}));
    let Err(reason) = sinks("a").handle(&spec) else { panic!() };
    assert!(reason.detail.contains("/nowhere/at/all/x.db"), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_waits_for_a_locked_file_without_failing() {
    let file = File::new();
    let (sink, g) = first_claim(file.handle(&sinks("a"), "f")).await;
    let other = Connection::open(file.path()).unwrap();
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    let (also, g2) = (Arc::clone(&sink), g.clone());
    let mut writing = tokio::spawn(async move { write(&also, &g2, 1, rows(0..1)).await });
    // Wait longer than the committer's timeout for an unreachable sink.
    let waited = tokio::time::timeout(std::time::Duration::from_secs(6), &mut writing).await;
    assert!(waited.is_err(), "{waited:?}");
    other.execute_batch("COMMIT").unwrap();
    assert_eq!(writing.await.unwrap(), committed(1, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_strict_write_to_a_locked_file_is_aborted_when_the_session_expires() {
    let file = File::new();
    let (sink, mut g) = first_claim(file.handle(&sinks("a"), "f")).await;
    let other = Connection::open(file.path()).unwrap();
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    g.on_lease_loss = OnLeaseLoss::Stop;
    g.validity.set(Moment(world().now().0 + 300));
    let Written::Failed(reason) = write(&sink, &g, 1, rows(0..1)).await else { panic!() };
    assert_eq!(reason.code, Code::LeaseDoubtful);
    other.execute_batch("COMMIT").unwrap();
    // The writer thread must have discarded the failed batch. A new batch with the same sequence number can therefore
    // be written.
    g.on_lease_loss = OnLeaseLoss::RideThrough;
    assert_eq!(write(&sink, &g, 1, rows(5..6)).await, committed(1, 0));
    assert_eq!(file.one("SELECT group_concat(n) FROM t"), r#"Text("5")"#);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn two_processes_can_write_to_the_same_file_concurrently() {
    const FLOWS: u64 = 40;
    const BATCHES: u64 = 20;
    let file = File::new();
    let mut tasks = Vec::new();
    for process in 0..2 {
        // Each `Sinks` has its own thread and connection, as two processes would.
        let sinks = Arc::new(sinks(&format!("p{process}")));
        for n in 0..FLOWS {
            let name = format!("f{process}-{n}");
            let (sink, g) = (file.handle(&sinks, &name), grant(&name, 1, process + 1));
            let sinks = Arc::clone(&sinks);
            tasks.push(tokio::spawn(async move {
                let _alive = sinks;
                sink.claim(&g).await.unwrap();
                for seq in 1..=BATCHES {
                    assert_eq!(write(&sink, &g, seq, rows(0..5)).await, committed(5, 0));
                }
            }));
        }
    }
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(file.count() as u64, 2 * FLOWS * BATCHES * 5);
    assert_eq!(file.one("SELECT min(seq) || ' ' || max(seq) FROM tenure_flow_fence"), r#"Text("20 20")"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_from_a_thousand_flows_are_grouped_into_a_few_transactions() {
    let file = File::new();
    let sinks = sinks("a");
    let handles = first_claims(&file, &sinks, 1000).await;
    let all = handles.iter().map(|(sink, g)| write(sink, g, 1, rows(0..2)));
    assert!(futures_util::future::join_all(all).await.iter().all(|w| *w == committed(2, 0)));
    assert_eq!(file.count(), 2000);
    let attempts: i64 = Connection::open(file.path())
        .unwrap()
        .query_row("SELECT count(DISTINCT nonce) FROM tenure_flow_fence", [], |row| row.get(0))
        .unwrap();
    assert!(attempts < 50, "{attempts} transactions for a thousand flows");
}

#[tokio::test]
async fn the_continuity_option_rejects_a_unique_index_that_cannot_detect_every_duplicate() {
    let cases = [
        ("CREATE TABLE t (N INTEGER PRIMARY KEY)", None),
        ("CREATE TABLE t (id INTEGER PRIMARY KEY, n UNIQUE)", None),
        ("CREATE TABLE t (id INTEGER PRIMARY KEY, n)", Some("the key (id) includes id, which the flow does not fill")),
        ("CREATE TABLE t (n); CREATE UNIQUE INDEX i ON t (n) WHERE n > 0", Some("the key (n) is a partial index")),
        ("CREATE TABLE t (n); CREATE UNIQUE INDEX i ON t (abs(n))", Some("an index on an expression")),
    ];
    assert_keys(&File::new(), &cases).await;
}
