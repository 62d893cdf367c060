//! A cluster that runs several variants of a live flow side by side.

use std::{
    ops::Range,
    path::PathBuf,
    time::{Duration, Instant},
};

use reqwest::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_testbed::live_feeds::{LiveFeedCounts, LiveFeedRules};
use tokio::time::sleep;

use super::{
    super::{LiveBed, LivePlan},
    Losses,
};
use crate::support::cluster::{LONG_SESSIONS, TIMEOUT, figure, program, until};

/// The cluster counts as settled once nothing has changed for this long.
const STABLE_PERIOD: Duration = Duration::from_millis(1500);
/// Moving hundreds of flows takes a while on a busy machine.
const SETTLE_TIMEOUT: Duration = TIMEOUT.saturating_mul(2);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The shortest `continuity.settle`, which keeps the overlaps short.
const SHORT_SETTLE: &str = "3s";

/// A query of `trades` also returns the rows of `keyed`.
const CREATE_TABLES: &str = "SET ROLE writer; CREATE INDEX ON trades (feed, seq); \
                             CREATE TABLE keyed (UNIQUE (feed, seq)) INHERITS (trades)";

/// Each mode covers the events that the previous one covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mode {
    /// The document has no `continuity`.
    Plain,
    Overlap,
    Standby,
}

/// How a flow recognises a record that is already stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Repeats {
    Position,
    Key,
    /// The flow has neither, and compares the sequences of its connections' records.
    Sequence,
}

impl Repeats {
    pub(super) const ALL: &[Repeats] = &[Repeats::Position, Repeats::Key, Repeats::Sequence];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Variant {
    pub(super) mode: Mode,
    pub(super) repeats: Repeats,
}

impl Variant {
    /// Returns `count` flows with a position and `count` flows with a key, for each of `modes`.
    pub(super) fn each(modes: &[Mode], count: usize) -> Vec<Variant> {
        Variant::combine(modes, &[Repeats::Position, Repeats::Key], count)
    }

    /// Returns `count` flows for each combination of `modes` and `repeats`.
    pub(super) fn combine(modes: &[Mode], repeats: &[Repeats], count: usize) -> Vec<Variant> {
        let with_mode = |&mode: &Mode| repeats.iter().map(move |&repeats| Variant { mode, repeats });
        modes.iter().flat_map(with_mode).flat_map(|variant| vec![variant; count]).collect()
    }
}

/// Flow `n` reads feed `n`, over TCP if `n` is even and otherwise over a WebSocket.
pub(super) struct ContinuityBed {
    pub(super) live: LiveBed,
    pub(super) variants: Vec<Variant>,
    /// The binary of the nodes that are added from now on.
    pub(super) program: PathBuf,
    /// Whether the documents omit `continuity.settle`.
    pub(super) has_default_settle: bool,
}

impl ContinuityBed {
    /// Starts the database and the feeds, which produce `rate` records per second each.
    pub(super) async fn without_nodes(variants: Vec<Variant>, rate: f64) -> ContinuityBed {
        ContinuityBed::with_arguments(&[], variants, rate).await
    }

    /// Like [`ContinuityBed::without_nodes`], but passes `arguments` to every node that is added later.
    pub(super) async fn with_arguments(
        arguments: &'static [&'static str],
        variants: Vec<Variant>,
        rate: f64,
    ) -> ContinuityBed {
        let plan = LivePlan { roles: &[], arguments, feeds: variants.len(), rate, ..LivePlan::default() };
        let live = LiveBed::without_flows(plan).await;
        live.sql(CREATE_TABLES);
        (0..variants.len()).for_each(|feed| live.feeds.set_rules(feed, LiveFeedRules::DISTANT));
        ContinuityBed { live, variants, program: program(), has_default_settle: false }
    }

    pub(super) async fn without_flows(roles: &[&str], variants: Vec<Variant>, rate: f64) -> ContinuityBed {
        let mut bed = ContinuityBed::without_nodes(variants, rate).await;
        bed.add_nodes(roles).await;
        bed
    }

