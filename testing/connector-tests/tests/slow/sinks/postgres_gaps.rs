//! Tests the gap ledger of the PostgreSQL sink.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use tenure_connector::{
    sink::{FlowSink, archive::StoredGaps, ledger::LedgerError},
    world::World,
};
use tenure_document::id::FlowId;
use tenure_flow_rules::{
    gap::{GapEvent, GapKind, MAX_GAPS_PER_FLOW, ResumeEvidence},
    grant::Grant,
};
use tenure_testbed::{pooler::PgBouncer, size::size};

use super::database::{Db, server};
use crate::support::{
    archive::after,
    eventually,
    sinks::{Database, at, committed, first_claim, grant, rows, sinks, write},
    world,
};

/// Counts the connections of all clients except `psql`, whatever their names are.
const CONNECTIONS: &str = "SELECT count(*) FROM pg_stat_activity
    WHERE backend_type = 'client backend' AND application_name <> 'psql' AND datname = current_database()";

/// Returns a grant whose claim opens a gap.
fn after_failure(flow: &str, epoch: u64, detail: &str) -> Grant {
    after(GapKind::Failure, "test", detail, grant(flow, epoch, epoch.into()))
}

fn resume(sink: &Arc<dyn FlowSink>, grant: &Grant, position: &str) {
    let now = world().now();
    let evidence = ResumeEvidence { positions: vec![position.to_owned()], ..ResumeEvidence::default() };
    sink.ledger().unwrap().record(grant, GapEvent::Resumed { opened: now, committed: Some(now), evidence });
}

async fn stored(sink: &Arc<dyn FlowSink>) -> Result<StoredGaps, LedgerError> {
    sink.archive().unwrap().gaps(vec![FlowId::new("f").unwrap()], u64::MAX, usize::MAX).await
}

/// Waits until a query returns `expected`. The query may fail until then, because the table is created in the background.
async fn until(db: &Db, sql: &str, expected: &str) {
    eventually(&format!("{sql} to return {expected}"), || server().psql(&db.url, sql).as_deref() == Ok(expected)).await;
}

