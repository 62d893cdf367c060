//! Tests reading and replaying the rejected records of the PostgreSQL sink, and runs the contract that all
//! database sinks share.

use std::sync::Arc;

use futures_util::future::join_all;
use tenure_codec::record::Batch;
use tenure_connector::sink::{
    FlowSink,
    archive::{RejectedOrder, StoredRejected},
};
use tenure_document::id::FlowId;

use super::database::{Db, with_role};
use crate::support::{
    eventually,
    sinks::{Claim, Database, assert_refuses, committed, failure, first_claim, rows, sinks, unreadable, write},
};

crate::archive_contract!(super::Db::new());
crate::usage_contract!(super::Db::new());
crate::lost_tables_contract!(super::Db::new());

fn flow() -> FlowId {
    FlowId::new("f").unwrap()
}

async fn oldest(sink: &Arc<dyn FlowSink>, limit: usize) -> Vec<StoredRejected> {
    sink.archive().unwrap().rejected(&flow(), RejectedOrder::OldestFirst, limit).await.unwrap()
}

/// Makes `batch` replay the flow's oldest `count` rejected records.
async fn replaying(sink: &Arc<dyn FlowSink>, count: usize, batch: Batch) -> Batch {
    Batch { replayed: oldest(sink, count).await.into_iter().map(|stored| stored.id).collect(), ..batch }
}

/// Claims the flow `f`, whose table accepts only positive numbers, and rejects `count` records in its first batch.
async fn with_rejected_records(db: &Db, count: usize) -> Claim {
    db.sql("CREATE TABLE t (n bigint CHECK (n > 0))");
    let (sink, grant) = first_claim(db.handle(&sinks("a/1"), "f")).await;
    assert_eq!(write(&sink, &grant, 1, unreadable(count)).await, committed(0, count as u64));
    (sink, grant)
}

const STORED: &str = "SELECT string_agg(flow || seq || rtrim(encode(raw, 'escape'), '0123456789'), ' ' ORDER BY id) FROM tenure_rejected";

#[tokio::test]
async fn a_replay_stores_its_valid_rows_after_a_column_type_changes() {
    let db = Db::new();
    let (sink, grant) = with_rejected_records(&db, 4).await;
    let batch = replaying(&sink, 3, rows([1, -2, 3])).await;
    db.sql("ALTER TABLE t ALTER n TYPE integer");
    assert_eq!(write(&sink, &grant, 2, batch).await, committed(2, 1));
    assert_eq!((db.sql(STORED), db.numbers()), (r#"f1x f2{"n":-2}"#.to_owned(), vec![1, 3]));
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_reads_of_rejected_records_share_one_connection() {
    let db = Db::new();
    let (sink, _) = with_rejected_records(&db, 1).await;
    let readers = "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'tenure-reads/%' AND datname = current_database()";
    assert!(join_all((0..20).map(|_| oldest(&sink, 64))).await.iter().all(|records| records.len() == 1));
    assert_eq!(db.sql(readers), "1");
    eventually("the connection to close", || db.sql(readers) == "0").await;
    assert_eq!(oldest(&sink, 64).await.len(), 1);
}

/// Logical replication copies the rows of `tenure_rejected`, but not its sequence.
#[tokio::test]
async fn rejected_records_are_stored_in_order_if_their_sequence_is_behind() {
    let (admin, db) = with_role("migrated");
    with_rejected_records(&admin, 5).await;
    admin.sql(
        "ALTER TABLE tenure_rejected ALTER id RESTART; DELETE FROM tenure_rejected WHERE id IN (1, 2, 4);
         GRANT INSERT ON t TO migrated;
         GRANT SELECT, INSERT, UPDATE, DELETE ON tenure_flow_fence, tenure_rejected TO migrated",
    );
    let (sink, grant) = first_claim(db.handle(&sinks("a/1"), "f")).await;
    // The sequence's values are all free for the first batch, partly taken for the second, and taken for the third.
    for (seq, count) in [(2, 2), (3, 2), (4, 1)] {
        assert_eq!(write(&sink, &grant, seq, unreadable(count)).await, committed(0, count as u64));
    }
    assert_eq!(admin.sql(STORED), "f1x f1x f2x f2x f3x f3x f4x");
}

#[tokio::test]
async fn an_error_in_the_table_of_rejected_records_names_that_table() {
    let db = Db::new();
    let (sink, grant) = with_rejected_records(&db, 1).await;
    db.sql("ALTER TABLE tenure_rejected ADD CHECK (seq < 2)");
    assert_refuses(&failure(write(&sink, &grant, 2, rows([1, -2])).await), "Tenure's own table tenure_rejected");
}
