//! Promotes a PostgreSQL replica that lacks the latest commits.

use std::time::Duration;

use serde_json::{Value, json};
use tenure_testbed::{feed::RecordFeed, server::Postgres};

use crate::support::{
    cluster::figure,
    node::{Node, increasing, ingest, records},
};

/// A node whose flows write to a primary with a streaming replica. Each flow has a table with the flow's name.
struct Replicated {
    node: Node,
    primary: Postgres,
    replica: Postgres,
    /// The URL of the database on the current primary.
    url: String,
    feeds: Vec<(&'static str, RecordFeed)>,
}

impl Replicated {
    async fn start() -> Replicated {
        let primary = Postgres::start();
        let (url, replica) = (primary.database(), primary.standby());
        let both = url.replace(&address(&primary), &format!("{},{}", address(&primary), address(&replica)));
        Replicated { node: Node::start_with(&[("PG_URL", &both)], "").await, primary, replica, url, feeds: Vec::new() }
    }

    async fn apply(&self, id: &str, source: Value, ndjson: Value, mut sink: Value) {
        self.sql(&format!("CREATE TABLE {id} (seq bigint)"));
        (sink["url"], sink["table"]) = (json!({ "env": "PG_URL" }), json!(id));
        sink["columns"] = json!({ "seq": "/seq" });
        let flow = json!({ "id": id, "source": source, "codec": { "ndjson": ndjson }, "sink": { "postgres": sink } });
        self.node.apply(&flow).await;
    }

    async fn add_resuming(&mut self, id: &'static str, sink: Value) {
        let feed = RecordFeed::resuming();
        self.apply(id, feed.upstream.tcp(), increasing(), sink).await;
        self.feeds.push((id, feed));
    }

    async fn add_live(&mut self, id: &'static str, ndjson: Value, sink: Value) {
        let feed = RecordFeed::live();
        self.apply(id, json!({ "tcp": { "address": feed.upstream.address.to_string() } }), ndjson, sink).await;
        self.node.until("the live feed is read", async || feed.subscriptions() > 0).await;
        self.feeds.push((id, feed));
    }

    fn sql(&self, sql: &str) -> String {
        self.primary.sql(&self.url, sql)
    }

    /// Sends records on the feeds whose names contain `part`, and waits until the last of them is stored.
    async fn send(&self, part: &str, count: usize) {
        let feeds = || self.feeds.iter().filter(|(id, _)| id.contains(part));
        feeds().for_each(|(_, feed)| (0..count).for_each(|_| feed.send(json!({}))));
        for (id, feed) in feeds() {
            self.expect(&format!("SELECT max(seq) FROM {id}"), &feed.sent().to_string()).await;
        }
    }

    async fn expect(&self, query: &str, result: &str) {
        self.node.until(&format!("`{query}` returns {result}"), async || self.sql(query) == result).await;
    }

    fn stop_replication(&self) {
        self.replica.catch_up_with(&self.primary);
        self.replica.stop_following();
    }

    fn fail_over(&mut self) {
        self.primary.kill9();
        self.replica.promote();
        self.url = self.url.replace(&address(&self.primary), &address(&self.replica));
    }

    /// Waits until a table has this many rows, all of which differ.
    async fn expect_rows(&self, table: &str, rows: usize) {
        self.expect(&format!("SELECT count(*), count(DISTINCT seq) FROM {table}"), &format!("{rows}|{rows}")).await;
    }

