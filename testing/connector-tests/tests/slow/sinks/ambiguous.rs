//! Tests commits whose response is lost, so that the sink does not know whether they succeeded.

use super::{
    commit_faults::{CommitFaults, Cut},
    database::Db,
    faults::Server as _,
};
use crate::support::{
    eventually,
    sinks::{Database, committed, fenced, first_claim, rows, sinks, write},
};

fn through_a_proxy() -> (Db, Db, CommitFaults) {
    let direct = Db::new();
    let (cut, faults) = direct.behind_proxy();
    // The primary key exposes a wrong retry: if a committed batch were written again, its rows would be rejected.
    direct.sql("CREATE TABLE t (n bigint PRIMARY KEY)");
    (direct, cut, faults)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_with_a_lost_response_is_reported_as_successful_even_after_a_takeover() {
    let (direct, db, faults) = through_a_proxy();
    let sinks = sinks("a/1");
    let (sink, g) = first_claim(db.handle(&sinks, "f")).await;
    // This trigger simulates a successor that claims the fence after the commit, but before the sink checks the
    // commit's outcome.
    direct.sql(
        "CREATE FUNCTION takeover() RETURNS trigger LANGUAGE plpgsql AS
         $$ BEGIN NEW.epoch := 2; NEW.holder := repeat('0', 31) || '2'; RETURN NEW; END $$;
         CREATE TRIGGER takeover BEFORE UPDATE ON tenure_flow_fence FOR EACH ROW WHEN (NEW.seq = 1 AND OLD.seq = 0)
         EXECUTE FUNCTION takeover()",
    );
    faults.cut_once(Cut::BeforeTheResponse);
    assert_eq!(write(&sink, &g, 1, rows(0..3)).await, committed(3, 0));
    assert_eq!(write(&sink, &g, 2, rows(3..4)).await, fenced(2));
    assert_eq!(direct.sql("SELECT count(*) FROM t"), "3");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_is_retried_if_postgres_terminates_its_connection_before_the_commit() {
    let db = Db::new();
    let sinks = sinks("a/1");
    let (sink, g) = first_claim(db.handle(&sinks, "f")).await;
    let other_client = db.fence_locked("f").await;
    let (also, g2) = (std::sync::Arc::clone(&sink), g.clone());
    let writing = tokio::spawn(async move { write(&also, &g2, 1, rows(0..3)).await });
    let waiting = "FROM pg_stat_activity WHERE application_name = 'tenure/a/1' AND wait_event_type = 'Lock'
        AND query LIKE '%SET CONSTRAINTS ALL IMMEDIATE%' AND datname = current_database()";
    eventually("the batch to wait", || db.sql(&format!("SELECT count(*) {waiting}")) == "1").await;
    db.sql(&format!("SELECT pg_terminate_backend(pid) {waiting}"));
    eventually("the retry to wait", || db.sql(&format!("SELECT count(*) {waiting}")) == "1").await;
    other_client.batch_execute("ROLLBACK").await.unwrap();
    assert_eq!(writing.await.unwrap(), committed(3, 0));
    assert_eq!(db.sql("SELECT count(*) FROM t"), "3");
}

/// A zombie is a transaction that the database server is still running although its connection has broken. The retried
/// write waits for a lock that the zombie holds. That lock is on the primary key, or on the fence row if the table has
/// no primary key.
#[tokio::test(flavor = "multi_thread")]
async fn a_retry_stores_no_duplicates_if_the_disconnected_transaction_commits_late() {
    for key in ["PRIMARY KEY", ""] {
        let (direct, db, faults) = through_a_proxy();
        direct.sql(&format!("DROP TABLE t; CREATE TABLE t (n bigint {key})"));
        let sinks = sinks("a/1");
        let (sink, g) = first_claim(db.handle(&sinks, "f")).await;
        let other_client = direct.fence_locked("f").await;
        faults.cut_once(Cut::LeavingAZombie);
        let (also, g2) = (std::sync::Arc::clone(&sink), g.clone());
        let writing = tokio::spawn(async move { write(&also, &g2, 1, rows(0..3)).await });
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'tenure/a/1'
            AND wait_event_type = 'Lock' AND datname = current_database()";
        eventually("the zombie and the retry to wait", || direct.sql(waiting) == "2").await;
        other_client.batch_execute("ROLLBACK").await.unwrap();
        assert_eq!(writing.await.unwrap(), committed(3, 0), "{key}");
        assert_eq!(direct.sql("SELECT count(*) FROM t"), "3");
        assert_eq!(write(&sink, &g, 2, rows(3..4)).await, committed(1, 0));
    }
}
