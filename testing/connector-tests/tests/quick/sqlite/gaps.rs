//! Tests what is particular to SQLite about the gap ledger and about reading rejected records.

use std::{fs, sync::Arc, time::Duration};

use tenure_codec::record::RejectedId;
use tenure_connector::sink::{archive::RejectedOrder, ledger::LedgerError};
use tenure_sinks::registry::Sinks;

use super::File;
use crate::support::{
    archive::{self, after_failure, gaps_when, id, rejected, rejecting, replaying, texts},
    eventually,
    sinks::{Database, committed, first_claim, grant, rows, sinks, write},
    world,
};

#[tokio::test]
async fn a_claim_records_its_gap_even_if_its_future_is_dropped() {
    archive::a_claim_records_its_gap_even_if_its_future_is_dropped(&File::new()).await;
}

#[tokio::test]
async fn querying_a_missing_database_file_fails_without_creating_it() {
    let file = File::new();
    let archive = file.handle(&sinks("a"), "f").archive().unwrap();
    let Err(LedgerError::Failed(reason)) = archive.gaps(vec![id("f")], 1000, 10).await else { panic!() };
    assert!(reason.detail.contains("feeds.db: this node does not have the file"), "{reason}");
    assert_eq!(archive.rejected(&id("f"), RejectedOrder::OldestFirst, 10).await, Err(reason.clone()));
    assert_eq!(archive.count_rejected(&id("f"), None).await, Err(reason));
    assert_eq!(fs::read_dir(file.dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn recording_a_gap_does_not_recreate_a_deleted_database_file() {
    let file = File::new();
    let (sink, _) = first_claim(file.handle(&sinks("a"), "f")).await;
    for ending in ["", "-wal", "-shm"] {
        fs::remove_file(file.path() + ending).unwrap();
    }
    sink.ledger().unwrap().claimed(&after_failure("f", 1), None);
    // The timeout is longer than the writer thread waits before it reopens a file.
    let appeared = eventually("the file is created", || fs::exists(file.path()).unwrap());
    assert!(tokio::time::timeout(Duration::from_millis(1500), appeared).await.is_err());
    sink.claim(&grant("f", 2, 1)).await.unwrap();
    gaps_when(&sink, &["f"], |gaps| gaps.len() == 1).await;
}

#[tokio::test]
async fn the_database_file_is_closed_after_the_last_gap_is_written() {
    let (file, world) = (File::new(), world());
    let sinks = Sinks::new("tenure/a", world.clone());
    file.handle(&sinks, "f").claim(&after_failure("f", 1)).await.unwrap();
    drop(sinks);
    eventually("the ledger and the writer thread are gone", || Arc::strong_count(&world) == 1).await;
    assert_eq!(file.one("SELECT reason FROM tenure_gaps"), r#"Text("source_closed")"#);
}

#[tokio::test]
async fn a_gap_is_written_once_the_database_file_is_unlocked() {
    let file = File::new();
    let (sink, _) = first_claim(file.handle(&sinks("a"), "f")).await;
    let other = file.connect();
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    sink.ledger().unwrap().claimed(&after_failure("f", 1), None);
    let written = gaps_when(&sink, &["f"], |gaps| gaps.len() == 1);
    assert!(tokio::time::timeout(Duration::from_millis(500), written).await.is_err());
    other.execute_batch("COMMIT").unwrap();
    gaps_when(&sink, &["f"], |gaps| gaps.len() == 1).await;
}

#[tokio::test]
async fn the_start_time_of_a_gap_equals_the_last_commit_time_in_the_fence() {
    let file = File::new();
    let (sink, g) = first_claim(file.handle(&sinks("a"), "f")).await;
    assert_eq!(write(&sink, &g, 1, rows(0..1)).await, committed(1, 0));
    let committed_at = file.one("SELECT at FROM tenure_flow_fence");
    sink.claim(&after_failure("f", 2)).await.unwrap();
    gaps_when(&sink, &["f"], |gaps| gaps.len() == 1).await;
    assert_eq!(file.one("SELECT started_at FROM tenure_gaps"), committed_at);
}

#[tokio::test]
async fn rejected_records_are_sorted_by_fencing_token_and_then_by_id() {
    let file = File::new();
    let (sink, g) = first_claim(file.handle(&sinks("a"), "f")).await;
    assert_eq!(write(&sink, &g, 1, rejecting(&["a", "b", "c"], rows([]))).await, committed(0, 3));
    file.run("UPDATE tenure_rejected SET epoch = 9 WHERE raw = 'a'");
    let stored = rejected(&sink, "f", RejectedOrder::OldestFirst).await;
    assert_eq!(texts(&stored), ["b", "c", "a"]);

    assert_eq!(write(&sink, &g, 2, replaying(&stored[..1], rows([]))).await, committed(0, 0));
    assert_eq!(texts(&rejected(&sink, "f", RejectedOrder::OldestFirst).await), ["c", "a"]);
    let query =
        "EXPLAIN QUERY PLAN SELECT id FROM tenure_rejected WHERE flow = 'f' ORDER BY lineage, epoch, attempt, id";
    let db = file.connect();
    let plan: Vec<String> = db.prepare(query).unwrap().query_map([], |row| row.get(3)).unwrap().flatten().collect();
    assert!(matches!(&*plan, [step] if step.contains("tenure_rejected_token")), "a replay needs no sort: {plan:?}");
}

#[tokio::test]
async fn a_malformed_rejected_record_id_is_named_in_the_error() {
    let file = File::new();
    let (sink, _) = first_claim(file.handle(&sinks("a"), "f")).await;
    let order = RejectedOrder::NewestFirst { before: Some(RejectedId("1x".into())) };
    let reason = sink.archive().unwrap().rejected(&id("f"), order, 1).await.unwrap_err();
    assert!(reason.detail.starts_with(r#""1x" is not the ID of a rejected record"#), "{reason}");
}