    /// Waits until the flow's rewinds have these verdicts and numbers of missing records.
    async fn expect_rewinds(&self, flow: &str, verdicts: &str) {
        let rewinds = format!("tenure_gaps WHERE flow = '{flow}' AND reason = 'sink_rewound'");
        self.expect(&format!("SELECT records, missing FROM {rewinds} ORDER BY started_at"), verdicts).await;
    }
}

fn address(server: &Postgres) -> String {
    format!("127.0.0.1:{}", server.port())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_lag_loses_no_record_of_a_resuming_quiet_live_or_webhook_flow() {
    let (mut bed, packed) = (Replicated::start().await, || json!({ "commits": "packed" }));
    bed.apply("f", ingest(), json!({}), json!({})).await;
    bed.add_resuming("busy_resuming", json!({})).await;
    bed.add_resuming("quiet_resuming", json!({})).await;
    bed.add_resuming("quiet_packed", packed()).await;
    bed.add_live("busy_live", increasing(), json!({})).await;
    bed.add_live("busy_live_packed", json!({}), packed()).await;
    bed.add_live("quiet_live", json!({}), json!({})).await;
    bed.add_live("unaffected_packed", json!({}), packed()).await;
    for _ in 0..2 {
        bed.send("", 10).await;
    }
    bed.expect("SELECT seq FROM tenure_flow_fence WHERE flow = 'f'", "0").await;

    // The replica gets none of the webhook's batches.
    bed.stop_replication();
    for part in ["busy", "quiet", "busy", "quiet"] {
        bed.send(part, 10).await;
    }
    assert_eq!(bed.node.post(records(1..=40)).await.0, 204);
    bed.fail_over();

    bed.send("busy", 10).await;
    bed.expect_rows("f", 40).await;
    for (id, feed) in &bed.feeds {
        bed.expect_rows(id, feed.sent()).await;
    }
    bed.expect_rewinds("busy_resuming", "replayed|").await;
    bed.expect_rewinds("quiet_resuming", "replayed|").await;
    bed.expect_rewinds("f", "replayed|").await;
    bed.expect_rewinds("busy_live", "delayed|").await;
    bed.expect_rewinds("quiet_live", "delayed|").await;
    assert_eq!(bed.sql("SELECT count(*) FROM tenure_gaps WHERE records = 'missing' OR reason = 'fenced'"), "0");
    assert_eq!(bed.sql("SELECT reason FROM tenure_gaps WHERE flow = 'unaffected_packed'"), "first_start");
    let sent = 40 + bed.feeds.iter().map(|(_, feed)| feed.sent()).sum::<usize>();
    figure(format!("{sent} records sent to 8 flows, of which the replica lacked 160: 0 lost, 0 doubled"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lag_of_two_minutes_is_counted_exactly_although_all_feeds_are_quiet() {
    let mut bed = Replicated::start().await;
    bed.add_resuming("resuming", json!({})).await;
    bed.add_live("f", json!({ "position": { "at": "/seq", "order": "consecutive" } }), json!({})).await;
    bed.send("", 10).await;
    bed.stop_replication();
    bed.send("", 100).await;
    // The node keeps copies for 30 seconds, so these records are then only on the primary.
    tokio::time::sleep(Duration::from_secs(120)).await;
    bed.send("", 25).await;
    bed.fail_over();

    bed.expect_rows("resuming", 135).await;
    bed.expect_rows("f", 35).await;
    bed.send("f", 5).await;
    bed.expect_rewinds("f", "missing|100\ndelayed|").await;
    assert_eq!(bed.node.reports("100 records went missing").await["code"], "records_missing");
    let (_, history) = bed.node.cli("flow history f");
    assert!(history.contains("Sink lost commits (sink_rewound)") && history.contains("100 missing"), "{history}");
    figure(format!("the history of a live feed after a lag of two minutes:\n{history}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_live_flow_that_was_suspended_during_the_failover_reports_its_lost_commits() {
    let mut bed = Replicated::start().await;
    bed.add_live("f", json!({}), json!({})).await;
    bed.send("f", 10).await;
    bed.stop_replication();
    bed.send("f", 10).await;
    assert_eq!(bed.node.cli("flow suspend f").0, 0);
    bed.fail_over();
    // The new process has no copies of the commits.
    bed.node.restart_as(bed.node.plan.program.clone()).await;

    assert_eq!(bed.node.cli("flow resume f").0, 0);
    bed.node.until("the flow warns", async || bed.node.view().await["reason"]["code"] == "records_missing").await;
    bed.expect("SELECT reason FROM tenure_gaps WHERE records = 'missing'", "sink_rewound").await;
}
