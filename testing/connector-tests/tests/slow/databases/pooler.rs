//! Tests the sink through PgBouncer in transaction mode. In that mode, each transaction may run on a different
//! PostgreSQL process, and other clients share those processes.

use std::time::Duration;

use serde_json::json;
use tenure_testbed::{feed::RecordFeed, pooler::PgBouncer, size::size};

use super::harness::{Node, server, spec, until};

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_batch_succeeds_even_if_the_pooler_has_no_spare_connection() {
    let url = server().database();
    server().sql(
        &url,
        "CREATE TABLE t (seq bigint);
         CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.006); RETURN NEW; END $$;
         CREATE TRIGGER slow BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION slow()",
    );
    let pooler = PgBouncer::start(server(), 2);
    let (node, mut running) = (Node::new("full"), Vec::new());
    let feed = RecordFeed::resuming();
    // Inserting these rows takes 13 s, which is longer than the timeout for an unresponsive server.
    (0..2_100).for_each(|_| feed.send(json!({})));
    for flow in ["f", "g"] {
        running.push(node.run(&spec(&feed, flow, &pooler.url(&url), "t", json!({}))));
    }
    until(&url, "SELECT count(*), count(DISTINCT seq) FROM t", "4200|2100").await;
    for flow in running {
        assert_eq!(flow.failures(), [""; 0]);
        flow.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_row_reaches_the_right_table_through_a_connection_pooler() {
    const FLOWS: usize = 12;
    let records = size(400, 25_000);
    let url = server().database();
    let pooler = PgBouncer::start(server(), 3);
    let pooled = pooler.url(&url);
    server().sql(&url, "CREATE TABLE other (n int)");
    let (nodes, mut feeds, mut running) = ([Node::new("a"), Node::new("b")], Vec::new(), Vec::new());
    for flow in 0..FLOWS {
        let feed = RecordFeed::resuming();
        let id = format!("f{flow}");
        running.push(nodes[flow % 2].run(&spec(&feed, &id, &pooled, &id, json!({"who": "/who"}))));
        feeds.push(feed);
    }
    let mut other_client_checks = 0;
    let show_settings =
        "SHOW default_transaction_read_only; SHOW statement_timeout; SHOW idle_in_transaction_session_timeout";
    for record in 0..records {
        feeds.iter().enumerate().for_each(|(flow, feed)| feed.send(json!({"who": format!("f{flow}")})));
        if record % 100 == 0 {
            other_client_checks += 1;
            assert_eq!(server().sql(&pooled, show_settings), "off\n0\n0");
            server().sql(&pooled, "INSERT INTO other VALUES (1)");
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    for flow in 0..FLOWS {
        let right =
            format!("SELECT count(*) FILTER (WHERE who = 'f{flow}'), count(DISTINCT seq), count(*) FROM f{flow}");
        until(&url, &right, &format!("{records}|{records}|{records}")).await;
    }
    assert_eq!(server().sql(&url, "SELECT count(*) FROM tenure_rejected"), "0");
    let left = "SELECT count(*) FROM pg_prepared_statements";
    assert_eq!(server().sql(&pooled, left), "0", "no statement outlives its transaction");
    println!("figure: {FLOWS} flows, {} rows: each once and in its own table", FLOWS * records);
    println!("figure: another client found its settings unchanged and could write, {other_client_checks} times");
    for flow in running {
        flow.stop().await;
    }
}
