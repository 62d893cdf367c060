//! Tests transactions that write to many PostgreSQL tables.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use serde_json::json;
use tenure_codec::record::{Batch, Cell};
use tenure_connector::sink::Written;
use tenure_sinks::registry::Sinks;
use tenure_testbed::proxy::{FaultProxy, Towards};

use super::database::{Db, server};
use crate::support::sinks::{Claim, committed, grant, open, rows, sinks, spec, write};

/// Claims one flow for each table, all at once. Each flow writes the column `n`.
async fn claim_all(db: &Db, sinks: &Sinks, tables: &[String]) -> Vec<Claim> {
    let claim = |table: &String| {
        let (sink, grant) = (open(sinks, &spec(table, db.table(table, json!({"n": "/n"})))), grant(table, 1, 1));
        async move { sink.claim(&grant).await.map(|_| (sink, grant)).unwrap() }
    };
    join_all(tables.iter().map(claim)).await
}

/// Writes one batch for each flow, all at once. The tests use a single-threaded runtime, so the committer receives the
/// batches together.
async fn write_all(flows: &[Claim], seq: u64, batch: impl Fn(usize) -> Batch) -> Vec<Written> {
    join_all(flows.iter().enumerate().map(|(at, (sink, grant))| write(sink, grant, seq, batch(at)))).await
}

fn plain_tables(db: &Db, count: usize) -> Vec<String> {
    let tables: Vec<String> = (0..count).map(|n| format!("t{n:03}")).collect();
    db.sql(&tables.iter().map(|table| format!("CREATE TABLE {table} (n int CHECK (n >= 0));")).collect::<String>());
    tables
}

/// Starts a proxy that counts round trips. The proxy holds back the server's responses until the connection has been
/// silent for a moment, so that a client that does not wait for them causes only one round trip.
fn counting_proxy(round_trips: Arc<AtomicUsize>) -> FaultProxy {
    FaultProxy::scripted(server().port(), move |link| {
        let (mut responses, mut has_request) = (Vec::new(), false);
        loop {
            match link.receive_timeout(Duration::from_millis(10))? {
                Some((Towards::Server, request)) => {
                    has_request = true;
                    link.send(Towards::Server, &request)?;
                }
                Some((Towards::Client, response)) => responses.extend(response),
                None if responses.is_empty() => (),
                None => {
                    round_trips.fetch_add(usize::from(std::mem::take(&mut has_request)), Ordering::SeqCst);
                    link.send(Towards::Client, &std::mem::take(&mut responses))?;
                }
            }
        }
    })
}

#[tokio::test]
async fn writing_to_150_tables_takes_fewer_than_40_round_trips() {
    let (direct, round_trips) = (Db::new(), Arc::new(AtomicUsize::new(0)));
    let tables = plain_tables(&direct, 150);
    let proxy = counting_proxy(Arc::clone(&round_trips));
    let db = Db::at(&proxy.url(&direct.url));
    let sinks = sinks("a/1");
    let flows = claim_all(&db, &sinks, &tables).await;
    let for_claims = round_trips.swap(0, Ordering::SeqCst);
    assert_eq!(write_all(&flows, 1, |at| rows([at as i64, 7])).await, vec![committed(2, 0); tables.len()]);
    let for_writes = round_trips.load(Ordering::SeqCst);
    assert!(for_claims < 40 && for_writes < 40, "{for_claims} and {for_writes} round trips, including logins");
    assert_eq!(direct.sql("SELECT string_agg(n::text, ' ' ORDER BY ctid) FROM t149"), "149 7");
}

#[tokio::test]
async fn a_bad_row_or_a_dropped_column_affects_no_other_table() {
    let (db, sinks) = (Db::new(), sinks("a/1"));
    let flows = claim_all(&db, &sinks, &plain_tables(&db, 40)).await;
    db.sql("ALTER TABLE t035 DROP COLUMN n, ADD COLUMN other int");
    let written = write_all(&flows, 1, |at| rows([1, if at == 17 { -1 } else { 2 }])).await;
    for (at, written) in written.iter().enumerate() {
        match at {
            17 => assert_eq!(*written, committed(1, 1)),
            35 => assert!(matches!(written, Written::Failed(it) if it.detail.contains("t035")), "{written:?}"),
            _ => assert_eq!(*written, committed(2, 0), "table {at}"),
        }
    }
    assert_eq!(db.sql("SELECT flow FROM tenure_rejected"), "t017");
    assert_eq!(db.sql("SELECT (SELECT count(*) FROM t000), (SELECT count(*) FROM t039)"), "2|2");
}

