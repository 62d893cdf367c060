//! One run of one binary with one fleet. All times except [`SHOWN_RUNNING`] end when the feed servers see the
//! readers.

use std::time::{Duration, Instant};

use tenure_fleet::client::NodeInfo;
use tokio::time::sleep;

use crate::{
    harness::{
        contestants::Contestant,
        feeds,
        nodes::Nodes,
        postgres::{self, SinkDatabase},
        records::{self, Tally},
        results::Spread,
    },
    upstream::{FeedProcesses, SPARE_DESCRIPTORS, max_sockets},
};

/// Number of servers. The servers run flows too.
pub(crate) const SERVERS: usize = 3;
const STARTS_PER_SECOND: usize = 2_000;
/// Number of flows that are suspended and resumed, one after another. The figure is the median.
const SUSPENSIONS: usize = 7;
/// The interval for polling the feed servers during a start or a failover.
const FEED_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The interval for polling one feed server while a flow resumes.
const RESUME_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The interval for polling the API at the end of a start, once every feed has a reader.
const API_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The interval for polling the API and the database between measurements.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for the cluster to finish its remaining work after all flows are reported as running.
const SETTLE_PERIOD: Duration = Duration::from_secs(1);

pub(crate) const START: &str = "from apply until every feed is read (s)";
pub(crate) const SHOWN_RUNNING: &str = "from apply until the API shows every flow as running (s)";
pub(crate) const SUSPEND_AND_RESUME: &str = "one suspend and resume (ms)";
pub(crate) const WORKER_FAILOVER: &str = "failover of a worker (s)";
pub(crate) const COORDINATOR_FAILOVER: &str = "failover of the coordinator (s)";
const IDLE_CPU: &str = "CPU of all nodes at rest (cores)";
const SERVER_MEMORY: &str = "memory of the largest server (MiB)";
const WORKER_MEMORY: &str = "memory of the largest worker (MiB)";

pub(crate) struct Shape {
    pub(crate) flows: usize,
    pub(crate) workers: usize,
    /// How long the CPU time of the idle cluster is measured.
    pub(crate) idle_period: Duration,
}

impl Shape {
    /// Returns the number of flows on each node when `dead` nodes are missing.
    fn flows_per_node(&self, dead: usize) -> usize {
        self.flows.div_ceil(SERVERS + self.workers - dead)
    }

    fn fits(&self, dead: usize) -> bool {
        self.flows_per_node(dead) <= max_sockets()
    }

    /// Panics if the nodes cannot run the flows, and prints a note if they cannot take over from a killed node.
    pub(crate) fn check_open_files_limit(&self) {
        let (flows, needed) = (self.flows, self.flows_per_node(1) + SPARE_DESCRIPTORS);
        let remedy = format!("raise `ulimit -Hn` to {needed}, or increase TENURE_BENCH_WORKERS");
        assert!(self.fits(0), "the limit on open files is too low for {flows} flows; {remedy}");
        if !self.fits(1) {
            println!("failover is left out for {flows} flows, because the limit on open files is too low; {remedy}");
        }
    }
}

pub(crate) async fn run(database: &SinkDatabase, shape: &Shape, contestant: &Contestant) -> Vec<(&'static str, f64)> {
    let upstream = FeedProcesses::start(shape.flows);
    let roles = [vec!["all"; SERVERS], vec!["worker"; shape.workers]].concat();
    let nodes = Nodes::start(contestant, &roles, STARTS_PER_SECOND, &database.url).await;
    let mut run = Run { nodes, upstream, flows: shape.flows };
    let progress = |step: &str| eprintln!("  {}: {step}", contestant.name);

    progress("starting the flows");
    let applied_at = run.start_flows().await;
    let mut figures = vec![(START, applied_at.elapsed().as_secs_f64())];
    run.until_all_shown_running().await;
    figures.push((SHOWN_RUNNING, applied_at.elapsed().as_secs_f64()));
    run.settle().await;
    progress("at rest");
    let (before, start) = (run.nodes.cpu_time(), Instant::now());
    sleep(shape.idle_period).await;
    figures.push((IDLE_CPU, (run.nodes.cpu_time() - before).div_duration_f64(start.elapsed())));
    for (name, nodes) in [(SERVER_MEMORY, 0..SERVERS), (WORKER_MEMORY, SERVERS..roles.len())] {
        figures.push((name, nodes.map(|node| run.nodes.memory_kib(node) / 1024.0).fold(0.0, f64::max)));
    }

    progress("suspending and resuming");
    let mut times = Vec::new();
    for number in 0..SUSPENSIONS {
        times.push(run.suspend_and_resume(number * shape.flows / SUSPENSIONS).await.as_secs_f64() * 1e3);
    }
    figures.push((SUSPEND_AND_RESUME, Spread::of(&times).median));

    if shape.fits(1) {
        let (worker, listed) = (roles.len() - 1, run.settle().await);
        progress("killing a worker");
        figures.push((WORKER_FAILOVER, run.fail_over(worker, &listed).await.as_secs_f64()));
        // Rebalancing takes a long time, so the worker stays down unless the second failover needs its descriptors.
        if !shape.fits(2) {
            progress("restarting the worker");
            run.nodes.start_node(worker).await;
        }
        let listed = run.settle().await;
        let coordinator =
            listed.iter().find(|node| node.coordinator).and_then(|node| run.nodes.fleet.number(&node.name));
        progress("killing the coordinator");
        let time = run.fail_over(coordinator.expect("a coordinator"), &listed).await;
        figures.push((COORDINATOR_FAILOVER, time.as_secs_f64()));
    }

    progress("checking that every flow stores a record");
    run.upstream.send_one_record_each();
    let sent = shape.flows as u64;
    run.nodes.until("all records are stored", SLOW_POLL_INTERVAL, async || database.position_sum().await >= sent).await;
    let stored = database.tally("trades").await;
    assert_eq!(stored, Tally::of_first(sent, shape.flows), "the stored rows differ from the sent records");
    figures
}

