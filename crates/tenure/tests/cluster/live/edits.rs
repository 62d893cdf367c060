//! Edits of a live flow's timeouts and of its source.

use rustix::process::Signal;
use serde_json::json;
use tenure_testbed::{feed::RecordFeed, upstream::Upstream};

use super::{LiveBed, LivePlan};
use crate::support::cluster::{LONG_SESSIONS, TIMEOUT, program, released, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edited_reconnect_timeout_reopens_hanging_feeds_and_leaves_a_working_feed_connected() {
    let mut live = LiveBed::start(LivePlan { arguments: LONG_SESSIONS, feeds: 1, ..LivePlan::default() }).await;
    let upstreams = [(); 2].map(|()| {
        Upstream::start(|mut client| {
            let record = format!("{{\"seq\":{}}}\n", client.number + 1);
            client.send(record).wait();
        })
    });
    let mut flows = [0, 1, 2].map(|feed| live.document(feed));
    for (flow, upstream) in flows[1..].iter_mut().zip(&upstreams) {
        (flow["source"], flow["sink"]["postgres"]["table"]) = (upstream.tcp(), json!("hanging"));
    }
    // The first of these feeds resumes, and the second one is live.
    flows[1]["codec"]["ndjson"]["position"] = json!("/seq");
    flows[2]["source"]["tcp"]["hello"] = json!("GO\n");
    live.sql("SET ROLE writer; CREATE TABLE hanging (LIKE trades INCLUDING DEFAULTS)");
    live.apply(&flows).await;
    until("both feeds hang", TIMEOUT, || async { live.number("SELECT count(*) FROM hanging") == 2 }).await;

    for (flow, timeout) in flows.iter_mut().zip(["1h", "1s", "1s"]) {
        flow["supervision"] = json!({ "freshness": timeout, "reconnect": timeout });
    }
    live.apply(&flows).await;
    // A restart alone would open one connection at most.
    until("both feeds are reopened twice", TIMEOUT, || async { upstreams.iter().all(|it| it.connections() >= 3) })
        .await;
    live.finish("an edit of the timeouts").await.assert_intact();
}

/// The backlog passes through a node of release 0.5.0, and through that node's spool, before it is stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edit_of_the_source_during_an_outage_loses_no_records_beside_release_0_5_0() {
    const WORKER: usize = 1;
    let mut live = LiveBed::without_flows(LivePlan { roles: &["server", "worker"], ..LivePlan::default() }).await;
    let (first, second) = (RecordFeed::live(), RecordFeed::live());
    let send_first = || first.append(|n| json!({ "trades": [{ "n": n }] }).to_string());
    let document = |feed: &RecordFeed, each: &str, seq: &str| {
        let mut flow = live.document(0);
        flow["source"] = feed.upstream.tcp();
        flow["source"]["tcp"]["hello"] = json!("GO\n");
        flow["codec"]["ndjson"]["each"] = json!(each);
        flow["sink"]["postgres"]["columns"] = json!({ "seq": seq });
        flow
    };
    let (original, edited) = (document(&first, "/trades", "/n"), document(&second, "/data", "/seq"));
    let wait_for_backlog = async |live: &LiveBed, node: usize, records: f64| {
        until(&format!("node {node} has a backlog of {records} records"), TIMEOUT, async || {
            live.bed.fleet.api(node).metric("tenure_backlog_records").await.is_ok_and(|it| it == Some(records))
        })
        .await;
    };
    live.apply(&[original]).await;
    until("the first feed has a reader", TIMEOUT, || async { first.subscriptions() == 1 }).await;
    send_first();
    until("a record is stored", TIMEOUT, || async { live.number("SELECT count(*) FROM trades") == 1 }).await;

    live.bed.postgres.stop();
    (0..200).for_each(|_| send_first());
    wait_for_backlog(&live, WORKER, 200.0).await;
    live.apply(&[edited]).await;
    until("the second feed has a reader", TIMEOUT, || async { second.subscriptions() == 1 }).await;
    (0..50).for_each(|_| second.append(|n| json!({ "data": [{ "seq": 201 + n }] }).to_string()));
    wait_for_backlog(&live, WORKER, 250.0).await;

    let old = live.bed.plan("worker");
    live.bed.fleet.plan_mut(old).program = released("0.5.0");
    live.bed.start(old).await;
    live.bed.end(WORKER, Signal::TERM).await;
    wait_for_backlog(&live, old, 250.0).await;
    // An upgrade on the same disk.
    live.bed.kill(old);
    live.bed.fleet.plan_mut(old).program = program();
    live.bed.start(old).await;
    wait_for_backlog(&live, old, 250.0).await;

    live.bed.postgres.start_again();
    until("all records are stored", TIMEOUT, || async { live.number("SELECT count(*) FROM trades") >= 251 }).await;
    assert_eq!(live.sql("SELECT count(*), count(DISTINCT seq), min(seq), max(seq) FROM trades"), "251|251|1|251");
}