/// `INSERT` would apply a rule, call a user's cast, and truncate a value of a nested domain. `COPY` does none of these.
#[tokio::test]
async fn writing_many_tables_in_one_transaction_does_not_change_the_stored_rows() {
    let (db, sinks) = (Db::new(), sinks("a/1"));
    db.sql(
        "CREATE DOMAIN short AS varchar(3); CREATE DOMAIN code AS short;
         CREATE TABLE plain (n text); CREATE TABLE ruled (n text); CREATE TABLE later (n text); CREATE TABLE codes (n code);
         CREATE TYPE word AS ENUM ('abc', 'abcd', 'other'); CREATE TABLE words (n word);
         CREATE FUNCTION other(text) RETURNS word LANGUAGE sql AS $$ SELECT 'other'::word $$;
         CREATE CAST (text AS word) WITH FUNCTION other(text);
         CREATE RULE skip AS ON INSERT TO ruled DO INSTEAD NOTHING",
    );
    let flows = claim_all(&db, &sinks, &["words", "plain", "ruled", "later", "codes"].map(str::to_owned)).await;
    db.sql("CREATE RULE skip AS ON INSERT TO later DO INSTEAD NOTHING");
    let batch =
        |_| Batch { rows: [[Cell::Text("abc")], [Cell::Text("abcd")]].into_iter().collect(), ..Batch::default() };
    assert_eq!(
        write_all(&flows, 1, batch).await,
        [(2, 0), (2, 0), (2, 0), (2, 0), (1, 1)].map(|(rows, rejected)| committed(rows, rejected))
    );
    let counts = ["plain", "ruled", "later", "codes"].map(|table| db.sql(&format!("SELECT count(*) FROM {table}")));
    assert_eq!(counts, ["2", "2", "2", "1"]);
    assert_eq!(db.sql("SELECT string_agg(n::text, ' ' ORDER BY n) FROM words"), "abc abcd");
}

#[tokio::test]
async fn only_the_flow_that_writes_to_a_slow_table_shrinks_its_batches() {
    let (db, sinks) = (Db::new(), sinks("a/1"));
    let flows = claim_all(&db, &sinks, &plain_tables(&db, 100)).await;
    db.sql(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(1); RETURN NEW; END $$;
         CREATE TRIGGER slow BEFORE INSERT ON t050 FOR EACH ROW EXECUTE FUNCTION slow()",
    );
    assert_eq!(write_all(&flows, 1, |_| rows([1, 2])).await, vec![committed(2, 0); 100]);
    let is_slow = |at: &usize| flows[*at].0.pacing().time_for_rows(Duration::from_secs(5)) > Duration::from_secs(1);
    assert_eq!((0..100).filter(is_slow).collect::<Vec<_>>(), [50]);
}

/// Each table takes 40 ms, which is within the allowance for one table. All of them together take more than two seconds.
#[tokio::test]
async fn a_slow_trigger_reduces_the_batch_size_if_it_runs_for_each_row() {
    for (level, seconds, should_shrink) in [("ROW", 0.02, true), ("STATEMENT", 0.04, false)] {
        let (db, sinks) = (Db::new(), sinks("a/1"));
        let tables = plain_tables(&db, 60);
        let trigger =
            |table| format!("CREATE TRIGGER slow BEFORE INSERT ON {table} FOR EACH {level} EXECUTE FUNCTION slow();");
        db.sql(&format!(
            "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
             AS $$ BEGIN PERFORM pg_sleep({seconds}); RETURN NEW; END $$; {}",
            tables.iter().map(trigger).collect::<String>()
        ));
        let flows = claim_all(&db, &sinks, &tables).await;
        assert_eq!(write_all(&flows, 1, |_| rows([1, 2])).await, vec![committed(2, 0); 60]);
        let is_slow = |(sink, _): &&Claim| sink.pacing().time_for_rows(Duration::from_secs(3)) > Duration::from_secs(1);
        let shrinking = flows.iter().filter(is_slow).count();
        assert_eq!(shrinking > 10, should_shrink, "{shrinking} flows shrink with a trigger for each {level}");
    }
}