    /// Like [`ContinuityBed::without_flows`], but a busy machine cannot end a node's session.
    pub(super) async fn with_long_sessions(roles: &[&str], variants: Vec<Variant>, rate: f64) -> ContinuityBed {
        let mut bed = ContinuityBed::with_arguments(LONG_SESSIONS, variants, rate).await;
        bed.add_nodes(roles).await;
        bed
    }

    /// Starts the cluster and its flows, and waits until it has settled.
    pub(super) async fn start(roles: &[&str], variants: Vec<Variant>, rate: f64) -> ContinuityBed {
        let mut bed = ContinuityBed::without_flows(roles, variants, rate).await;
        bed.run().await;
        bed
    }

    /// Starts the cluster's first nodes.
    pub(super) async fn add_nodes(&mut self, roles: &[&str]) {
        for role in roles {
            self.add_node(role).await;
        }
        if self.live.bed.store.is_none() {
            let servers = roles.iter().filter(|role| **role != "worker").count();
            self.live.bed.fleet.voters(servers, TIMEOUT).await.expect("all servers vote");
        }
    }

    pub(super) async fn add_node(&mut self, role: &str) -> usize {
        let node = self.live.bed.plan(role);
        self.live.bed.fleet.plan_mut(node).program.clone_from(&self.program);
        self.live.bed.start(node).await;
        node
    }

    pub(super) fn id(feed: usize) -> String {
        format!("f{feed:03}")
    }

    pub(super) fn feeds(&self) -> Range<usize> {
        0..self.variants.len()
    }

    pub(super) fn document(&self, feed: usize) -> Value {
        let (mut document, Variant { mode, repeats }) = (self.live.document(feed), self.variants[feed]);
        if feed % 2 == 1 {
            document["source"] = self.live.feeds.websocket_source(feed);
        }
        match repeats {
            Repeats::Position => {
                document["codec"]["ndjson"]["position"] = json!({ "at": "/seq", "order": "increasing" })
            }
            Repeats::Key => {
                document["sink"]["postgres"]["table"] = json!("keyed");
                document["sink"]["postgres"]["on_conflict"] = json!("skip");
            }
            Repeats::Sequence => {}
        }
        match mode {
            Mode::Plain => return document,
            Mode::Overlap => document["continuity"] = json!({ "mode": "overlap" }),
            Mode::Standby => document["continuity"] = json!({ "mode": "standby" }),
        }
        if repeats == Repeats::Sequence {
            document["continuity"]["repeats"] = json!("sequence");
        }
        if !self.has_default_settle {
            document["continuity"]["settle"] = json!(SHORT_SETTLE);
        }
        document
    }

    /// Applies the document of each feed, after passing it to `edit`.
    pub(super) async fn apply(&mut self, edit: impl Fn(usize, &mut Value)) {
        let mut documents = Vec::from_iter(self.feeds().map(|feed| self.document(feed)));
        documents.iter_mut().enumerate().for_each(|(feed, document)| edit(feed, document));
        self.live.apply(&documents).await;
    }

    /// Applies all flows, and waits until each standby mirrors its holder and the cluster has settled.
    pub(super) async fn run(&mut self) {
        self.apply(|_, _| {}).await;
        self.wait_for_delivery("mirrored").await;
        self.settle().await;
    }

    /// Waits until each flow with a standby has found out that its upstream has this kind of delivery.
    pub(super) async fn wait_for_delivery(&mut self, delivery: &str) {
        let api = self.live.bed.api();
        for id in self.feeds().filter(|feed| self.variants[*feed].mode == Mode::Standby).map(ContinuityBed::id) {
            let is_known = || async { api.flow(&id).await.is_ok_and(|it| it["continuity"]["delivery"] == delivery) };
            until(&format!("the delivery of {id} is {delivery}"), SETTLE_TIMEOUT, is_known).await;
        }
    }