/// Records a gap after a first batch, and checks what is read back. `direct` is the same database without a pooler.
async fn round_trip(db: &Db, direct: &Db, detail: &str, expected: &str) {
    let (sink, first) = first_claim(db.handle(&sinks("a/1"), "f")).await;
    assert_eq!(write(&sink, &first, 1, at("7", rows([7]))).await, committed(1, 0));
    let empty = stored(&sink).await.unwrap();
    assert!(empty.gaps.is_empty() && empty.now > 0, "{empty:?}");
    assert!(!direct.tables().contains(&"tenure_gaps".to_owned()), "reading creates nothing");
    let last_commit = direct.sql("SELECT floor(extract(epoch FROM at) * 1000)::bigint FROM tenure_flow_fence");

    // The higher origin makes the claim discard the position, which the gap must still have.
    let second = Grant { origin: 1, ..after_failure("f", 2, detail) };
    assert_eq!(sink.claim(&second).await.unwrap().position, None);
    until(direct, "SELECT epoch, seq, position_before, ended_at IS NULL FROM tenure_gaps", "2|1|7|t").await;
    resume(&sink, &second, detail);
    until(direct, "SELECT count(*), count(ended_at) FROM tenure_gaps", "1|1").await;

    let StoredGaps { now, gaps, recorded_since } = stored(&sink).await.unwrap();
    let [gap] = &gaps[..] else { panic!("{gaps:?}") };
    assert_eq!((gap.key.token, &*gap.detail, gap.position_after.as_deref()), (second.token, expected, Some(expected)));
    assert_eq!((gap.started_at.to_string(), gap.last_commit_at), (last_commit, Some(gap.started_at)));
    assert!(gap.ended_at.is_some_and(|end| (gap.started_at..=now).contains(&end)), "{gap:?} at {now}");
    assert_eq!(recorded_since[&gap.flow], gap.started_at);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_with_special_characters_in_its_text_can_be_read_back() {
    let (db, text) = (Db::new(), "'); DROP TABLE t; -- \\ \"{a,NULL}\" $1 é\u{1f600}\n");
    round_trip(&db, &db, &format!("{text}\0"), &format!("{text}\\u{{0}}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn characters_outside_the_database_encoding_are_escaped() {
    let url = server().url();
    server().sql(&url, "CREATE DATABASE latin_gaps ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0");
    let db = Db::at(&format!("{}/latin_gaps", url.rsplit_once('/').unwrap().0));
    round_trip(&db, &db, "5 €", r"5 \u{20ac}").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gaps_are_recorded_through_pgbouncer_without_changing_session_settings() {
    let (direct, pooler) = (Db::new(), PgBouncer::start(server(), 1));
    let pooled = Db::at(&pooler.url(&direct.url));
    round_trip(&pooled, &direct, "lost", "lost").await;
    assert_eq!(pooled.sql("SHOW lock_timeout; SHOW enable_seqscan"), "0\non");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_gap_starts_at_the_last_committed_position_even_during_a_concurrent_write() {
    let db = Db::new();
    let (sink, _) = first_claim(db.handle(&sinks("a/1"), "f")).await;
    let writer = db.session("psql").await;
    writer.batch_execute("BEGIN; UPDATE tenure_flow_fence SET seq = 1, position = '9'").await.unwrap();
    let claim = sink.claim(&after_failure("f", 2, "lost"));
    let waiting =
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()";
    until(&db, waiting, "1").await;
    writer.batch_execute("COMMIT").await.unwrap();
    claim.await.unwrap();
    until(&db, "SELECT seq, position_before FROM tenure_gaps", "1|9").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pending_gap_is_recorded_even_after_the_sink_is_dropped() {
    let db = Db::new();
    drop(db.handle(&sinks("a/1"), "f").fence(&after_failure("f", 1, "stopped")));
    until(&db, "SELECT detail FROM tenure_gaps", "stopped").await;
    until(&db, CONNECTIONS, "0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_node_uses_one_connection_to_record_the_gaps_of_thousands_of_flows() {
    let (db, flows) = (Db::new(), size(2_000, 10_000));
    let nodes = ["a/1", "b/2", "c/3", "d/4"].map(sinks);
    let handles: Vec<_> = (0..flows).map(|n| db.handle(&nodes[n % nodes.len()], &format!("f{n}"))).collect();
    let claims = handles.iter().enumerate().map(|(n, sink)| sink.claim(&after_failure(&format!("f{n}"), 1, "lost")));
    assert!(join_all(claims).await.iter().all(Result::is_ok));
    until(&db, "SELECT count(*), count(DISTINCT flow) FROM tenure_gaps", &format!("{flows}|{flows}")).await;
    let transactions: usize = db.sql("SELECT count(DISTINCT xmin::text) FROM tenure_gaps").parse().unwrap();
    assert!(transactions < flows / 10, "{transactions} transactions");
    // Every node may have closed its idle connection. The probe stays open, and shows that the query matches.
    let _probe = db.session("probe").await;
    let connections: usize = db.sql(CONNECTIONS).parse().unwrap();
    assert!((1..=nodes.len() + 1).contains(&connections), "{connections} connections, including the probe");
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_the_old_gaps_of_a_flow_does_not_affect_other_flows() {
    let db = Db::new();
    let sink = db.handle(&sinks("a/1"), "f");
    sink.claim(&after_failure("f", 1, "lost")).await.unwrap();
    until(&db, "SELECT count(*) FROM tenure_gaps", "1").await;
    db.sql(
        "INSERT INTO tenure_gaps (flow, lineage, epoch, attempt, seq, part, kind, reason, detail, started_at,
                                  is_start_exact, ended_at)
         SELECT flow, 1, epoch, 0, 0, 0, 'failure', 'test', '', now(), true, now()
           FROM unnest('{e,f,g}'::text[]) AS flow, generate_series(2, 1100) AS epoch",
    );
    sink.claim(&after_failure("f", 1101, "lost")).await.unwrap();
    let kept = format!("e|1099|2\nf|{MAX_GAPS_PER_FLOW}|{}\ng|1099|2", 1102 - MAX_GAPS_PER_FLOW);
    until(&db, "SELECT flow, count(*), min(epoch) FROM tenure_gaps GROUP BY flow ORDER BY flow", &kept).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_continue_if_the_gap_table_is_locked_dropped_or_altered() {
    let db = Db::new();
    let sink = db.handle(&sinks("a/1"), "f");
    let run = async |epoch: u64| {
        let grant = after_failure("f", epoch, "lost");
        sink.claim(&grant).await.unwrap();
        assert_eq!(write(&sink, &grant, epoch, rows([1])).await, committed(1, 0));
        resume(&sink, &grant, "1");
    };
    let closed = "SELECT string_agg(epoch::text, ',' ORDER BY epoch) FROM tenure_gaps WHERE ended_at IS NOT NULL";
    run(1).await;
    until(&db, closed, "1").await;

    let operator = db.session("psql").await;
    operator.batch_execute("BEGIN; LOCK tenure_gaps").await.unwrap();
    run(2).await;
    let waiting = "SELECT count(*) FROM pg_locks WHERE relation = 'tenure_gaps'::regclass AND NOT granted
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    until(&db, waiting, "1").await;
    run(3).await;
    operator.batch_execute("ROLLBACK").await.unwrap();
    until(&db, closed, "1,2,3").await;

    db.sql("DROP TABLE tenure_gaps");
    run(4).await;
    until(&db, closed, "4").await;

    db.sql("ALTER TABLE tenure_gaps ALTER part TYPE text");
    run(5).await;
    let Err(LedgerError::Unavailable(why)) = stored(&sink).await else { panic!("the table is readable") };
    assert!(why.contains("check the table's definition"), "{why}");
    run(6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sql_in_the_manual_lets_a_restricted_role_record_gaps() {
    let owner = Db::new();
    first_claim(owner.handle(&sinks("a/1"), "f")).await;
    owner.sql(
        "CREATE ROLE no_create LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC;
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO no_create",
    );
    let db = Db::at(&owner.url.replace("postgres@", "no_create@"));
    let (sink, second) = (db.handle(&sinks("b/2"), "f"), after_failure("f", 2, "lost"));
    sink.claim(&second).await.unwrap();
    assert_eq!(write(&sink, &second, 1, rows([1])).await, committed(1, 0));
    let Err(LedgerError::Unavailable(why)) = stored(&sink).await else { panic!("the ledger is available") };
    assert!(why.contains("no_create may not create it") && why.contains("tenure schema sink postgres"), "{why}");

    owner.sql(&tenure_sinks::postgres::schema("postgres"));
    let Err(LedgerError::Unavailable(why)) = stored(&sink).await else { panic!("the ledger is available") };
    assert!(why.contains("no_create lacks privileges"), "{why}");
    owner.sql(&tenure_sinks::postgres::schema("no_create"));

    // The ledger writes nothing until it checks the table again, which it does every 30 seconds.
    const RECHECK_TIMEOUT: Duration = Duration::from_secs(120);
    let start = Instant::now();
    for epoch in 3.. {
        sink.claim(&after_failure("f", epoch, "lost")).await.unwrap();
        if !stored(&sink).await.unwrap().gaps.is_empty() {
            break;
        }
        assert!(start.elapsed() < RECHECK_TIMEOUT, "no gap was recorded");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
