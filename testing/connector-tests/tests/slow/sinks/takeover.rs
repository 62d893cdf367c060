//! Tests taking over a flow from a process that is frozen or that holds a lock on its fence row.

use std::{cell::Cell, time::Instant};

use futures_util::future::join_all;
use tenure_connector::{sink::Written, world::World};
use tenure_document::{
    flow::{OnLeaseLoss, reason::Code},
    moment::Moment,
};

use super::database::Db;
use crate::support::{
    TIMEOUT, eventually,
    sinks::{Database, committed, first_claim, first_claims, grant, rows, sinks, write},
    world,
};

/// The frozen session has no timeout, so the claims can only succeed by terminating it.
#[tokio::test(flavor = "multi_thread")]
async fn a_claim_terminates_the_transaction_of_a_frozen_writer() {
    let db = Db::new();
    let sinks = sinks("new/2");
    let names: Vec<String> = (0..300).map(|n| format!("f{n}")).collect();
    let handles: Vec<_> = names.iter().map(|name| (db.handle(&sinks, name), grant(name, 2, 2))).collect();
    db.handle(&sinks, "f7").claim(&grant("f7", 1, 1)).await.unwrap();
    // Simulate an old holder that froze after updating the fence but before committing.
    let frozen = db.session("tenure/old/1").await;
    frozen
        .batch_execute("BEGIN; INSERT INTO t VALUES (1); UPDATE tenure_flow_fence SET seq = seq + 1 WHERE flow = 'f7'")
        .await
        .unwrap();
    for claim in join_all(handles.iter().map(|(sink, g)| sink.claim(g))).await {
        assert_eq!(claim.unwrap().seq, 0);
    }
    assert!(frozen.batch_execute("COMMIT").await.is_err(), "the frozen process can no longer commit when it resumes");
    assert_eq!(write(&handles[7].0, &handles[7].1, 1, rows(5..6)).await, committed(1, 0));
    assert_eq!(db.sql("SELECT array_agg(n) FROM t"), "{5}");
}

#[tokio::test(flavor = "multi_thread")]
async fn uncommitted_rows_of_a_frozen_holder_do_not_block_the_new_holder() {
    let db = Db::new();
    db.sql("CREATE TABLE t (n bigint PRIMARY KEY)");
    let sinks = sinks("new/2");
    let (sink, g) = (db.handle(&sinks, "f"), grant("f", 2, 2));
    let frozen = db.session("tenure/old/1").await;
    frozen.batch_execute("BEGIN; INSERT INTO t VALUES (1)").await.unwrap();
    sink.claim(&g).await.unwrap();
    assert_eq!(write(&sink, &g, 1, rows(0..3)).await, committed(3, 0));
    assert!(frozen.batch_execute("COMMIT").await.is_err(), "the frozen transaction was terminated");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_holder_without_admin_privileges_waits_for_a_frozen_transaction_to_time_out() {
    let db = Db::new();
    let first = sinks("any/0");
    db.handle(&first, "f").claim(&grant("f", 1, 1)).await.unwrap();
    db.sql("CREATE ROLE plain LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO plain");
    let frozen = db.session("tenure/old/1").await;
    frozen.batch_execute("SET idle_in_transaction_session_timeout = '2s'").await.unwrap();
    frozen.batch_execute("BEGIN; UPDATE tenure_flow_fence SET seq = seq + 1 WHERE flow = 'f'").await.unwrap();
    let plain = Db::at(&db.url.replace("postgres@", "plain@"));
    let second = sinks("new/2");
    let claimed = plain.handle(&second, "f").claim(&grant("f", 2, 2)).await;
    assert_eq!(claimed.unwrap().seq, 0);
    assert!(frozen.batch_execute("COMMIT").await.is_err(), "the frozen transaction has timed out");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fence_row_locked_by_another_client_blocks_the_claim_of_only_that_flow() {
    let db = Db::new();
    let sinks = sinks("new/2");
    for name in ["a", "b", "c"] {
        db.handle(&sinks, name).claim(&grant(name, 1, 1)).await.unwrap();
    }
    let other_client = db.fence_locked("b").await;
    let claim = |name: &'static str| {
        let sink = db.handle(&sinks, name);
        async move { sink.claim(&grant(name, 2, 2)).await }
    };
    let (a, b, c) = tokio::join!(claim("a"), claim("b"), claim("c"));
    a.unwrap();
    c.unwrap();
    let error = b.unwrap_err().to_string();
    assert!(error.contains("tenure_flow_fence is locked"), "{error}");
    other_client.batch_execute("ROLLBACK").await.unwrap();
    claim("b").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fence_row_locked_by_another_client_blocks_the_writes_of_only_that_flow() {
    let db = Db::new();
    let sinks = sinks("a/1");
    let handles = first_claims(&db, &sinks, 50).await;
    let _other_client = db.fence_locked("f7").await;
    let (observer, has_overtaken) = (db.session("psql").await, Cell::new(false));
    let waiting_statements = async || -> Vec<String> {
        let sql = "SELECT pid || ' ' || query_start FROM pg_stat_activity
            WHERE datname = current_database() AND wait_event_type = 'Lock'";
        observer.query(sql, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
    };
    let held = async {
        while !has_overtaken.get() {
            let written = write(&handles[7].0, &handles[7].1, 1, rows(0..1)).await;
            let Written::Failed(reason) = written else { panic!("{written:?}") };
            assert!(reason.detail.contains("locked by another transaction"), "{reason}");
        }
    };
    // The other flows must complete a write while one and the same statement is waiting for the lock.
    let others = async {
        let start = Instant::now();
        for seq in 1.. {
            let before = waiting_statements().await;
            let others = handles.iter().enumerate().filter(|(n, _)| *n != 7);
            let all = join_all(others.map(|(_, (sink, g))| write(sink, g, seq, rows(0..1)))).await;
            assert!(all.iter().all(|written| *written == committed(1, 0)), "{all:?}");
            if waiting_statements().await.iter().any(|statement| before.contains(statement)) {
                return has_overtaken.set(true);
            }
            assert!(start.elapsed() < TIMEOUT, "the other flows always wait for the locked one");
        }
    };
    tokio::join!(held, others);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_strict_flow_aborts_its_write_when_the_session_of_its_node_expires() {
    let db = Db::new();
    let sinks = sinks("a/1");
    let (sink, mut g) = first_claim(db.handle(&sinks, "f")).await;
    let other_client = db.fence_locked("f").await;
    g.on_lease_loss = OnLeaseLoss::Stop;
    g.validity.set(Moment(world().now().0 + 400));
    let Written::Failed(reason) = write(&sink, &g, 1, rows(0..1)).await else { panic!() };
    assert_eq!(reason.code, Code::LeaseDoubtful, "the write must not wait for its lock timeout: {reason}");
    // The statement also timed out in PostgreSQL, so none of this sink's connections is still waiting to lock the fence
    // row.
    eventually("the server to give up", || {
        db.sql(
            "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'tenure/a/1' AND wait_event_type = 'Lock'",
        ) == "0"
    })
    .await;
    other_client.batch_execute("ROLLBACK").await.unwrap();
    g.on_lease_loss = OnLeaseLoss::RideThrough;
    assert_eq!(write(&sink, &g, 1, rows(5..6)).await, committed(1, 0));
    assert_eq!(db.sql("SELECT array_agg(n) FROM t"), "{5}");
}
