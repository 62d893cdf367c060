//! Tests the PostgreSQL statement that advances the fences of many flows.

use futures_util::future::join_all;

use super::database::Db;
use crate::support::{
    eventually,
    sinks::{Claim, Database, at, claimed, committed, fenced, first_claims, grant, rows, sinks, write},
};

#[tokio::test(flavor = "multi_thread")]
async fn positions_with_special_characters_are_stored_unchanged() {
    let (db, sinks) = (Db::new(), sinks("a/1"));
    let positions = ["NULL", "", " a ", r#"\'"{,}\"#, "'; DROP TABLE t; --", "é\n\t\\n", "$1"];
    let mut flows: Vec<Claim> = Vec::new();
    for n in 0..positions.len() {
        let name = format!("f{n}");
        let (sink, grant) = (db.handle(&sinks, &name), grant(&name, 1 + n as u64, n as u128));
        sink.claim(&grant).await.unwrap();
        flows.push((sink, grant));
    }
    let writes = flows.iter().zip(positions).map(|((sink, g), position)| write(sink, g, 1, at(position, rows([1]))));
    assert_eq!(join_all(writes).await, positions.map(|_| committed(1, 0)));
    // A batch without a position keeps the stored one.
    join_all(flows.iter().map(|(sink, g)| write(sink, g, 2, rows([2])))).await;
    for ((sink, g), position) in flows.iter().zip(positions) {
        assert_eq!(sink.claim(g).await, claimed(2, Some(position)));
    }
}

/// The rows are stored in reverse order, and the table is small, so a plan that scanned the table would lock them in
/// the wrong order. The planner is tried without statistics and with them.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_updates_fence_rows_in_the_order_of_their_flow_ids() {
    let (db, sinks) = (Db::new(), sinks("a/1"));
    let database = db.sql("SELECT current_database()");
    db.sql(&format!("ALTER DATABASE {database} SET enable_indexscan = off"));
    let mut flows: Vec<Claim> = Vec::new();
    for name in (0..60).rev().map(|n| format!("f{n:02}")) {
        let (sink, grant) = (db.handle(&sinks, &name), grant(&name, 1, 1));
        sink.claim(&grant).await.unwrap();
        flows.push((sink, grant));
    }
    db.sql(
        "CREATE TABLE updates (n serial, tx bigint DEFAULT txid_current(), flow text COLLATE \"C\",
             scans bigint DEFAULT pg_stat_get_xact_numscans('tenure_flow_fence_pkey'::regclass));
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
             AS $$ BEGIN INSERT INTO updates (flow) VALUES (NEW.flow); RETURN NEW; END $$;
         CREATE TRIGGER note BEFORE UPDATE ON tenure_flow_fence FOR EACH ROW EXECUTE FUNCTION note()",
    );
    for seq in 1..=2 {
        join_all(flows.iter().map(|(sink, g)| write(sink, g, seq, rows([1])))).await;
        let pairs = "SELECT count(*), count(is_right) > 30, bool_and(is_right)
            FROM (SELECT flow > lag(flow) OVER tx AND scans = lag(scans) OVER tx + 1 AS is_right
                    FROM updates WINDOW tx AS (PARTITION BY tx ORDER BY n)) AS pairs";
        assert_eq!(db.sql(pairs), "60|t|t", "batch {seq}");
        db.sql("TRUNCATE updates; ANALYZE tenure_flow_fence");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_takeover_of_one_flow_does_not_fail_the_writes_of_other_flows() {
    let (db, sinks) = (Db::new(), sinks("a/1"));
    let flows = first_claims(&db, &sinks, 5).await;
    let claimer = db.session("psql").await;
    claimer.batch_execute("BEGIN; UPDATE tenure_flow_fence SET epoch = 2 WHERE flow = 'f3'").await.unwrap();
    let writes = join_all(flows.iter().zip(0..).map(|((sink, g), n)| write(sink, g, 1, rows([n]))));
    let claim = async {
        let waiting =
            "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()";
        eventually("the batch to wait", || db.sql(waiting) == "1").await;
        claimer.batch_execute("COMMIT").await.unwrap();
    };
    let (written, ()) = tokio::join!(writes, claim);
    let stored = || committed(1, 0);
    assert_eq!(written, [stored(), stored(), stored(), fenced(2), stored()]);
    assert_eq!(db.numbers(), [0, 1, 2, 4]);
}