    /// Returns the API's entry for each feed's flow, or `None` if the list is unavailable or incomplete.
    async fn try_flows(&mut self) -> Option<Vec<Value>> {
        let body = self.live.bed.api().call(Method::GET, "/v1/flows?limit=1000", None).await.ok()?;
        let Value::Array(mut flows) = serde_json::from_str::<Value>(&body).ok()?["flows"].take() else { return None };
        // A test may add other flows, whose IDs come later.
        flows.truncate(self.variants.len());
        (flows.len() == self.variants.len()).then_some(flows)
    }

    /// Polls the flows until `is_done` accepts each feed's entry, and returns the entries.
    pub(super) async fn until_each(&mut self, what: &str, is_done: impl Fn(usize, &Value) -> bool) -> Vec<Value> {
        let (start, mut pending) = (Instant::now(), Value::Null);
        loop {
            self.live.bed.fleet.check().expect("no node has exited");
            if let Some(flows) = self.try_flows().await {
                let Some(feed) = self.feeds().find(|feed| !is_done(*feed, &flows[*feed])) else { return flows };
                pending = flows[feed].clone();
            }
            assert!(start.elapsed() < SETTLE_TIMEOUT, "timed out waiting until {what}: {pending}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the upstream until `is_done` accepts each feed's counts.
    pub(super) async fn until_each_feed(&self, what: &str, is_done: impl Fn(usize, LiveFeedCounts) -> bool) {
        let start = Instant::now();
        loop {
            let counts = self.live.feeds.counts();
            if self.feeds().all(|feed| is_done(feed, counts[feed])) {
                return;
            }
            assert!(start.elapsed() < TIMEOUT, "timed out waiting until {what}: {counts:?}\n{}", self.live.tally());
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until every flow runs, every standby is ready, no other connection is open, and nothing moves.
    pub(super) async fn settle(&mut self) -> Vec<Value> {
        let (start, mut stable_since, mut previous) = (Instant::now(), Instant::now(), Vec::new());
        loop {
            let awake = self.live.bed.fleet.awake();
            let names = Vec::from_iter(awake.into_iter().map(|node| json!(self.live.bed.fleet.name(node))));
            let has_standby = Vec::from_iter(self.variants.iter().map(|variant| variant.mode == Mode::Standby));
            let is_ready = |feed: usize, flow: &Value| {
                let is_covered = flow["standby"]["ready"] == true && names.contains(&flow["standby"]["node"]);
                flow["state"] == "running" && names.contains(&flow["node"]) && (is_covered || !has_standby[feed])
            };
            let flows = self.until_each("all flows run and all standbys are ready", is_ready).await;
            let counts = self.live.feeds.counts();
            let stray = self.feeds().find(|feed| counts[*feed].readers != 1 + usize::from(has_standby[*feed]));
            let state =
                Vec::from_iter(self.feeds().map(|feed| (flows[feed]["token"].clone(), counts[feed].connections)));
            if stray.is_some() || state != previous {
                (stable_since, previous) = (Instant::now(), state);
            } else if stable_since.elapsed() >= STABLE_PERIOD {
                return flows;
            }
            let example = stray.map(|feed| (counts[feed], flows[feed].to_string()));
            assert!(start.elapsed() < SETTLE_TIMEOUT, "flows keep moving or have stray connections: {example:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until `node` holds a flow, and then until the cluster has settled.
    pub(super) async fn settle_with(&mut self, node: usize) {
        let (start, name) = (Instant::now(), self.live.bed.fleet.name(node).to_owned());
        while !self.settle().await.iter().any(|flow| flow["node"] == name) {
            assert!(start.elapsed() < SETTLE_TIMEOUT, "no flow has moved to {name}");
        }
    }

    /// Waits until no flow is assigned to `node`.
    pub(super) async fn wait_for_failover(&mut self, node: usize) {
        let name = self.live.bed.fleet.name(node).to_owned();
        self.until_each(&format!("all flows have left {name}"), |_, flow| flow["node"] != name).await;
    }

    /// Returns the node that holds a feed's flow, once the cluster has settled.
    pub(super) async fn holder_of(&mut self, feed: usize) -> usize {
        let (flows, fleet) = (self.settle().await, &self.live.bed.fleet);
        fleet.all().find(|node| flows[feed]["node"] == fleet.name(*node)).expect("a node of the fleet")
    }

    pub(super) async fn restart_flows(&mut self) {
        for feed in self.feeds() {
            self.live.bed.api().tell(&ContinuityBed::id(feed), "restart").await.expect("the restart is accepted");
        }
    }

    /// Requests a move, as `tenure flow move` does.
    pub(super) async fn request_move(&mut self, feed: usize, to: &str) {
        let path = format!("/v1/flows/{}/move", ContinuityBed::id(feed));
        let body = Some(("application/json", json!({ "to": to }).to_string()));
        self.live.bed.api().call(Method::POST, &path, body).await.expect("the move is accepted");
    }

    /// Moves all flows to one node. This can take several rounds, because the others may leave it for balance.
    pub(super) async fn gather_on(&mut self, node: &str) {
        let start = Instant::now();
        loop {
            let flows = self.settle().await;
            let elsewhere = Vec::from_iter(self.feeds().filter(|feed| flows[*feed]["node"] != node));
            if elsewhere.is_empty() {
                return;
            }
            assert!(start.elapsed() < SETTLE_TIMEOUT, "the flows of the feeds {elsewhere:?} are not on {node}");
            for feed in elsewhere {
                self.request_move(feed, node).await;
            }
        }
    }

    /// Stops a node with SIGTERM and starts it again. Returns how long it took to exit.
    pub(super) async fn restart_node(&mut self, node: usize) -> Duration {
        let start = Instant::now();
        self.live.bed.end(node, Signal::TERM).await;
        let shutdown = start.elapsed();
        self.live.bed.start(node).await;
        shutdown
    }

    /// Starts a new worker for each running one, and then sends SIGTERM to all old ones at once, as Amazon ECS does.
    /// The first node must be the only server.
    pub(super) async fn replace_workers(&mut self) {
        let old = self.live.bed.fleet.awake().split_off(1);
        for _ in &old {
            self.add_node("worker").await;
        }
        let fleet = &mut self.live.bed.fleet;
        old.iter().for_each(|node| fleet.signal(*node, Signal::TERM).expect("the signal is sent"));
        for node in old {
            let status = fleet.process(node).expect("a process").end_within(TIMEOUT).await.expect("its status");
            assert!(status.is_some_and(|status| status.success()), "{}", fleet.plan_of(node).last_words(20));
            fleet.kill(node).expect("nothing is left of it");
        }
    }

    /// Closes the oldest connection of each feed. That is the holder's, because a standby connects after it.
    pub(super) fn hang_up_holders(&self) {
        self.feeds().for_each(|feed| self.live.feeds.hang_up_one(feed, 0));
    }

    /// Returns the `seq` of each feed's newest record, once the table has a later record of each feed.
    pub(super) async fn checkpoint(&self) -> Vec<u64> {
        let produced = Vec::from_iter(self.live.feeds.counts().iter().map(|feed| feed.produced()));
        let behind = format!(
            "SELECT place - 1 FROM unnest(ARRAY{produced:?}) WITH ORDINALITY AS feeds (produced, place) \
             WHERE NOT EXISTS (SELECT FROM trades WHERE feed = place - 1 AND seq > produced) LIMIT 10"
        );
        self.wait_for_rows("no feed is behind", &behind, "").await;
        produced
    }

    /// Repeats a query until it returns `expected`.
    pub(super) async fn wait_for_rows(&self, what: &str, sql: &str, expected: &str) {
        let start = Instant::now();
        loop {
            let rows = self.rows_or_error(sql);
            if rows == expected {
                return;
            }
            assert!(start.elapsed() < SETTLE_TIMEOUT, "timed out waiting until {what}:\n{rows}\n{}", self.ledger());
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until each flow has at least `count` gaps with this reason whose records were only delayed.
    pub(super) async fn wait_for_delays(&self, reason: &str, count: usize) {
        let flows = format!(
            "SELECT count(*) FROM (SELECT flow FROM tenure_gaps WHERE reason = '{reason}' AND records = 'delayed' \
             GROUP BY flow HAVING count(*) >= {count}) AS flows"
        );
        let what = format!("each flow has a delay for `{reason}`");
        self.wait_for_rows(&what, &flows, &self.variants.len().to_string()).await;
    }

    /// Returns the gaps that may have lost records, followed by the newest other ones.
    pub(super) fn ledger(&self) -> String {
        let gaps = "SELECT flow, reason, ended_at - started_at, position_before, position_after, records, missing \
                    FROM tenure_gaps WHERE reason <> 'first_start' \
                    ORDER BY records IS NOT DISTINCT FROM 'delayed', started_at DESC LIMIT 60";
        self.rows_or_error(gaps)
    }

    /// A query can fail at first, because the nodes create their own tables.
    fn rows_or_error(&self, sql: &str) -> String {
        self.live.bed.postgres.psql(&self.live.admin_url, sql).unwrap_or_else(|error| error)
    }

    /// Returns the losses of each feed from its first stored record until now.
    pub(super) async fn losses(&self) -> Vec<Losses> {
        let now = self.checkpoint().await;
        let first = self.live.sql("SELECT min(seq) - 1 FROM trades WHERE feed IS NOT NULL GROUP BY feed ORDER BY feed");
        let first = Vec::from_iter(first.lines().map(|seq| seq.parse::<u64>().expect("a number")));
        Losses::between(&self.live, &first, &now)
    }

    /// Returns the number of rejected records of the flows that match a `LIKE` pattern.
    pub(super) fn rejected(&self, flow_pattern: &str) -> u64 {
        let exists = !self.live.sql("SELECT to_regclass('tenure_rejected')").is_empty();
        let count = format!("SELECT count(*) FROM tenure_rejected WHERE flow LIKE '{flow_pattern}'");
        if exists { self.live.number(&count) } else { 0 }
    }

    /// Prints the losses of all feeds, and asserts that no record was lost, doubled or rejected.
    pub(super) async fn assert_complete(&self, situation: &str) {
        self.assert_no_losses(&self.losses().await, situation);
    }

    /// Like [`ContinuityBed::assert_complete`], for the records after a checkpoint. It waits for the records that only
    /// a second connection has received, which can be stored after later ones, and asserts that the ledger has no
    /// doubts.
    pub(super) async fn assert_complete_since(&self, checkpoint: &[u64], situation: &str) {
        self.assert_no_losses(&self.final_losses(checkpoint, |_| 0).await, situation);
        let doubts =
            "SELECT count(*) FROM tenure_gaps WHERE reason <> 'first_start' AND records IN ('missing', 'unknown')";
        self.wait_for_rows("no gap is missing or unknown", doubts, "0").await;
    }

    /// Returns the losses since a checkpoint, once no feed has lost more than `allowed` returns, or after a timeout.
    pub(super) async fn final_losses(&self, checkpoint: &[u64], allowed: impl Fn(usize) -> u64) -> Vec<Losses> {
        let (now, start) = (self.checkpoint().await, Instant::now());
        loop {
            let losses = Losses::between(&self.live, checkpoint, &now);
            if self.feeds().all(|feed| losses[feed].lost <= allowed(feed)) || start.elapsed() >= TIMEOUT {
                return losses;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn assert_no_losses(&self, losses: &[Losses], situation: &str) {
        figure(format!("{situation}: {}", losses.iter().copied().sum::<Losses>()));
        let affected = self.feeds().filter(|feed| !losses[*feed].is_none()).take(20);
        let affected = Vec::from_iter(affected.map(|feed| (feed, self.variants[feed], losses[feed])));
        assert!(affected.is_empty(), "{affected:?}\n{}", self.ledger());
        let rejected = "SELECT * FROM tenure_rejected LIMIT 200";
        assert_eq!(self.rejected("%"), 0, "records were rejected:\n{}", self.rows_or_error(rejected));
    }
}
