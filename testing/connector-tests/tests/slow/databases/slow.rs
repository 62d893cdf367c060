//! Tests slow servers, and servers that accept connections but never respond.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use serde_json::json;
use tenure_testbed::{feed::RecordFeed, proxy::FaultProxy, size::size};

use super::harness::{Node, server, spec, until};

#[tokio::test(flavor = "multi_thread")]
async fn the_batch_size_shrinks_after_a_slow_write() {
    let (url, feed) = (server().database(), RecordFeed::resuming());
    // With this trigger, a normal batch of two thousand rows takes 11 s.
    server().sql(
        &url,
        "CREATE TABLE t (seq bigint);
         CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.0052); RETURN NEW; END $$;
         CREATE TRIGGER slow BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION slow()",
    );
    (0..2_100).for_each(|_| feed.send(json!({})));
    let running = Node::new("slow").run(&spec(&feed, "f", &url, "t", json!({})));
    until(&url, "SELECT count(*), count(DISTINCT seq) FROM t", "2100|2100").await;
    (0..600).for_each(|_| feed.send(json!({})));
    until(&url, "SELECT count(*), count(DISTINCT seq) FROM t", "2700|2700").await;
    assert_eq!(running.failures(), [] as [String; 0]);
    let most =
        "SELECT max(rows) <= 300 FROM (SELECT count(*) AS rows FROM t WHERE seq > 2100 GROUP BY xmin::text) AS batches";
    assert_eq!(server().sql(&url, most), "t", "batches shrink");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_exceeds_the_statement_timeout_is_retried_in_smaller_batches() {
    let (url, feed) = (server().database(), RecordFeed::resuming());
    // Cancel any statement that runs for more than a second, as a pooler's `query_timeout` would.
    server().sql(
        &url,
        "CREATE TABLE t (seq bigint);
         CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             PERFORM pg_sleep(0.002);
             IF clock_timestamp() - statement_timestamp() > '1 s' THEN
                 RAISE EXCEPTION 'too long' USING ERRCODE = 'query_canceled'; END IF;
             RETURN NEW; END $$;
         CREATE TRIGGER f BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION f()",
    );
    (0..2_048).for_each(|_| feed.send(json!({})));
    let _running = Node::new("wall").run(&spec(&feed, "f", &url, "t", json!({})));
    until(&url, "SELECT count(*), count(DISTINCT seq) FROM t", "2048|2048").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flows_reconnect_once_an_unresponsive_database_recovers() {
    let (url, works) = (server().database(), Arc::new(AtomicBool::new(false)));
    // Like a load balancer in front of a hung server, the proxy accepts every connection. It only forwards those that
    // it accepts after `works` is set.
    let forwards = Arc::clone(&works);
    let proxy = FaultProxy::scripted(server().port(), move |link| {
        if forwards.load(Ordering::SeqCst) {
            return link.forward();
        }
        loop {
            link.receive()?;
        }
    });
    let (through, feed) = (proxy.url(&url), RecordFeed::resuming());
    feed.send(json!({}));
    let (node, mut running) = (Node::new("silent"), Vec::new());
    for flow in 0..5 {
        running.push(node.run(&spec(&feed, &format!("f{flow}"), &through, "t", json!({}))));
    }
    let silence = Duration::from_secs(size(7, 20) as u64);
    tokio::time::sleep(silence).await;
    works.store(true, Ordering::SeqCst);
    let start = Instant::now();
    until(&url, "SELECT count(*) FROM pg_class WHERE relname = 't'", "1").await;
    until(&url, "SELECT count(*) FROM t", "5").await;
    println!("figure: after {silence:?} of silence 5 of 5 flows stored {:.1?} later", start.elapsed());
    for flow in running {
        flow.stop().await;
    }
}
