//! Tests PostgreSQL with a standby server. In one case, a synchronous standby is missing. In the other, the connection
//! string lists both servers and the primary fails over.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use serde_json::json;
use tenure_testbed::{feed::RecordFeed, server::Postgres};

use super::harness::{Node, spec, until};

#[tokio::test(flavor = "multi_thread")]
async fn flows_share_one_claim_statement_while_postgres_waits_for_a_synchronous_replica() {
    let server = Arc::new(tokio::task::spawn_blocking(Postgres::start).await.unwrap());
    let (url, node) = (server.database(), Node::new("away"));
    let sql = async |sql: &'static str| {
        let (server, url) = (server.clone(), url.clone());
        tokio::task::spawn_blocking(move || server.sql(&url, sql)).await.unwrap()
    };
    sql("CREATE TABLE t (flow text, seq bigint)").await;
    // The first flow creates Tenure's own tables in the database.
    let first = RecordFeed::resuming();
    first.send(json!({"flow": "f"}));
    let mut running = vec![node.run(&spec(&first, "f", &url, "t", json!({"flow": "/flow"})))];
    until(&url, "SELECT count(*) FROM t", "1").await;
    let primary = server.clone();
    tokio::task::spawn_blocking(move || primary.require_standbys("nobody")).await.unwrap();
    let feeds = [(); 20].map(|()| RecordFeed::resuming());
    for (flow, feed) in feeds.iter().enumerate() {
        let id = format!("g{flow}");
        feed.send(json!({"flow": id}));
        running.push(node.run(&spec(feed, &id, &url, "t", json!({"flow": "/flow"}))));
    }
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    // Wait 12 s, which is longer than the claim timeout. Exactly one claim must then be waiting on the database server.
    // A second one would show that the node timed out and retried.
    let has_waited = format!("{waiting} AND now() - query_start > '12 s'");
    until(&url, &has_waited, "1").await;
    assert_eq!(sql(waiting).await, "1", "all flows share one claim statement");
    sql("ALTER SYSTEM RESET synchronous_standby_names").await;
    sql("SELECT pg_reload_conf()").await;
    let all = "SELECT count(*), count(DISTINCT flow) FROM t";
    until(&url, all, "21|21").await;
    for flow in running {
        assert_eq!(flow.failures(), [""; 0]);
        flow.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_postgres_failover_leaves_every_row_stored_exactly_once() {
    let (primary, standby, direct) = tokio::task::spawn_blocking(|| {
        let primary = Postgres::start();
        let direct = primary.database();
        let standby = primary.standby();
        // From here on, a commit only returns once the standby has it too.
        primary.require_standbys("*");
        (Arc::new(primary), Arc::new(standby), direct)
    })
    .await
    .unwrap();
    let name = direct.rsplit_once('/').unwrap().1;
    let url = format!("postgres://postgres@127.0.0.1:{},127.0.0.1:{}/{name}", primary.port(), standby.port());
    let after = format!("postgres://postgres@127.0.0.1:{}/{name}", standby.port());
    let (feed, over) = (Arc::new(RecordFeed::resuming()), Arc::new(AtomicBool::new(false)));
    let (producer, ended) = (feed.clone(), over.clone());
    let producing = tokio::spawn(async move {
        while !ended.load(Ordering::SeqCst) {
            producer.send(json!({}));
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    });
    let running = Node::new("failover").run(&spec(&feed, "f", &url, "t", json!({})));
    until(&direct, "SELECT count(*) FROM pg_class WHERE relname = 't'", "1").await;
    until(&direct, "SELECT count(*) > 300 FROM t", "t").await;
    let taken_over = standby.clone();
    tokio::task::spawn_blocking(move || {
        primary.kill9();
        taken_over.promote();
    })
    .await
    .unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    over.store(true, Ordering::SeqCst);
    producing.await.unwrap();
    let sent = feed.sent();
    until(&after, "SELECT count(*), count(DISTINCT seq) FROM t", &format!("{sent}|{sent}")).await;
    println!("figure: {sent} records sent, {sent} stored by the standby, 0 lost, 0 duplicated");
    running.stop().await;
}
