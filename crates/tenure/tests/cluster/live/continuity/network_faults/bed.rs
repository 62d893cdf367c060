//! Three nodes on hosts of their own, with flows of each kind.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use reqwest::Method;
use serde_json::{Value, json};
use tenure_fleet::{
    client::FlowInfo,
    feeds::{FeedPlan, FeedServer},
};
use tenure_testbed::{
    network::{Host, Router, Traffic},
    size::size,
};
use tokio::time::sleep;

use super::super::{ContinuityBed, Losses, Mode, Repeats, Variant};
use crate::support::cluster::{TIMEOUT, figure, until};

const MODES: [Mode; 3] = [Mode::Plain, Mode::Overlap, Mode::Standby];
/// Records per second and feed.
const RATE: f64 = 5.0;

pub(super) struct NetworkBed {
    pub(super) bed: ContinuityBed,
    hosts: Vec<Host>,
    flows_per_kind: usize,
    // Declared last, because dropping it leaves the namespace in which the servers can be reached.
    router: Router,
}

/// The state from which the effects of a fault are measured.
pub(super) struct Baseline {
    produced: Vec<u64>,
    pub(super) flows: BTreeMap<String, FlowInfo>,
    /// The database's clock.
    time: String,
}

/// What a fault did to the flows of one kind.
#[derive(Clone, Copy, Debug)]
pub(super) struct Effects {
    pub(super) losses: Losses,
    /// The largest number of moves of one flow.
    pub(super) most_moves: u64,
}

fn resuming_id(feed: usize) -> String {
    format!("r{feed:03}")
}

impl NetworkBed {
    pub(super) async fn start() -> NetworkBed {
        NetworkBed::with_settle(true).await
    }

    /// A short `continuity.settle` makes a test with many planned moves faster.
    pub(super) async fn with_settle(has_default_settle: bool) -> NetworkBed {
        let (router, flows_per_kind) = (Router::start(), size(6, 30));
        let variants = Variant::combine(&MODES, &[Repeats::Position], flows_per_kind);
        let mut bed = ContinuityBed::without_nodes(variants, RATE).await;
        bed.has_default_settle = has_default_settle;
        bed.live.bed.postgres.put("pg_hba.conf", "host all all 127.0.0.0/8 trust\n");
        bed.live.bed.postgres.reload();
        let resuming = FeedPlan { rate: RATE, ..FeedPlan::new(flows_per_kind) };
        bed.live.bed.server = FeedServer::start(&resuming).expect("a feed server");
        let mut network = NetworkBed { bed, hosts: Vec::new(), flows_per_kind, router };
        for _ in 0..3 {
            let node = network.plan_node();
            network.start_node(node);
            network.bed.live.bed.fleet.ready(node, TIMEOUT).await.expect("the node serves");
        }
        let live = &mut network.bed.live;
        live.bed.fleet.voters(3, TIMEOUT).await.expect("all servers vote");
        let document = |feed| {
            let mut document = live.bed.document(feed);
            document["id"] = json!(resuming_id(feed));
            document["sink"]["postgres"]["table"] = json!("resumed");
            document["sink"]["postgres"]["columns"]["received_at"] = json!({ "meta": "received_at" });
            document
        };
        live.apply(&Vec::from_iter((0..flows_per_kind).map(document))).await;
        network.bed.run().await;
        network.bed.live.bed.wait_until_monitored().await;
        network
    }

    /// Configures a node on a new host.
    pub(super) fn plan_node(&mut self) -> usize {
        let (node, host) = (self.bed.live.bed.plan("all"), self.router.add_host());
        let fleet = &mut self.bed.live.bed.fleet;
        fleet.set_ip(node, host.ip);
        fleet.plan_mut(node).join = (0..node).map(|earlier| fleet.plan_of(earlier).peer).collect();
        self.hosts.push(host);
        node
    }

    pub(super) fn start_node(&mut self, node: usize) {
        self.hosts[node].run(|| self.bed.live.bed.fleet.start(node)).expect("the process starts");
    }

    pub(super) fn upstreams(&self) -> Vec<Traffic> {
        let live = &self.bed.live;
        live.feeds.ports().into_iter().chain([live.bed.server.address().port()]).map(Traffic::To).collect()
    }

    pub(super) fn block(&self, node: usize, traffic: &[Traffic]) {
        traffic.iter().for_each(|it| self.router.block(&self.hosts[node], *it));
    }

    pub(super) fn unblock(&self, node: usize, traffic: &[Traffic]) {
        traffic.iter().for_each(|it| self.router.unblock(&self.hosts[node], *it));
    }

    pub(super) async fn is_ready(&self, node: usize) -> bool {
        self.bed.live.bed.fleet.api(node).is_ready().await
    }

    pub(super) async fn wait_until_ready(&self, node: usize) {
        until("the node is ready", TIMEOUT, || self.is_ready(node)).await;
    }

    /// Returns the JSON that a node serves at `path`.
    pub(super) async fn get(&self, node: usize, path: &str) -> Value {
        let body = self.bed.live.bed.fleet.api(node).call(Method::GET, path, None).await.expect("a response");
        serde_json::from_str(&body).expect("JSON")
    }

