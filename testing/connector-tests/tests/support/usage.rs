//! Contract tests for the sinks that count what flows store.

use std::{sync::Arc, time::Instant};

use tenure_connector::sink::{FlowSink, archive::StoredAmount};

use super::{
    TIMEOUT,
    sinks::{Database, committed, fenced, first_claim, grant, rows, sinks, with_rejected, write},
};

/// Defines a module `usage` with one test for each guarantee below. The expression must create an empty database for
/// each test.
#[macro_export]
macro_rules! usage_contract {
    ($database:expr) => {
        mod usage {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn only_stored_rows_are_counted() {
                $crate::support::usage::only_stored_rows_are_counted(&$database).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn a_fold_keeps_the_sums_and_a_dropped_table_fails_no_commit() {
                $crate::support::usage::a_fold_keeps_the_sums_and_a_dropped_table_fails_no_commit(&$database).await;
            }
        }
    };
}

async fn total(sink: &Arc<dyn FlowSink>, flow: &str) -> StoredAmount {
    let days = sink.archive().unwrap().usage("1970-01-01".to_owned(), "9999-01-01".to_owned()).await.unwrap();
    let mut sum = StoredAmount::default();
    days.values().filter_map(|flows| flows.get(flow)).for_each(|amount| sum += *amount);
    sum
}

pub(crate) async fn only_stored_rows_are_counted(database: &dyn Database) {
    let (sink, g) = first_claim(database.handle(&sinks("a/1"), "f")).await;
    assert_eq!(total(&sink, "f").await, StoredAmount(0, 0));
    database.reject_duplicates();
    assert_eq!(write(&sink, &g, 1, with_rejected(rows([1, 22]), "x")).await, committed(2, 1));
    assert_eq!(write(&sink, &g, 2, rows([22, 333])).await, committed(1, 1));
    let _repeated = write(&sink, &g, 2, rows([22, 333])).await;
    database.handle(&sinks("b/2"), "f").claim(&grant("f", 2, 2)).await.unwrap();
    assert_eq!(write(&sink, &g, 3, rows([4444])).await, fenced(2));
    assert_eq!((total(&sink, "f").await, database.numbers()), (StoredAmount(3, 6), vec![1, 22, 333]));
}

pub(crate) async fn a_fold_keeps_the_sums_and_a_dropped_table_fails_no_commit(database: &dyn Database) {
    let (sink, g) = first_claim(database.handle(&sinks("a/1"), "f")).await;
    let usage_rows = || {
        database.run("DELETE FROM t; INSERT INTO t (n) SELECT count(*) FROM tenure_usage");
        database.numbers()[0] as u64
    };
    let (mut seq, start) = (0, Instant::now());
    while seq == 0 || usage_rows() == seq {
        assert!(start.elapsed() < TIMEOUT, "the rows are never folded");
        for _ in 0..100 {
            seq += 1;
            assert_eq!(write(&sink, &g, seq, rows([7])).await, committed(1, 0));
        }
    }
    assert_eq!(total(&sink, "f").await, StoredAmount(seq, seq));

    database.drop_table("tenure_usage");
    assert_eq!(write(&sink, &g, seq + 1, rows([8])).await, committed(1, 0));
    assert_eq!(total(&sink, "f").await, StoredAmount(1, 1));
}
