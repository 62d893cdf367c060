//! The node processes of one run.

use std::time::{Duration, Instant};

use reqwest::Method;
use serde_json::Value;
use tempfile::TempDir;
use tenure_fleet::{
    client::{Api, Applied},
    fleet::Fleet,
};
use tokio::time::sleep;

use super::{contestants::Contestant, cpu};

/// The environment variable that gives the nodes the URL of the sink's database.
pub(crate) const URL_VARIABLE: &str = "SINK_URL";
/// Maximum time for any request or wait. It is long because a slow contestant must still be measured.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of flows in one request, which keeps the body below the API's limit.
const MAX_FLOWS_PER_REQUEST: usize = 50_000;

/// A cluster that runs one contestant's binary. Dropping it kills the nodes and deletes their data.
pub(crate) struct Nodes {
    pub(crate) fleet: Fleet,
    contestant: Contestant,
    // Declared after `fleet`, so that it is deleted after the nodes have been killed.
    _dir: TempDir,
}

impl Nodes {
    /// Starts a single node, with a start rate limit that does not delay the run.
    pub(crate) async fn single(contestant: &Contestant, url: &str) -> Nodes {
        Nodes::start(contestant, &["all"], 10_000, url).await
    }

    /// Starts one node for each of `roles`, and waits until all servers vote. `url` becomes [`URL_VARIABLE`].
    pub(crate) async fn start(contestant: &Contestant, roles: &[&str], starts_per_second: usize, url: &str) -> Nodes {
        let mut nodes = Nodes::plan(contestant, roles, starts_per_second, url);
        nodes.start_all().await;
        let servers = roles.iter().filter(|role| **role != "worker").count();
        nodes.fleet.voters(servers, TIMEOUT).await.expect("all servers vote");
        nodes
    }

    /// Starts servers that keep their store in the database with the URL `store`.
    pub(crate) async fn with_database_store(contestant: &Contestant, servers: usize, store: &str, url: &str) -> Nodes {
        let mut nodes = Nodes::plan(contestant, &vec!["all"; servers], 10_000, url);
        for node in nodes.fleet.all() {
            let plan = nodes.fleet.plan_mut(node);
            plan.env.push(("TENURE_STORE".to_owned(), store.to_owned()));
            // The servers find each other through the store.
            plan.join.clear();
        }
        nodes.start_all().await;
        nodes
    }

    fn plan(contestant: &Contestant, roles: &[&str], starts_per_second: usize, url: &str) -> Nodes {
        let dir = tempfile::Builder::new().prefix("tenure-bench-").tempdir().expect("a temporary directory");
        let mut fleet = Fleet::new(&contestant.program, dir.path());
        let (env, rate) = ([(URL_VARIABLE.to_owned(), url.to_owned())], starts_per_second.to_string());
        for role in roles {
            fleet.plan(&["--role", role, "--starts-per-second", &rate], &env).expect("free ports");
        }
        Nodes { fleet, contestant: contestant.clone(), _dir: dir }
    }

    async fn start_all(&mut self) {
        for node in self.fleet.all() {
            self.start_node(node).await;
        }
        let pids: Vec<String> = self.pids().iter().map(u32::to_string).collect();
        eprintln!("  {}: node PID {}", self.contestant.name, pids.join(","));
    }

    /// Starts or restarts a node, and waits until it is ready.
    pub(crate) async fn start_node(&mut self, node: usize) {
        self.fleet.start(node).expect("the node starts");
        self.fleet.ready(node, TIMEOUT).await.expect("the node becomes ready");
    }

    /// Returns a client of the first running node.
    pub(crate) fn api(&mut self) -> Api {
        let node = *self.fleet.awake().first().expect("a running node");
        self.fleet.api(node).with_timeout(TIMEOUT)
    }

    /// Applies the documents with the contestant's sink options. Returns the time at which the first request was sent.
    pub(crate) async fn apply(&mut self, documents: impl Iterator<Item = Value>) -> Instant {
        let line = |mut document: Value| {
            self.contestant.configure(&mut document);
            format!("{document}\n")
        };
        let lines: Vec<String> = documents.map(line).collect();
        let bodies: Vec<_> = lines.chunks(MAX_FLOWS_PER_REQUEST).map(|lines| (lines.len(), lines.concat())).collect();
        let (api, start) = (self.api(), Instant::now());
        for (flows, body) in bodies {
            let response = api.call(Method::POST, "/v1/flows", Some(("application/x-ndjson", body))).await;
            let response = response.unwrap_or_else(|error| panic!("cannot apply the flows: {error}"));
            let applied: Applied = serde_json::from_str(&response).expect("a valid response");
            assert_eq!(applied.applied, flows as u64, "some flows were not applied: {:?}", applied.first_failure());
        }
        start
    }

    /// Checks `condition` at the given interval until it holds. Panics if a node exits or [`TIMEOUT`] passes.
    pub(crate) async fn until(&mut self, what: &str, interval: Duration, mut condition: impl AsyncFnMut() -> bool) {
        let start = Instant::now();
        while !condition().await {
            self.fleet.check().unwrap_or_else(|error| panic!("{error}"));
            assert!(
                start.elapsed() < TIMEOUT,
                "timed out after {TIMEOUT:?} waiting until {what}; the first node's log ends with:\n{}",
                self.fleet.plan_of(0).last_words(20)
            );
            sleep(interval).await;
        }
    }

    /// Returns the CPU time of all running nodes together.
    pub(crate) fn cpu_time(&mut self) -> Duration {
        self.pids().into_iter().map(cpu::of_process).sum()
    }

    /// Returns the sum of a metric over all nodes, which must be running. A metric without a series counts as 0.
    pub(crate) async fn metric(&self, name: &str) -> f64 {
        let mut sum = 0.0;
        for node in self.fleet.all() {
            let value = self.fleet.api(node).with_timeout(TIMEOUT).metric(name).await;
            sum += value.expect("the metrics are readable").unwrap_or(0.0);
        }
        sum
    }

    /// Returns the resident set size of a running node, in KiB.
    pub(crate) fn memory_kib(&mut self, node: usize) -> f64 {
        self.fleet.process(node).and_then(|process| process.memory()).expect("the node is running") as f64 / 1024.0
    }

    /// Returns the part of a node's resident memory that is not its program file.
    pub(crate) fn own_memory_kib(&mut self, node: usize) -> f64 {
        super::memory_kib(self.fleet.process(node).expect("the node is running").id(), "RssAnon")
    }

    fn pids(&mut self) -> Vec<u32> {
        self.fleet.all().filter_map(|node| Some(self.fleet.process(node)?.id())).collect()
    }
}
