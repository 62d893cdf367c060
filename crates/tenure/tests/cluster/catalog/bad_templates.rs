//! Three nodes run a catalog in which a tenth of the feeds are quiet or down. Five bad templates must each stop in
//! their first wave and be undone by one command. A good template must then reach every flow.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::{Duration, Instant},
};

use reqwest::Method;
use serde_json::{Value, json};
use tenure_fleet::{
    client::Api,
    documents,
    feeds::{FeedBehaviour, FeedPlan},
};
use tenure_testbed::{size::size, upstream::Upstream};
use tokio::{net::TcpSocket, task::spawn_blocking, time::sleep};

use crate::support::{
    cluster::{Bed, TIMEOUT, figure, until},
    person::{MARKER, command, customers, shows, write},
};

const FIRST_WAVE_FLOWS: usize = 4;
/// The number in the first flow's ID. All IDs have three digits, so they sort like the rows.
const FIRST_ID: usize = 100;
/// The number of records after which a [`FeedKind::Stopped`] feed sends nothing more.
const STOPPED_FEED_RECORDS: u64 = 10;
/// A feed counts as quiet after ten seconds without a record.
const QUIET_PERIOD: Duration = Duration::from_secs(11);
/// Maximum time for a rollout. The good template needs seven waves for 300 flows.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(300);
/// The column that the table lacks until the good template adds it.
const NEW_COLUMN: &str = "sent_at";

struct BadTemplate {
    name: &'static str,
    edit: fn(&mut Value),
    /// The code of the harm that must stop the rollout.
    harm: &'static str,
    /// What `catalog show` must print about the cause.
    cause: &'static str,
}

const BAD_TEMPLATES: [BadTemplate; 5] = [
    BadTemplate {
        name: "wrong pointer",
        edit: |flow| flow["sink"]["postgres"]["columns"]["price"]["at"] = json!("/prize"),
        harm: "empty_column",
        cause: "the column price",
    },
    BadTemplate {
        name: "wrong filter",
        edit: |flow| flow["codec"]["ndjson"]["where"] = json!({ "/type": "trade" }),
        harm: "filtered",
        cause: "filter out far more records",
    },
    BadTemplate {
        name: "wrong subscription",
        // The upstream accepts this subscription, but the feed is silent.
        edit: |flow| flow["params"]["feed"] = json!("f000"),
        harm: "fewer_records",
        cause: "store no records",
    },
    BadTemplate {
        name: "wrong table",
        edit: |flow| flow["sink"]["postgres"]["table"] = json!("trade"),
        harm: "other_table",
        cause: "4 flows now write to another table",
    },
    BadTemplate { name: "missing column", edit: map_new_column, harm: "down", cause: "has no column \"sent_at\"" },
];

