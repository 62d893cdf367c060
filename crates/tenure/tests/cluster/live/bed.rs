//! A cluster that reads live feeds, and writes to PostgreSQL as the ordinary role `writer`.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::live_feeds::LiveFeedServer;
use tokio::time::sleep;

use super::{Tally, tally::parse_rows};
use crate::support::cluster::{Bed, TIMEOUT, figure, until};

/// The column `n` records the order in which the rows were stored.
const CREATE_TABLE: &str =
    "CREATE TABLE trades (n bigserial, feed bigint, seq bigint, at bigint, received_at timestamptz, pad text)";

#[derive(Clone, Copy)]
pub(super) struct LivePlan {
    /// The role of each node.
    pub(super) roles: &'static [&'static str],
    /// Additional arguments for every node.
    pub(super) arguments: &'static [&'static str],
    pub(super) feeds: usize,
    /// Records per second and feed.
    pub(super) rate: f64,
    /// Whether the store is in the sink's database, instead of embedded.
    pub(super) is_store_in_database: bool,
}

impl Default for LivePlan {
    fn default() -> LivePlan {
        LivePlan { roles: &["all"], arguments: &[], feeds: 3, rate: 20.0, is_store_in_database: false }
    }
}

/// The flows are named `f000`, `f001` and so on, and write to the table `trades`. They do not use `bed.server`.
pub(super) struct LiveBed {
    pub(super) bed: Bed,
    pub(super) feeds: LiveFeedServer,
    pub(super) admin_url: String,
}

impl LiveBed {
    /// Starts the cluster with one flow per feed, and waits until each flow has stored a row.
    pub(super) async fn start(plan: LivePlan) -> LiveBed {
        let mut live = LiveBed::without_flows(plan).await;
        live.run(0..plan.feeds).await;
        live
    }

    pub(super) async fn without_flows(plan: LivePlan) -> LiveBed {
        let mut bed = Bed::without_nodes(plan.arguments, &FeedPlan::new(1));
        let admin_url = bed.url.clone();
        let database = admin_url.rsplit('/').next().expect("a database");
        let grants = format!("GRANT CREATE ON SCHEMA public TO writer; GRANT CREATE ON DATABASE {database} TO writer");
        bed.postgres.sql(&admin_url, &format!("CREATE ROLE writer LOGIN; {grants}; SET ROLE writer; {CREATE_TABLE}"));
        bed.url = admin_url.replace("//postgres@", "//writer@");
        bed.store = plan.is_store_in_database.then(|| bed.url.clone());
        for role in plan.roles {
            bed.add(role).await;
        }
        if !plan.is_store_in_database && !plan.roles.is_empty() {
            let servers = plan.roles.iter().filter(|role| **role != "worker").count();
            bed.fleet.voters(servers, TIMEOUT).await.expect("all servers vote");
        }
        LiveBed { bed, feeds: LiveFeedServer::start(plan.feeds, plan.rate), admin_url }
    }

    /// Returns the document of a feed's flow. It has no position, so nothing would hide a doubled record.
    pub(super) fn document(&self, feed: usize) -> Value {
        let number = |at| json!({ "at": at, "type": "bigint" });
        let columns = json!({
            "feed": number("/feed"), "seq": number("/seq"), "at": number("/at"), "received_at": { "meta": "received_at" },
        });
        json!({
            "id": format!("f{feed:03}"), "source": self.feeds.source(feed), "codec": { "ndjson": {} },
            "sink": { "postgres": { "url": { "env": "PG_URL" }, "table": "trades", "columns": columns } },
        })
    }

    /// Applies the flows of these feeds, and waits until they are evenly spread and each has stored a row.
    pub(super) async fn run(&mut self, feeds: Range<usize>) {
        self.apply(&Vec::from_iter(feeds.clone().map(|feed| self.document(feed)))).await;
        self.bed.even().await;
        let Range { start, end } = feeds;
        let count = format!("SELECT count(DISTINCT feed) FROM trades WHERE feed >= {start} AND feed < {end}");
        until("each flow has stored a row", TIMEOUT, || async { self.number(&count) == feeds.len() as u64 }).await;
    }

    pub(super) async fn apply(&mut self, documents: &[Value]) {
        let applied = self.bed.api().with_timeout(TIMEOUT).apply(documents).await.expect("the flows are applied");
        assert_eq!(applied.failed, 0, "{:?}", applied.outcomes);
    }

    /// Runs SQL in the sink's database as the superuser.
    pub(super) fn sql(&self, sql: &str) -> String {
        self.bed.postgres.sql(&self.admin_url, sql)
    }

    /// Returns the result of a query for one number, or 0 if it is NULL.
    pub(super) fn number(&self, sql: &str) -> u64 {
        self.sql(&format!("SELECT coalesce(({sql}), 0)::bigint")).parse().expect("a number")
    }

    /// Waits until each feed that has ever had a reader has sent `records` more records.
    pub(super) async fn wait_for_records(&self, records: u64) {
        let before = self.feeds.counts();
        until(&format!("each feed has sent {records} more records"), TIMEOUT, || async {
            let mut feeds = self.feeds.counts().into_iter().zip(&before);
            feeds.all(|(now, before)| now.connections == 0 || now.sent >= before.sent + records)
        })
        .await;
    }

    /// Waits until the flow's write or claim has failed because the database is down.
    pub(super) async fn wait_for_failure(&self, flow: &str) {
        until(&format!("{flow} cannot reach its sink"), TIMEOUT, || async {
            let view = self.bed.fleet.api(0).flow(flow).await.unwrap_or_default();
            view["state"] != "running" && view["last_error"]["code"] == "sink_unreachable"
        })
        .await;
    }

    /// Compares the table with what the feeds have sent so far.
    pub(super) fn tally(&self) -> Tally {
        let total = |aggregate: &str, table: &str| {
            let exists = !self.sql(&format!("SELECT to_regclass('{table}')")).is_empty();
            if exists { self.number(&format!("SELECT {aggregate} FROM {table}")) } else { 0 }
        };
        let rows = parse_rows(&self.sql("SELECT feed, seq FROM trades ORDER BY n"));
        let error = self.number("SELECT max(abs(date_part('epoch', received_at) * 1000 - at)) FROM trades");
        Tally {
            dropped: total("sum(missing)", "tenure_gaps"),
            rejected: total("count(*)", "tenure_rejected"),
            arrival_error: Duration::from_millis(error),
            ..Tally::of(&self.feeds.counts(), rows)
        }
    }

    /// Stops the feeds, waits until every sent record is stored or counted, and prints the tally.
    pub(super) async fn finish(&self, situation: &str) -> Tally {
        self.finish_when(situation, |tally| tally.lost() <= 0).await
    }

    /// Like [`LiveBed::finish`], but waits until `is_done`.
    pub(super) async fn finish_when(&self, situation: &str, is_done: impl Fn(&Tally) -> bool) -> Tally {
        self.feeds.stop_production();
        let start = Instant::now();
        loop {
            let tally = self.tally();
            if is_done(&tally) {
                figure(format!("{situation}: {tally}"));
                return tally;
            }
            assert!(start.elapsed() < TIMEOUT, "timed out waiting for the records; {situation}: {tally}");
            sleep(Duration::from_secs(1)).await;
        }
    }
}
