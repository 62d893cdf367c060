//! Tests SQLite files that other programs also use: their journal mode, concurrent readers, and files that are deleted
//! or replaced.

use std::{fs, sync::Arc, time::Duration};

use rusqlite::Connection;
use serde_json::json;
use tenure_connector::sink::Written;
use tenure_document::flow::reason::Code;

use super::File;
use crate::support::{
    eventually,
    sinks::{Database, at, claimed, committed, fenced, first_claim, grant, open, rows, sinks, spec, write},
};

impl File {
    /// Makes a backup copy next to the database file, and returns its path.
    pub(super) fn backup(&self) -> String {
        self.backup_as("backup")
    }

    fn backup_as(&self, ending: &str) -> String {
        let copy = format!("{}.{ending}", self.path());
        self.connect().execute("VACUUM INTO ?", [&copy]).unwrap();
        copy
    }

    pub(super) fn is_sound(&self) -> bool {
        self.one("PRAGMA integrity_check") == r#"Text("ok")"#
    }
}

fn numbers(path: &str) -> Vec<i64> {
    let db = Connection::open(path).unwrap();
    let mut query = db.prepare("SELECT n FROM t ORDER BY n").unwrap();
    query.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
}

#[tokio::test]
async fn a_deleted_file_is_recreated_by_the_next_claim() {
    let file = File::new();
    let (sink, g) = first_claim(file.handle(&sinks("a"), "f")).await;
    assert_eq!(write(&sink, &g, 1, at("3", rows(0..3))).await, committed(3, 0));
    for ending in ["", "-wal", "-shm"] {
        fs::remove_file(file.path() + ending).unwrap();
    }
    let Written::Failed(reason) = write(&sink, &g, 2, at("4", rows(3..4))).await else { panic!() };
    assert_eq!(reason.code, Code::SinkRefuses);
    assert!(reason.detail.contains("the next claim recreates it"), "{reason}");
    assert_eq!(sink.claim(&g).await, claimed(0, None), "the new file is empty");
    assert_eq!(write(&sink, &g, 1, at("4", rows(0..4))).await, committed(4, 0));
    assert_eq!(file.numbers(), [0, 1, 2, 3]);
}

#[tokio::test]
async fn a_flow_resumes_from_the_position_in_a_restored_backup() {
    let file = File::new();
    let two = sinks("b");
    // Simulate a second process that writes to the same file.
    let (beside, h) = (file.handle(&two, "g"), grant("g", 1, 1));
    beside.claim(&h).await.unwrap();
    let (sink, g) = first_claim(file.handle(&sinks("a"), "f")).await;
    assert_eq!(write(&sink, &g, 1, at("100", rows(0..100))).await, committed(100, 0));
    let backup = file.backup();
    assert_eq!(write(&sink, &g, 2, at("9000", rows(100..9000))).await, committed(8900, 0));
    // Replace only the main file. The old write-ahead log stays behind, and does not belong to the new file.
    let former = file.path() + ".former";
    fs::rename(file.path(), &former).unwrap();
    fs::rename(backup, file.path()).unwrap();

    assert_eq!(
        write(&sink, &g, 3, at("9001", rows(9000..9001))).await,
        fenced(1),
        "the backup's fence has an older sequence number"
    );
    assert_eq!(sink.claim(&g).await, claimed(1, Some("100")));
    assert_eq!(write(&sink, &g, 2, at("200", rows(100..200))).await, committed(100, 0));
    assert_eq!(write(&beside, &h, 1, rows(200..300)).await, committed(100, 0));
    assert!(file.is_sound());
    assert!(file.numbers().into_iter().eq(0..300));
    assert!(numbers(&former).into_iter().eq(0..9000), "earlier writes remain in the old file");
}