    /// Waits until every flow runs on another node than `node`, and returns how long that took.
    /// Returns the times for the flows that resume, and for those of each of [`MODES`].
    pub(super) async fn wait_until_empty(&self, node: usize) -> [Duration; 4] {
        let (start, fleet, mut times) = (Instant::now(), &self.bed.live.bed.fleet, [None; 4]);
        let has_left = |flow: &FlowInfo| flow.state == "running" && flow.node.as_deref() != Some(fleet.name(node));
        while times.contains(&None) {
            assert!(start.elapsed() < TIMEOUT, "flows are still on {}", fleet.name(node));
            sleep(Duration::from_millis(200)).await;
            let flows = fleet.api((node + 1) % 3).flows().await.unwrap_or_default();
            for (kind, time) in times.iter_mut().enumerate().filter(|(_, time)| time.is_none()) {
                *time = self.ids(kind).iter().all(|id| flows.get(id).is_some_and(has_left)).then(|| start.elapsed());
            }
        }
        times.map(Option::unwrap_or_default)
    }

    /// Returns the IDs of the flows that resume if `kind` is 0, and otherwise of those with one of [`MODES`].
    fn ids(&self, kind: usize) -> Vec<String> {
        let id = |feed| match kind.checked_sub(1) {
            None => resuming_id(feed),
            Some(mode) => ContinuityBed::id(mode * self.flows_per_kind + feed),
        };
        (0..self.flows_per_kind).map(id).collect()
    }

    pub(super) async fn baseline(&mut self) -> Baseline {
        let (produced, flows) = (self.bed.checkpoint().await, self.bed.live.bed.flows().await);
        Baseline { produced, flows, time: self.bed.live.sql("SELECT now()") }
    }

    /// Prints and returns the effects on the flows that resume, and on those of each of [`MODES`]. Asserts that no record
    /// was doubled.
    pub(super) async fn effects(&mut self, since: &Baseline, situation: &str) -> [Effects; 4] {
        // The view of a node that is not ready can be outdated.
        let mut flows = BTreeMap::new();
        for node in self.bed.live.bed.fleet.awake() {
            if self.is_ready(node).await {
                flows = self.bed.live.bed.fleet.api(node).flows().await.expect("the flows");
            }
        }
        let epoch = |flows: &BTreeMap<String, FlowInfo>, id: &String| flows[id].epoch().expect("an epoch");
        let (resumed, to) = (self.resumed_losses().await, self.bed.checkpoint().await);
        let live = Losses::between(&self.bed.live, &since.produced, &to);
        [0, 1, 2, 3].map(|kind: usize| {
            let (name, rows, losses) = match kind.checked_sub(1) {
                None => ("resuming".to_owned(), "resumed".into(), resumed),
                Some(mode) => {
                    let feeds = mode * self.flows_per_kind..(mode + 1) * self.flows_per_kind;
                    let rows = format!("(SELECT * FROM trades WHERE feed / {} = {mode}) AS t", self.flows_per_kind);
                    let losses = live[feeds].iter().copied().sum();
                    (format!("{:?}", MODES[mode]), rows, losses)
                }
            };
            // The longest time between the arrivals of two stored records of one feed.
            let unread = Duration::from_millis(self.bed.live.number(&format!(
                "SELECT max(date_part('epoch', pause) * 1000) FROM (SELECT received_at, \
                 received_at - lag(received_at) OVER (PARTITION BY feed ORDER BY received_at) AS pause FROM {rows}) \
                 AS pauses WHERE received_at > '{}'",
                since.time
            )));
            let moves = Vec::from_iter(self.ids(kind).iter().map(|id| epoch(&flows, id) - epoch(&since.flows, id)));
            let (most_moves, mean) =
                (*moves.iter().max().expect("a flow"), moves.iter().sum::<u64>() as f64 / moves.len() as f64);
            figure(format!(
                "{situation}, {name}: unread for at most {unread:.1?}; {losses}; moves per flow {mean:.2}, at most \
                 {most_moves}"
            ));
            assert_eq!(losses.doubled, 0);
            Effects { losses, most_moves }
        })
    }

    /// Waits until each feed that resumes has stored a record that is not produced yet, and counts the earlier ones.
    async fn resumed_losses(&self) -> Losses {
        let produced = self.bed.live.bed.server.produced();
        let values = Vec::from_iter(produced.iter().map(|(feed, count)| format!("('{feed}', {count})"))).join(", ");
        let rows = format!("resumed JOIN (VALUES {values}) AS feeds (feed, produced) USING (feed)");
        let ahead = format!("SELECT count(DISTINCT feed) FROM {rows} WHERE seq > produced");
        self.bed.wait_for_rows("each feed has caught up", &ahead, &produced.len().to_string()).await;
        let count = |what| self.bed.live.number(&format!("SELECT count({what}) FROM {rows} WHERE seq <= produced"));
        let (produced, distinct) = (produced.values().sum(), count("DISTINCT (feed, seq)"));
        Losses { produced, lost: produced - distinct, doubled: count("*") - distinct }
    }
}