struct Run {
    nodes: Nodes,
    upstream: FeedProcesses,
    flows: usize,
}

impl Run {
    /// Applies the flows and waits until every feed has a reader. Returns the time of the first request.
    async fn start_flows(&mut self) -> Instant {
        let sink = postgres::sink("trades");
        let documents = (0..self.flows).map(|feed| feeds::flow(feed, self.upstream.source(feed), &sink));
        let start = self.nodes.apply(documents).await;
        self.until_all_read(self.flows).await;
        start
    }

    /// Waits until the first server counts all flows as running.
    async fn until_all_shown_running(&mut self) {
        let (api, flows) = (self.nodes.api(), self.flows as u64);
        let are_all_running =
            async || api.nodes().await.is_ok_and(|nodes| nodes.iter().map(|node| node.running).sum::<u64>() == flows);
        self.nodes.until("the API shows every flow as running", API_POLL_INTERVAL, are_all_running).await;
    }

    /// Waits until every feed has a reader, and there have been at least `subscriptions` subscriptions.
    async fn until_all_read(&mut self, subscriptions: usize) {
        let are_all_read = async || {
            let readers = self.upstream.readers();
            readers.subscriptions >= subscriptions && readers.feeds_read == self.flows
        };
        self.nodes.until("every feed has a reader", FEED_POLL_INTERVAL, are_all_read).await;
    }

    /// Waits until all flows are running and evenly spread over the running nodes. Returns those nodes.
    async fn settle(&mut self) -> Vec<NodeInfo> {
        let (api, awake) = (self.nodes.api(), self.nodes.fleet.awake());
        let names: Vec<String> = awake.into_iter().map(|node| self.nodes.fleet.name(node).to_owned()).collect();
        let (flows, mut listed) = (self.flows as u64, Vec::new());
        let is_settled = async || {
            listed = api.nodes().await.unwrap_or_default();
            listed.retain(|node| names.contains(&node.name));
            let is_even = |node: &NodeInfo| node.running.abs_diff(flows / names.len() as u64) <= 1;
            listed.iter().map(|node| node.running).sum::<u64>() == flows && listed.iter().all(is_even)
        };
        self.nodes.until("all flows are running and evenly spread", SLOW_POLL_INTERVAL, is_settled).await;
        sleep(SETTLE_PERIOD).await;
        listed
    }

    /// Returns the time from the suspend request until the resumed flow reads its feed again.
    async fn suspend_and_resume(&mut self, feed: usize) -> Duration {
        let (api, flow) = (self.nodes.api(), records::name(feed));
        let (before, start) = (self.upstream.readers_near(feed).subscriptions, Instant::now());
        api.tell(&flow, "suspend").await.expect("the flow is suspended");
        api.tell(&flow, "resume").await.expect("the flow is resumed");
        let is_read = async || self.upstream.readers_near(feed).subscriptions > before;
        self.nodes.until("the resumed flow reads its feed", RESUME_POLL_INTERVAL, is_read).await;
        start.elapsed()
    }

    /// Kills a node, and returns the time until other nodes read all of its feeds.
    async fn fail_over(&mut self, node: usize, listed: &[NodeInfo]) -> Duration {
        let victim = listed.iter().find(|listed| listed.name == self.nodes.fleet.name(node));
        let subscriptions = self.upstream.readers().subscriptions + victim.expect("a listed node").running as usize;
        let start = Instant::now();
        self.nodes.fleet.kill(node).expect("the node is killed");
        self.until_all_read(subscriptions).await;
        start.elapsed()
    }
}
