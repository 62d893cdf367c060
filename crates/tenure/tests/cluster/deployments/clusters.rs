//! Tests that a deployment never splits into two clusters. The cases are: new servers that cannot reach the old ones,
//! nodes that connect to another cluster, and servers that return at new addresses.

use std::{
    net::SocketAddr,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use reqwest::Method;
use tenure_fleet::{
    balance::rows_sqlite,
    client::CallError,
    documents::{self, TABLE, Way},
    feeds::{FeedPlan, FeedServer},
    fleet::Fleet,
};
use tenure_testbed::port::free_address;
use tokio::time::sleep;

use crate::support::cluster::{OBSERVATION_PERIOD, TIMEOUT, program};
use crate::support::tokens::token_for;

const FEEDS: usize = 3;
const OLD_SECRET: &str = "0123456789abcdef0123456789abcdef";
const NEW_SECRET: &str = "fedcba9876543210fedcba9876543210";

/// A test environment with the nodes of one or more clusters, a feed server, and one SQLite sink that all nodes share.
struct Site {
    fleet: Fleet,
    feeds: FeedServer,
    dir: tempfile::TempDir,
}

impl Site {
    fn new() -> Site {
        let dir = tempfile::tempdir().expect("a directory");
        let fleet = Fleet::new(&program(), dir.path()).with_tokens(token_for);
        Site { fleet, feeds: FeedServer::start(&FeedPlan::new(FEEDS)).expect("a feed server"), dir }
    }

    /// Configures a node that joins the nodes in `join`, or bootstraps a cluster if `join` is empty.
    fn plan(&mut self, arguments: &[&str], join: &[usize]) -> usize {
        let node = self.fleet.plan(arguments, &[]).expect("a plan");
        self.fleet.plan_mut(node).join = self.peers(join);
        node
    }

    /// Configures three fresh servers with identical settings, whose `--join` lists all nodes.
    fn plan_alike(&mut self) -> Vec<usize> {
        let new: Vec<usize> = (0..3).map(|_| self.plan(&["--bootstrap-expect", "3"], &[])).collect();
        let all: Vec<usize> = self.fleet.all().collect();
        for node in &new {
            self.fleet.plan_mut(*node).join = self.peers(&all);
        }
        new
    }

    fn peers(&self, nodes: &[usize]) -> Vec<SocketAddr> {
        nodes.iter().map(|node| self.fleet.plan_of(*node).peer).collect()
    }

    fn set_secret(&mut self, nodes: &[usize], secret: &str) {
        for node in nodes {
            self.fleet.plan_mut(*node).env = vec![("TENURE_SECRET".to_owned(), secret.to_owned())];
        }
    }

    fn start(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.fleet.start(*node).expect("the process starts"));
    }

    fn kill(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.fleet.kill(*node).expect("the process is killed"));
    }

    async fn wait_until_ready(&mut self, nodes: &[usize]) {
        for node in nodes {
            self.fleet.ready(*node, TIMEOUT).await.expect("the node is ready");
        }
    }

    async fn serve(&mut self, nodes: &[usize]) {
        self.start(nodes);
        self.wait_until_ready(nodes).await;
    }

    /// Starts three servers, and waits until all of them are voters.
    async fn three_voters(&mut self) -> Vec<usize> {
        let servers = self.plan_alike();
        self.serve(&servers).await;
        self.fleet.voters(3, TIMEOUT).await.expect("all servers vote");
        servers
    }

    fn sink(&self) -> PathBuf {
        self.dir.path().join("feeds.db")
    }

    fn rows(&self) -> Option<u64> {
        rows_sqlite(&self.sink(), TABLE)
    }

    async fn apply(&self, node: usize, feeds: usize) {
        for feed in 0..feeds {
            let flow = documents::flow(&self.feeds, feed, Way::Tcp, &documents::sqlite(&self.sink()));
            self.fleet.api(node).with_timeout(TIMEOUT).put(&flow).await.expect("the flow is applied");
        }
    }

    /// Waits until `node` reports `feeds` running flows and new rows have been stored.
    async fn wait_until_running(&self, node: usize, feeds: usize) {
        self.until("the flows run", async || {
            let flows = self.fleet.api(node).flows().await.unwrap_or_default();
            flows.values().filter(|flow| flow.state == "running").count() == feeds
        })
        .await;
        let before = self.rows();
        self.until("new rows are stored", async || self.rows() > before).await;
    }

    /// Returns the status and body of `/readyz`. The status is 0 if there is no response.
    async fn readyz(&self, node: usize) -> (u16, String) {
        match self.fleet.api(node).call(Method::GET, "/readyz", None).await {
            Ok(body) => (200, body),
            Err(CallError::Refused { status, body, .. }) => (status, body),
            Err(error) => (0, error.to_string()),
        }
    }

    /// Runs a command against a node. Returns whether it succeeded, and all of its output.
    fn cli(&self, node: usize, arguments: &[&str]) -> (bool, String) {
        let plan = self.fleet.plan_of(node);
        let mut command = Command::new(&plan.program);
        command.args(arguments).env("TENURE_SERVER", plan.api.to_string()).envs(plan.env.iter().cloned());
        let output = command.output().expect("the command runs");
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
    }

    async fn wait_for_status(&self, node: usize, words: &[&str]) {
        self.until(&format!("a line of `cluster status` has {words:?}"), async || {
            let (_, output) = self.cli(node, &["cluster", "status"]);
            output.lines().any(|line| words.iter().all(|word| line.contains(word)))
        })
        .await;
    }

    /// Checks that the fresh servers do not bootstrap a cluster. First waits until each fresh server sees the other two
    /// and reports the old server's address and `cause` in `/readyz`. Then keeps watching for `OBSERVATION_PERIOD`.
    /// Fails if a fresh server becomes ready at any point.
    async fn assert_blocked(&self, fresh: &[usize], old: usize, cause: &str) {
        let old = self.fleet.plan_of(old).peer.to_string();
        let is_explained = async || {
            let mut explained = true;
            for node in fresh {
                let (status, body) = self.readyz(*node).await;
                assert_ne!(status, 200, "a second cluster was bootstrapped\n{}", self.logs());
                explained &= [&old, cause, "3 of 3"].iter().all(|words| body.contains(words));
            }
            explained
        };
        self.until(&format!("/readyz names {old} and {cause:?}"), &is_explained).await;
        let since = Instant::now();
        self.until("the servers have kept waiting", async || {
            is_explained().await && since.elapsed() > OBSERVATION_PERIOD
        })
        .await;
    }

    async fn until(&self, what: &str, mut condition: impl AsyncFnMut() -> bool) {
        let start = Instant::now();
        while !condition().await {
            assert!(start.elapsed() < TIMEOUT, "timed out waiting until {what}\n{}", self.logs());
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn logs(&self) -> String {
        let log = |node| format!("{}:\n{}", self.fleet.name(node), self.fleet.plan_of(node).last_words(10));
        self.fleet.all().map(log).collect::<Vec<_>>().join("\n")
    }
}

#[tokio::test]
async fn new_servers_wait_for_unresponsive_old_servers_instead_of_bootstrapping() {
    let mut site = Site::new();
    let old = site.three_voters().await;
    site.apply(old[0], FEEDS).await;
    site.wait_until_running(old[0], FEEDS).await;

    old.iter().for_each(|node| site.fleet.freeze(*node).expect("the process is stopped"));
    let fresh = site.plan_alike();
    site.start(&fresh);
    site.assert_blocked(&fresh, old[0], "do not respond").await;

    old.iter().for_each(|node| site.fleet.thaw(*node).expect("the process continues"));
    site.wait_until_ready(&fresh).await;
    site.wait_until_running(fresh[0], FEEDS).await;
}

#[tokio::test]
async fn new_servers_with_a_different_secret_do_not_bootstrap_a_second_cluster() {
    let mut site = Site::new();
    let old = site.plan(&[], &[]);
    site.set_secret(&[old], OLD_SECRET);
    site.serve(&[old]).await;
    site.apply(old, FEEDS).await;

    let fresh = site.plan_alike();
    site.set_secret(&fresh, NEW_SECRET);
    site.start(&fresh);
    site.assert_blocked(&fresh, old, "different cluster secret").await;

    site.kill(&fresh);
    site.set_secret(&fresh, OLD_SECRET);
    site.serve(&fresh).await;
    site.wait_until_running(fresh[0], FEEDS).await;
}

#[tokio::test]
async fn a_server_is_not_ready_while_its_join_address_belongs_to_another_cluster() {
    let mut site = Site::new();
    let (one, other) = (site.plan(&[], &[]), site.plan(&[], &[]));
    site.serve(&[one, other]).await;
    site.kill(&[one]);
    site.fleet.plan_mut(one).join = site.peers(&[other]);
    site.start(&[one]);

    let addr = site.fleet.plan_of(other).peer.to_string();
    site.wait_for_status(one, &["another cluster", &addr]).await;
    let (status, body) = site.readyz(one).await;
    assert!(status == 503 && body.contains("another cluster"), "{status} {body}");

    site.kill(&[other]);
    site.wait_until_ready(&[one]).await;
}

#[tokio::test]
async fn a_worker_exits_when_another_cluster_has_replaced_its_servers() {
    let mut site = Site::new();
    let server = site.plan(&["--role", "server"], &[]);
    let worker = site.plan(&["--role", "worker"], &[server]);
    site.serve(&[server, worker]).await;
    site.kill(&[server]);
    std::fs::remove_dir_all(&site.fleet.plan_of(server).data).expect("the data is removed");
    site.start(&[server]);

    let ended = site.fleet.process(worker).expect("a process").end_within(TIMEOUT).await.expect("its status");
    let log = site.fleet.plan_of(worker).last_words(3);
    assert!(
        ended.is_some_and(|status| status.code() == Some(1)) && log.contains("another cluster"),
        "{ended:?}\n{log}"
    );
    // Restart the worker as a process supervisor would. It now joins the new cluster.
    site.serve(&[worker]).await;
}

#[tokio::test]
async fn suspending_a_flow_also_stops_a_worker_left_over_from_a_previous_cluster() {
    let mut site = Site::new();
    let old = site.plan(&["--role", "server"], &[]);
    let worker = site.plan(&["--role", "worker"], &[old]);
    site.serve(&[old, worker]).await;
    site.apply(old, 1).await;
    site.wait_until_running(old, 1).await;
    site.kill(&[old]);
    // Wait so that the new cluster's fencing tokens are higher than the old cluster's. The first part of each token is
    // the cluster's bootstrap time in seconds.
    sleep(Duration::from_secs(1)).await;

    // The old worker never connects to the new cluster, so the new cluster has no node that can run flows.
    let new = site.plan(&["--role", "server"], &[]);
    site.serve(&[new]).await;
    site.apply(new, 1).await;
    let before = site.rows();
    site.until("the old worker writes more rows", async || site.rows() > before).await;

    let (suspended, output) = site.cli(new, &["flow", "suspend", site.feeds.name(0)]);
    assert!(suspended, "{output}");
    let stored = site.rows().expect("the rows are counted");
    sleep(OBSERVATION_PERIOD).await;
    assert_eq!(site.rows(), Some(stored), "rows were written after `suspend` returned");
}

#[tokio::test]
async fn servers_that_all_return_at_new_addresses_find_each_other() {
    let mut site = Site::new();
    let servers = site.three_voters().await;
    site.apply(servers[0], FEEDS).await;
    site.wait_until_running(servers[0], FEEDS).await;

    // Choose the new ports while the old ones are still in use, so that they differ.
    let peers: Vec<SocketAddr> = servers.iter().map(|_| free_address()).collect();
    site.kill(&servers);
    for (node, peer) in servers.iter().zip(&peers) {
        let plan = site.fleet.plan_mut(*node);
        (plan.peer, plan.join) = (*peer, peers.clone());
    }
    site.serve(&servers).await;
    site.wait_until_running(servers[0], FEEDS).await;
}

#[tokio::test]
async fn cluster_status_says_why_a_member_cannot_be_reached() {
    let mut site = Site::new();
    let servers = site.three_voters().await;
    site.kill(&servers[2..]);
    let addr = site.fleet.plan_of(servers[2]).peer.to_string();
    site.wait_for_status(servers[0], &[&addr, "refused"]).await;
}