#[tokio::test]
async fn the_sink_follows_a_symlink_to_the_new_file_when_its_target_changes() {
    let (link_dir, file) = (tempfile::tempdir().unwrap(), File::new());
    let link = link_dir.path().join("link.db");
    std::os::unix::fs::symlink(file.path(), &link).unwrap();
    let linked = json!({"sqlite": {"path": link, "table": "t", "columns": {"n": "/n"}}});
    let (sink, g) = first_claim(open(&sinks("a"), &spec("f", linked))).await;
    assert_eq!(write(&sink, &g, 1, rows(0..100)).await, committed(100, 0));
    let (backup, other) = (file.backup(), file.backup_as("other"));
    assert_eq!(write(&sink, &g, 2, rows(100..9000)).await, committed(8900, 0));
    fs::rename(backup, file.path()).unwrap();
    assert_eq!(write(&sink, &g, 3, rows(9000..9001)).await, fenced(1));
    assert_eq!(sink.claim(&g).await, claimed(1, None));
    assert_eq!(write(&sink, &g, 2, rows(100..200)).await, committed(100, 0));
    assert!(file.is_sound());
    assert!(file.numbers().into_iter().eq(0..200));

    fs::remove_file(&link).unwrap();
    std::os::unix::fs::symlink(&other, &link).unwrap();
    assert_eq!(write(&sink, &g, 3, rows(200..201)).await, fenced(1));
    assert_eq!(sink.claim(&g).await, claimed(1, None));
    assert_eq!(write(&sink, &g, 2, rows(100..101)).await, committed(1, 0));
    assert!(numbers(&other).into_iter().eq(0..101));
    assert!(file.numbers().into_iter().eq(0..200), "the old target is unchanged");
}

#[tokio::test]
async fn writes_continue_when_the_file_is_replaced_by_an_up_to_date_copy() {
    let file = File::new();
    let (sink, g) = first_claim(file.handle(&sinks("a"), "f")).await;
    assert_eq!(write(&sink, &g, 1, rows(0..3)).await, committed(3, 0));
    fs::rename(file.backup(), file.path()).unwrap();
    assert_eq!(write(&sink, &g, 2, rows(3..6)).await, committed(3, 0));
    assert_eq!(file.numbers(), [0, 1, 2, 3, 4, 5]);
}

#[tokio::test]
async fn deleting_the_write_ahead_log_loses_no_rows() {
    let file = File::new();
    let (sink, g) = first_claim(file.handle(&sinks("a"), "f")).await;
    for (seq, endings) in [(1, vec!["-wal", "-shm"]), (2, vec!["-wal"]), (3, vec!["-shm"]), (4, vec![])] {
        assert_eq!(write(&sink, &g, seq, rows([seq as i64])).await, committed(1, 0));
        for ending in endings {
            fs::remove_file(file.path() + ending).unwrap();
        }
    }
    assert!(file.is_sound());
    assert_eq!(file.numbers(), [1, 2, 3, 4]);
}

#[tokio::test]
async fn the_write_ahead_log_of_a_replaced_file_is_removed_even_while_the_sink_is_idle() {
    let file = File::new();
    let (sink, g) = first_claim(file.handle(&sinks("a"), "f")).await;
    assert_eq!(write(&sink, &g, 1, rows(0..3)).await, committed(3, 0));
    fs::rename(file.backup(), file.path()).unwrap();
    eventually("the log is gone", || !fs::exists(file.path() + "-wal").unwrap()).await;
    assert_eq!(file.numbers(), [0, 1, 2]);
}

#[tokio::test]
async fn wal_mode_is_enabled_only_for_a_new_database_file() {
    let (new, old) = (File::new(), File::new());
    old.run("CREATE TABLE mine (n)");
    for (file, mode) in [(new, "wal"), (old, "delete")] {
        let (sink, g) = first_claim(file.handle(&sinks("a"), "f")).await;
        assert_eq!(write(&sink, &g, 1, rows(0..3)).await, committed(3, 0));
        assert_eq!(file.one("PRAGMA journal_mode"), format!("Text({mode:?})"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_write_does_not_lock_out_new_readers_in_rollback_journal_mode() {
    let file = File::new();
    file.run("CREATE TABLE t (n)");
    let (sink, g) = first_claim(file.handle(&sinks("a"), "f")).await;
    let reader = file.connect();
    reader.execute_batch("BEGIN; SELECT * FROM t").unwrap();
    let (also, h) = (Arc::clone(&sink), g.clone());
    let writing = tokio::spawn(async move { write(&also, &h, 1, rows(0..3)).await });
    eventually("the writer waits for the reader", || {
        let late = file.connect();
        late.busy_timeout(Duration::ZERO).unwrap();
        late.prepare("SELECT * FROM t").and_then(|mut query| query.exists([])).is_err()
    })
    .await;
    let late = file.connect();
    late.busy_timeout(Duration::from_secs(5)).unwrap();
    assert!(!late.prepare("SELECT * FROM t").unwrap().exists([]).unwrap());
    assert!(!writing.is_finished());
    reader.execute_batch("COMMIT").unwrap();
    assert_eq!(writing.await.unwrap(), committed(3, 0));
    assert_eq!(file.numbers(), [0, 1, 2]);
}