fn map_new_column(flow: &mut Value) {
    flow["sink"]["postgres"]["columns"][NEW_COLUMN] = json!({ "at": "/at", "type": "bigint" });
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FeedKind {
    Resumable,
    /// The upstream ignores the position, and sends only new records.
    Live,
    /// The upstream accepts the subscription, but has never sent a record.
    Silent,
    /// The upstream has sent a few records, and keeps the connection open.
    Stopped,
    /// The upstream refuses connections.
    Down,
}

impl FeedKind {
    /// The first row is silent, so a wave that took the flows in order would include it.
    fn of_row(row: usize) -> FeedKind {
        match row % 30 {
            0 => FeedKind::Silent,
            10 => FeedKind::Stopped,
            20 => FeedKind::Down,
            _ if row % 2 == 1 => FeedKind::Live,
            _ => FeedKind::Resumable,
        }
    }

    fn is_busy(self) -> bool {
        matches!(self, FeedKind::Resumable | FeedKind::Live)
    }
}

struct Installation {
    bed: Bed,
    /// The name and the kind of each flow's feed, by the flow's ID.
    feeds: BTreeMap<String, (String, FeedKind)>,
    /// The catalog that works.
    catalog: Value,
    _stopped: Upstream,
    /// A port that is reserved, but on which nothing listens.
    _down: TcpSocket,
}

fn stopped_upstream() -> Upstream {
    Upstream::start(|mut client| {
        let hello = client.line();
        let words: Vec<&str> = hello.split_whitespace().collect();
        let ["SUBSCRIBE", feed, "FROM", position @ ..] = &words[..] else { return };
        let position: u64 = position.first().map_or(0, |it| it.parse().expect("a position"));
        for seq in position + 1..=STOPPED_FEED_RECORDS {
            client.send(format!("{}\n", json!({ "feed": feed, "seq": seq, "at": seq, "price": 1 })));
        }
        // The test lasts longer than the upstream's usual read timeout. The copy ends when the node disconnects.
        let mut stream = client.into_stream();
        stream.set_read_timeout(None).expect("no timeout");
        drop(io::copy(&mut stream, &mut io::sink()));
    })
}

/// Waits until the API's description of the catalog meets the condition, and returns it.
async fn wait_for_catalog(api: &Api, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let start = Instant::now();
    loop {
        let text = api.call(Method::GET, "/v1/catalogs/customers", None).await.unwrap_or_default();
        if let Some(view) = serde_json::from_str::<Value>(&text).ok().filter(&condition) {
            return view;
        }
        assert!(start.elapsed() < ROLLOUT_TIMEOUT, "timed out waiting until {what}: {text}");
        sleep(Duration::from_millis(200)).await;
    }
}

/// Returns the field `name` of every flow, by ID.
async fn of_each_flow(api: &Api, name: &str) -> BTreeMap<String, Value> {
    let mut values = BTreeMap::new();
    for id in api.flows().await.expect("the flows").into_keys() {
        let value = api.flow(&id).await.expect("the flow")[name].take();
        values.insert(id, value);
    }
    values
}

/// Returns the IDs of the flows whose field `name` no longer has the value in `before`.
async fn changed_flows(api: &Api, name: &str, before: &BTreeMap<String, Value>) -> Vec<String> {
    let now = of_each_flow(api, name).await;
    assert_eq!(now.len(), before.len());
    now.into_iter().filter(|(id, value)| before[id] != *value).map(|(id, _)| id).collect()
}

impl Installation {
    async fn start(count: usize) -> Installation {
        let mut bed = Bed::new(3, 0, &FeedPlan { rate: 2.0, live_feeds: count / 2, ..FeedPlan::new(count) }).await;
        let (stopped, down) = (stopped_upstream(), TcpSocket::new_v4().expect("a socket"));
        down.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let (mut rows, mut feeds) = (Vec::new(), BTreeMap::new());
        for row in 0..count {
            let (id, kind) = (FIRST_ID + row, FeedKind::of_row(row));
            // The feed server's last feeds are the live ones.
            let feed = if kind == FeedKind::Live { count - 1 - row / 2 } else { row / 2 };
            if kind == FeedKind::Silent {
                bed.server.misbehave(feed, FeedBehaviour::Silent);
            }
            let address = match kind {
                FeedKind::Resumable | FeedKind::Live | FeedKind::Silent => bed.server.address(),
                FeedKind::Stopped => stopped.address,
                FeedKind::Down => down.local_addr().expect("an address"),
            };
            let (name, key) = (bed.server.name(feed), format!("{MARKER}{id}"));
            rows.push(json!({ "feed_id": id, "feed": name, "port": address.port(), "api_key": key }));
            feeds.insert(format!("c.{id}"), (name.to_owned(), kind));
        }
        let tables = format!(
            "CREATE TABLE feeds AS SELECT *, text '127.0.0.1' AS host FROM json_to_recordset('{}')
                 AS r (feed_id int, feed text, port int, api_key text);
             CREATE ROLE writer LOGIN; GRANT CREATE ON SCHEMA public TO writer; GRANT SELECT ON feeds TO writer",
            json!(rows)
        );
        bed.postgres.sql(&bed.url, &tables);

        let url = json!({ "value": bed.url.replace("//postgres@", "//writer@") });
        let mut catalog = customers(&bed, json!({ "postgres": { "url": url, "query": "select * from feeds" } }));
        catalog["flow"]["sink"] = documents::postgres("PG_URL");
        catalog["flow"]["sink"]["postgres"]["url"] = url;
        write(&bed, "customers.json", &catalog);
        run(&bed, 0, "apply -f customers.json");
        let running = feeds.values().filter(|(_, kind)| *kind != FeedKind::Down).count();
        shows(&mut bed, json!({ "flows": count, "running": running })).await;
        let api = bed.api();
        for (id, _) in feeds.iter().filter(|(_, (_, kind))| *kind == FeedKind::Stopped) {
            until(&format!("{id} is quiet"), TIMEOUT, async || {
                let age = api.flow(id).await.unwrap_or_default()["state_for_ms"].as_u64();
                age.map(Duration::from_millis) > Some(QUIET_PERIOD)
            })
            .await;
        }
        Installation { bed, feeds, catalog, _stopped: stopped, _down: down }
    }

    /// Returns the coordinator, and another node.
    async fn nodes(&mut self) -> (usize, usize) {
        let start = Instant::now();
        loop {
            let name = self.bed.fleet.cluster().await.and_then(|cluster| cluster.coordinator);
            if let Some(coordinator) = name.and_then(|name| self.bed.fleet.number(&name)) {
                return (coordinator, (coordinator + 1) % self.bed.fleet.all().len());
            }
            assert!(start.elapsed() < TIMEOUT, "the cluster has no coordinator");
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until another node has replaced the killed coordinator, and then restarts the killed one.
    async fn restart_after_failover(&mut self, killed: usize) {
        let (api, name) = (self.bed.api(), self.bed.fleet.name(killed).to_owned());
        until("another node is the coordinator", TIMEOUT, async || {
            api.cluster().await.is_ok_and(|cluster| cluster.coordinator.is_some_and(|it| it != name))
        })
        .await;
        self.bed.start(killed).await;
    }

    /// Applies a catalog. If `kill_after` is set, kills the coordinator once it has changed that many flows. Returns
    /// the node that took the command.
    async fn apply(&mut self, catalog: &Value, kill_after: Option<usize>) -> usize {
        let (coordinator, node) = self.nodes().await;
        write(&self.bed, "customers.json", catalog);
        let output = run(&self.bed, node, "apply -f customers.json");
        assert!(output.contains("customers updated"), "{output}");
        if let Some(flows) = kill_after {
            let has_changed = |view: &Value| view["rollout"]["changed"].as_u64() >= Some(flows as u64);
            let view = wait_for_catalog(self.bed.fleet.api(node), "a wave is written", has_changed).await;
            assert_eq!(view["rollout"]["state"], "running", "the kill must come before the wave is judged");
            self.bed.kill(coordinator);
            self.restart_after_failover(coordinator).await;
        }
        node
    }

    /// Runs `catalog rollback`. Returns the node that took the command, and how long the command took.
    async fn roll_back(&mut self, kills: bool) -> (usize, Duration) {
        let ((coordinator, node), database) = (self.nodes().await, self.bed.database().await);
        if kills {
            // A rollback changes no flow until the coordinator has read the list.
            database.batch_execute("BEGIN; LOCK TABLE feeds").await.expect("the list is locked");
        }
        let mut rollback = command(&self.bed, node, "catalog rollback customers");
        let rollback = spawn_blocking(move || {
            let start = Instant::now();
            (rollback.output().expect("the command runs"), start.elapsed())
        });
        if kills {
            let has_begun = |view: &Value| view["rollout"]["state"] == "rolling_back";
            let view = wait_for_catalog(self.bed.fleet.api(node), "the rollback has begun", has_begun).await;
            self.bed.kill(coordinator);
            assert!(view["rollout"]["flows"].is_null() && !rollback.is_finished(), "the kill came too late: {view}");
            database.batch_execute("COMMIT").await.expect("the list is unlocked");
            self.restart_after_failover(coordinator).await;
        }
        let (output, took) = rollback.await.expect("the command has exited");
        assert!(output.status.success(), "{output:?}");
        (node, took)
    }

    /// Applies a bad template, and rolls it back. Returns the IDs of the flows that it has reached.
    async fn survive(&mut self, template: &BadTemplate, kills: bool) -> Vec<String> {
        let BadTemplate { name, edit, harm, cause } = *template;
        let (api, mut catalog) = (self.bed.api(), self.catalog.clone());
        let (specs, generations) = (of_each_flow(&api, "spec").await, of_each_flow(&api, "generation").await);
        edit(&mut catalog["flow"]);

        let start = Instant::now();
        let node = self.apply(&catalog, kills.then_some(FIRST_WAVE_FLOWS)).await;
        let api = self.bed.fleet.api(node).clone();
        let view = wait_for_catalog(&api, &format!("the {name} is stopped by the harm {harm}"), |view| {
            let mut harms = view["failed_wave"]["harms"].as_array().into_iter().flatten();
            view["rollout"]["state"] == "stopped" && harms.any(|it| it["code"] == harm)
        })
        .await;
        let stopped_after = start.elapsed();
        let wave = changed_flows(&api, "spec", &specs).await;
        assert!(wave.len() == FIRST_WAVE_FLOWS && wave.iter().all(|id| self.feeds[id].1.is_busy()), "{name}: {wave:?}");
        until(&format!("`catalog show` prints {cause:?}"), TIMEOUT, async || {
            let output = run(&self.bed, node, "catalog show customers");
            ["stopped, 4 of ", cause, "tenure catalog rollback customers"].iter().all(|words| output.contains(words))
        })
        .await;

        let (node, rollback) = self.roll_back(kills).await;
        let api = self.bed.fleet.api(node).clone();
        assert_eq!(changed_flows(&api, "spec", &specs).await, [""; 0], "{name}: these flows are not restored");
        assert_eq!(changed_flows(&api, "generation", &generations).await, wave, "{name}: no other flow is touched");
        self.wait_for_new_values("price").await;
        figure(format!(
            "{name}{}: {} of {} flows changed, stopped after {stopped_after:.1?} ({harm}: {}), rolled back in \
             {rollback:.1?}",
            if kills { ", coordinator killed twice" } else { "" },
            wave.len(),
            self.feeds.len(),
            view["wave_failure"].as_str().expect("a reason"),
        ));
        wave
    }

    async fn add_a_column(&mut self, kills: bool) {
        let (start, mut catalog) = (Instant::now(), self.catalog.clone());
        map_new_column(&mut catalog["flow"]);
        catalog["flow"]["sink"]["postgres"]["add_columns"] = json!(true);
        let node = self.apply(&catalog, kills.then_some(FIRST_WAVE_FLOWS + 1)).await;
        let api = self.bed.fleet.api(node).clone();
        wait_for_catalog(&api, "the good template is rolled out", |view| view["rollout"].is_null()).await;
        let (took, specs) = (start.elapsed(), of_each_flow(&api, "spec").await);
        let changed = specs.values().filter(|spec| spec["sink"]["postgres"]["columns"][NEW_COLUMN].is_object()).count();
        assert_eq!(changed, self.feeds.len());
        self.wait_for_new_values(NEW_COLUMN).await;
        // A wave may fail for a moment while its flows move to a restarted node.
        if !kills {
            let history = run(&self.bed, node, "catalog history customers");
            let (newer, _) = history.split_once("applied version").expect("a version");
            assert!(newer.contains("is rolled out") && !newer.contains("a wave failed"), "{history}");
        }
        let killed = if kills { ", coordinator killed" } else { "" };
        figure(format!("good template{killed}: {changed} of {} flows changed in {took:.1?}", self.feeds.len()));
    }

    /// Waits until every busy feed has a row that is produced from now on, with a value in `column`.
    async fn wait_for_new_values(&self, column: &str) {
        let (produced, database) = (self.bed.server.produced(), self.bed.database().await);
        let sql = format!("SELECT feed, max(seq) FROM trades WHERE {column} IS NOT NULL GROUP BY feed");
        until(&format!("every busy feed fills the column {column}"), TIMEOUT, async || {
            let rows = database.query(&sql, &[]).await.expect("the rows are read");
            let newest: BTreeMap<String, i64> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
            let mut busy = self.feeds.values().filter(|(_, kind)| kind.is_busy());
            busy.all(|(feed, _)| newest.get(feed).is_some_and(|seq| *seq as u64 > produced[feed]))
        })
        .await;
    }

    /// `waves` has the flows that each bad template has reached, by the code of its harm.
    async fn check_rows(&mut self, waves: &BTreeMap<&str, Vec<String>>) {
        // Filtered records advance the position, so only the wrong filter may cost a resumable feed any records.
        let resumable = self.feeds.iter().filter(|(_, (_, kind))| *kind == FeedKind::Resumable);
        let unfiltered = resumable.filter(|(id, _)| !waves["filtered"].contains(id));
        let complete: BTreeSet<String> = unfiltered.map(|(_, (feed, _))| feed.clone()).collect();
        self.bed.close(&complete).await;

        let sql = |query: &str| self.bed.postgres.sql(&self.bed.url, query);
        let duplicates = sql("SELECT count(*) - count(DISTINCT (feed, seq)) FROM trades");
        assert_eq!(duplicates, "0", "rows that are stored twice");
        let unpriced = sql("SELECT DISTINCT feed FROM trades WHERE price IS NULL");
        let is_excused = |feed: &str| waves["empty_column"].iter().any(|id| self.feeds[id].0 == feed);
        assert!(unpriced.lines().all(is_excused), "these feeds have rows without a price:\n{unpriced}");
        figure(format!(
            "{} rows, {duplicates} duplicates, {} rows of {} feeds without a price, {} resumable feeds complete",
            sql("SELECT count(*) FROM trades"),
            sql("SELECT count(*) FROM trades WHERE price IS NULL"),
            unpriced.lines().count(),
            complete.len(),
        ));
    }
}

/// Runs `tenure` against the given node, asserts that it succeeds, and returns its output.
fn run(bed: &Bed, node: usize, line: &str) -> String {
    let output = command(bed, node, line).output().expect("the command runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && !text.contains(MARKER), "tenure {line}: {text}");
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_bad_templates_stop_in_the_first_wave_and_a_good_one_reaches_all_flows() {
    // For each run: whether the coordinator is killed during each of the bad templates, and during the good one.
    let runs = match size(1, 2) {
        1 => vec![([true, false, false, true, false], true)],
        _ => vec![([false; 5], false), ([true; 5], true)],
    };
    for (kills, kills_in_good_template) in runs {
        let (mut installation, mut waves) = (Installation::start(size(60, 300)).await, BTreeMap::new());
        for (template, kills) in BAD_TEMPLATES.iter().zip(kills) {
            waves.insert(template.harm, installation.survive(template, kills).await);
        }
        installation.add_a_column(kills_in_good_template).await;
        installation.check_rows(&waves).await;
    }
}
