//! Tests rows that a table rejects: whether the row or the table is at fault, and what happens to the row and its flow.

use std::time::Duration;

use serde_json::json;
use tenure_testbed::feed::RecordFeed;

use super::harness::{Node, server, spec, spec_with, until};
use crate::support::eventually;

#[tokio::test(flavor = "multi_thread")]
async fn a_flow_stops_after_its_table_rejects_many_consecutive_records() {
    let (url, feed) = (server().database(), RecordFeed::resuming());
    server().sql(&url, "CREATE TABLE t (seq bigint, CONSTRAINT never CHECK (seq < 0))");
    let running = Node::new("refuses").run(&spec(&feed, "f", &url, "t", json!({})));
    // Send the records one at a time, so that no single batch has enough rejections to stop the flow.
    for _ in 0..400 {
        feed.send(json!({}));
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    let is_expected = |reason: &str| reason.contains("consecutive records") && reason.contains("never");
    eventually("the flow stops", || running.failures().iter().any(|reason| is_expected(reason))).await;
    let rejected = || server().sql(&url, "SELECT count(*) FROM tenure_rejected").parse::<usize>().unwrap();
    assert!(rejected() <= 100, "{}", rejected());
    server().sql(&url, "ALTER TABLE t DROP CONSTRAINT never");
    let all = "SELECT (SELECT count(*) FROM t) + (SELECT count(*) FROM tenure_rejected)";
    until(&url, all, "400").await;
    // Allow 100 more rejected rows, because one more batch may have been rejected just before the constraint was
    // dropped.
    assert!(rejected() <= 200, "{}", rejected());
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flow_catches_up_even_if_every_tenth_row_is_rejected() {
    let (url, node) = (server().database(), Node::new("tenth"));
    server().sql(
        &url,
        "CREATE TABLE mother (seq bigint PRIMARY KEY); INSERT INTO mother SELECT n FROM generate_series(1, 1000) n WHERE n % 10 <> 3;
         CREATE TABLE checked (seq bigint CHECK (seq % 10 <> 3)); CREATE TABLE child (seq bigint REFERENCES mother)",
    );
    let feed = RecordFeed::resuming();
    (0..1000).for_each(|_| feed.send(json!({})));
    // Test both kinds of constraint. PostgreSQL's error identifies the offending row for a check constraint, but not
    // for a foreign key.
    let running = ["checked", "child"].map(|table| node.run(&spec(&feed, table, &url, table, json!({}))));
    for table in ["checked", "child"] {
        until(&url, &format!("SELECT count(*) FROM {table}"), "900").await;
    }
    assert_eq!(server().sql(&url, "SELECT count(*) FROM tenure_rejected"), "200");
    for flow in running {
        assert_eq!(flow.failures(), [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trigger_that_raises_a_check_violation_rejects_only_that_row() {
    let (url, feed) = (server().database(), RecordFeed::resuming());
    server().sql(
        &url,
        "CREATE TABLE t (seq bigint);
         CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             IF NEW.seq = 7 THEN RAISE EXCEPTION 'unlucky' USING ERRCODE = 'check_violation'; END IF; RETURN NEW; END $$;
         CREATE TRIGGER f BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION f()",
    );
    (0..40).for_each(|_| feed.send(json!({})));
    let running = Node::new("raises").run(&spec(&feed, "f", &url, "t", json!({})));
    until(&url, "SELECT count(*) FROM t", "39").await;
    assert_eq!(server().sql(&url, "SELECT count(*) FROM tenure_rejected"), "1");
    assert_eq!(running.failures(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_sql_error_code_fails_only_the_flow_that_caused_it() {
    let (url, node) = (server().database(), Node::new("unknown"));
    server().sql(
        &url,
        "CREATE TABLE t (seq bigint, who text);
         CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             IF NEW.who = 'bad' AND NEW.seq = 2 THEN RAISE EXCEPTION 'not today' USING ERRCODE = 'ZZ001'; END IF;
             RETURN NEW; END $$;
         CREATE TRIGGER f BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION f()",
    );
    let (bad, good) = (RecordFeed::resuming(), RecordFeed::resuming());
    for _ in 0..3 {
        bad.send(json!({"who": "bad"}));
        good.send(json!({"who": "good"}));
    }
    let columns = json!({"who": "/who"});
    let failing = node.run(&spec(&bad, "bad", &url, "t", columns.clone()));
    let _fine = node.run(&spec(&good, "good", &url, "t", columns));
    eventually("the reason includes the trigger's error", || {
        failing.failures().iter().any(|reason| reason.contains("not today"))
    })
    .await;
    until(&url, "SELECT count(*) FROM t WHERE who = 'good'", "3").await;
    server().sql(&url, "DROP TRIGGER f ON t");
    until(&url, "SELECT count(*) FROM t WHERE who = 'bad'", "3").await;
    assert_eq!(server().sql(&url, "SELECT count(*) FROM tenure_rejected"), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_identity_column_takes_its_values_from_the_feed() {
    let node = Node::new("identity");
    for on_conflict in [json!(null), json!("skip"), json!("update")] {
        let (url, feed) = (server().database(), RecordFeed::resuming());
        server().sql(&url, "CREATE TABLE t (seq bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, v text)");
        (0..3).for_each(|_| feed.send(json!({"v": "x"})));
        let sink = json!({"table": "t", "columns": {"v": "/v"}, "on_conflict": on_conflict});
        let _running = node.run(&spec_with(&feed, "f", &url, sink));
        until(&url, "SELECT string_agg(seq::text, ',' ORDER BY seq) FROM t", "1,2,3").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn on_conflict_skips_or_updates_a_row_whose_key_already_exists() {
    let node = Node::new("keys");
    for (on_conflict, wanted) in [("skip", "old,old,new,first,none,none"), ("update", "new,new,new,last,none,none")] {
        let (url, feed) = (server().database(), RecordFeed::resuming());
        server().sql(
            &url,
            "CREATE TABLE t (seq bigint, key numeric(4,1) UNIQUE, v text); INSERT INTO t VALUES (0, 1, 'old'), (0, 2, 'old')",
        );
        let columns = json!({"key": "/key", "v": "/v"});
        let sink = json!({"table": "t", "columns": columns, "on_conflict": on_conflict});
        // If several rows in one batch have the same key, `update` keeps the last row and `skip` keeps the first. Keys
        // are compared after conversion to the column's type. Rows with a null key never conflict.
        let keys = [json!(1), json!(2), json!(3), json!(4.01), json!(4.02), json!(null), json!(null)];
        let values = ["new", "new", "new", "first", "last", "none", "none"];
        for (key, v) in keys.into_iter().zip(values) {
            feed.send(json!({"key": key, "v": v}));
        }
        let running = node.run(&spec_with(&feed, "f", &url, sink));
        until(&url, "SELECT string_agg(v, ',' ORDER BY key) FROM t", wanted).await;
        assert_eq!(server().sql(&url, "SELECT count(*) FROM tenure_rejected"), "0");
        running.stop().await;
    }
}
