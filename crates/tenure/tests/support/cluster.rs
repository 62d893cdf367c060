//! A test cluster of real node processes, with a feed server to read from and a database to write to. Results are
//! checked against the feed server's log and the stored rows, not against the cluster's own reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    future::Future,
    io::Write,
    path::PathBuf,
    time::{Duration, Instant},
};

use futures_util::TryStreamExt;
use rustix::process::Signal;
use serde_json::Value;
use tenure_document::moment::Moment;
use tenure_fleet::{
    balance::{Balance, RowCounter},
    client::{Api, FlowInfo},
    documents::{self, TABLE, Way},
    feeds::{FeedPlan, FeedServer},
    fleet::Fleet,
};
use tenure_testbed::server::Postgres;
use tokio::time::sleep;

use super::tokens::token_for;

/// The default session TTL.
pub(crate) const TTL: Duration = Duration::from_secs(5);
/// Timeout for any wait that has no specific limit. It is generous so that tests do not fail on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);
/// Arguments for nodes whose sessions outlast the test. A wait for a session to expire then makes the test time out, and
/// a busy machine cannot end a session.
pub(crate) const LONG_SESSIONS: &[&str] = &["--session-ttl", "600s"];
/// The environment variable that gives the nodes the URL of the sink database.
const PG_URL: &str = "PG_URL";
/// The environment variable that gives the nodes the URL of the store.
const STORE: &str = "TENURE_STORE";
/// Time for which a test watches the cluster to check that something does not happen.
pub(crate) const OBSERVATION_PERIOD: Duration = Duration::from_secs(3);

/// Returns the path of the program under test. To run a test against another release, set `TENURE_TEST_PROGRAM` to its
/// binary.
pub(crate) fn program() -> PathBuf {
    std::env::var_os("TENURE_TEST_PROGRAM").unwrap_or_else(|| env!("CARGO_BIN_EXE_tenure").into()).into()
}

/// Prints a measurement, bypassing the test harness's output capture so that it also shows for passing tests.
pub(crate) fn figure(what: impl Display) {
    let _shown = writeln!(std::io::stderr(), "    figure: {what}");
}

/// Selects a node by its current function in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NodeKind {
    /// A node that is neither the coordinator nor the Raft leader.
    Plain,
    /// The coordinator, which assigns flows to nodes.
    Coordinator,
    /// The Raft leader of the embedded store.
    Leader,
}

/// A test bed: a cluster, a feed server and a PostgreSQL sink. Dropping it kills the nodes by process ID. If the test
/// has failed, the end of each node's log is printed and the data directory is kept.
pub(crate) struct Bed {
    pub(crate) fleet: Fleet,
    pub(crate) server: FeedServer,
    pub(crate) url: String,
    // Declared after `fleet`, so that it is dropped after the nodes that use it.
    pub(crate) postgres: Postgres,
    dir: Option<tempfile::TempDir>,
    /// The nodes with the role `server`, which run no flows.
    idle: BTreeSet<usize>,
    /// Additional arguments for every node.
    arguments: &'static [&'static str],
    /// The URL of the database that holds the store, or `None` for the embedded store.
    pub(crate) store: Option<String>,
}

impl Bed {
    /// Starts a PostgreSQL server, a feed server and a cluster, and waits until all servers are Raft voters. Applies no
    /// flows.
    pub(crate) async fn new(servers: usize, workers: usize, plan: &FeedPlan) -> Bed {
        let roles: Vec<&str> =
            std::iter::repeat_n("all", servers).chain(std::iter::repeat_n("worker", workers)).collect();
        Bed::with_roles(&roles, plan).await
    }

    /// Starts a PostgreSQL server, a feed server and a cluster with one node for each of `roles`. Applies no flows.
    pub(crate) async fn with_roles(roles: &[&str], plan: &FeedPlan) -> Bed {
        Bed::with_arguments(roles, &[], plan).await
    }

    /// Starts a PostgreSQL server, a feed server and a cluster with one node for each of `roles`, and passes
    /// `arguments` to every node. Applies no flows.
    pub(crate) async fn with_arguments(roles: &[&str], arguments: &'static [&'static str], plan: &FeedPlan) -> Bed {
        let mut bed = Bed::without_nodes(arguments, plan);
        for role in roles {
            bed.add(role).await;
        }
        let servers = roles.iter().filter(|role| **role != "worker").count();
        bed.fleet.voters(servers, TIMEOUT).await.expect("all servers vote");
        bed
    }

    /// Creates a test bed without nodes, whose store will be in the database at the URL `store`.
    pub(crate) fn in_database(store: String, arguments: &'static [&'static str], plan: &FeedPlan) -> Bed {
        let mut bed = Bed::without_nodes(arguments, plan);
        bed.store = Some(store);
        bed
    }

    /// Creates a test bed without nodes, which will use the embedded store.
    pub(crate) fn without_nodes(arguments: &'static [&'static str], plan: &FeedPlan) -> Bed {
        let postgres = Postgres::start();
        let url = postgres.database();
        let dir = tempfile::Builder::new().prefix("tenure-test-").tempdir().expect("a temporary directory");
        let fleet = Fleet::new(&program(), dir.path()).with_tokens(token_for);
        let server = FeedServer::start(plan).expect("a feed server");
        Bed { fleet, server, url, postgres, dir: Some(dir), idle: BTreeSet::new(), arguments, store: None }
    }

    /// Adds a node, waits until it is ready, and returns its index.
    pub(crate) async fn add(&mut self, role: &str) -> usize {
        let node = self.plan(role);
        self.start(node).await;
        node
    }

    /// Configures another node without starting it, and returns its index.
    pub(crate) fn plan(&mut self, role: &str) -> usize {
        let mut env = vec![(PG_URL.to_owned(), self.url.clone())];
        env.extend(self.store.iter().map(|store| (STORE.to_owned(), store.clone())));
        let node = self.fleet.plan(&[&["--role", role], self.arguments].concat(), &env).expect("a plan");
        if self.store.is_some() {
            self.fleet.plan_mut(node).join.clear();
        }
        if role == "server" {
            self.idle.insert(node);
        }
        node
    }

    /// Starts or restarts a node, and waits until it is ready.
    pub(crate) async fn start(&mut self, node: usize) {
        self.fleet.start(node).expect("the process starts");
        self.fleet.ready(node, TIMEOUT).await.expect("the node serves");
    }

    /// Sends a node the given signal and waits for it to exit.
    pub(crate) async fn end(&mut self, node: usize, signal: Signal) {
        self.fleet.signal(node, signal).expect("the signal is sent");
        let process = self.fleet.process(node).expect("a process");
        let status = process.end_within(TIMEOUT).await.expect("its status").expect("it ends");
        assert_eq!(status.success(), signal == Signal::TERM, "{}", self.fleet.plan_of(node).last_words(20));
        // Remove the process from the fleet, so that `check` does not report the exit as a crash.
        self.fleet.kill(node).expect("nothing is left of it");
    }

    /// Deletes the data directory of a node that has exited.
    pub(crate) fn discard(&self, node: usize) {
        std::fs::remove_dir_all(&self.fleet.plan_of(node).data).expect("the data directory is deleted");
    }

    /// Kills all nodes, deletes their data directories, and bootstraps an empty cluster at the same addresses. All nodes
    /// must be servers.
    pub(crate) async fn replace_cluster(&mut self) {
        let nodes = self.fleet.all();
        for node in nodes.clone() {
            self.kill(node);
        }
        for node in nodes.clone() {
            self.discard(node);
            self.start(node).await;
        }
        self.fleet.voters(nodes.len(), TIMEOUT).await.expect("all servers vote");
    }

    /// Returns the flow document for a feed.
    pub(crate) fn document(&self, feed: usize) -> Value {
        documents::flow(&self.server, feed, Way::Tcp, &documents::postgres(PG_URL))
    }

    /// Applies one flow per feed in a single request, and waits until all flows are running and evenly spread.
    pub(crate) async fn run_feeds(&mut self, feeds: std::ops::Range<usize>) {
        let flows: Vec<Value> = feeds.map(|feed| self.document(feed)).collect();
        let applied = self.api().apply(&flows).await.expect("the flows are applied");
        assert_eq!((applied.applied, applied.failed), (flows.len() as u64, 0), "{:?}", applied.first_failure());
        self.even().await;
    }

    /// Returns a client of the first node that is running and not frozen.
    pub(crate) fn api(&mut self) -> Api {
        let awake = self.fleet.awake();
        self.fleet.api(*awake.first().expect("a node that is awake")).clone()
    }

    /// Lists all flows through a running node, retrying until the request succeeds.
    pub(crate) async fn flows(&mut self) -> BTreeMap<String, FlowInfo> {
        let start = Instant::now();
        loop {
            let response = self.api().flows().await;
            match response {
                Ok(flows) => return flows,
                Err(error) => assert!(start.elapsed() < TIMEOUT, "cannot list the flows: {error}"),
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns the IDs of the flows that are assigned to `node`.
    pub(crate) fn of(&self, flows: &BTreeMap<String, FlowInfo>, node: usize) -> BTreeSet<String> {
        let name = self.fleet.name(node);
        flows.values().filter(|flow| flow.node.as_deref() == Some(name)).map(|flow| flow.id.clone()).collect()
    }

    /// Returns the number of `flows` assigned to each node that can run flows and is neither dead nor frozen.
    pub(crate) fn counts(&mut self, flows: &BTreeMap<String, FlowInfo>) -> Vec<usize> {
        let awake = self.fleet.awake().into_iter().filter(|node| !self.idle.contains(node)).collect::<Vec<_>>();
        awake.into_iter().map(|node| self.of(flows, node).len()).collect()
    }

    /// Waits until every flow that should run is running on a live, unfrozen node, and the nodes' flow counts differ by
    /// at most one. Returns all flows.
    pub(crate) async fn even(&mut self) -> BTreeMap<String, FlowInfo> {
        let start = Instant::now();
        loop {
            self.fleet.check().expect("the nodes live");
            let mut flows = self.flows().await;
            let all = flows.clone();
            flows.retain(|_, flow| flow.desired == "run");
            let counts = self.counts(&flows);
            let spread = counts.iter().max().unwrap_or(&0) - counts.iter().min().unwrap_or(&0);
            let idle: Vec<_> = flows.values().filter(|flow| flow.state != "running").collect();
            let placed: usize = counts.iter().sum();
            if spread <= 1 && idle.is_empty() && placed == flows.len() && !flows.is_empty() {
                return all;
            }
            let late = start.elapsed() > TIMEOUT;
            assert!(!late, "flows per node: {counts:?}; {} are not running, such as {:?}", idle.len(), idle.first());
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Waits until the cluster can detect the death of any node that runs flows, without waiting for its session to
    /// expire. For that, each server must have received a status report from the node, and then connected to it.
    pub(crate) async fn wait_until_monitored(&mut self) {
        self.even().await;
        for node in self.fleet.awake() {
            let api = self.fleet.api(node);
            until("every node shows every flow as running", TIMEOUT, || async {
                api.flows().await.is_ok_and(|flows| flows.values().all(|flow| flow.state == "running"))
            })
            .await;
        }
        // A server connects as soon as it has the report, but does not show when it has done so.
        sleep(OBSERVATION_PERIOD).await;
    }

    /// Asserts that a node's last shutdown finished its handover, instead of giving up after a timeout.
    pub(crate) fn assert_handed_over(&self, node: usize) {
        let log = self.fleet.plan_of(node).last_words(1_000);
        assert!(log.contains("finished handing over") && !log.contains("handover timed out"), "{log}");
    }

    /// Waits until at least `feeds` feeds have a connected client.
    pub(crate) async fn all_read(&mut self, feeds: usize) {
        let start = Instant::now();
        while self.server.read_now() < feeds {
            assert!(start.elapsed() < TIMEOUT, "only {} of {feeds} feeds have a reader", self.server.read_now());
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns a node of the given kind, and whether it is the Raft leader. If the coordinator is requested and is also
    /// the Raft leader, another node is first made the Raft leader. This lets tests measure the loss of the coordinator
    /// separately from the loss of the Raft leader.
    pub(crate) async fn pick(&mut self, kind: NodeKind) -> (usize, bool) {
        let start = Instant::now();
        loop {
            match self.pick_now(kind).await {
                Some((node, true)) if kind == NodeKind::Coordinator => self.move_raft_leadership(node).await,
                Some(found) => return found,
                None => (),
            }
            assert!(start.elapsed() < TIMEOUT, "no node is {kind:?}");
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn pick_now(&mut self, kind: NodeKind) -> Option<(usize, bool)> {
        let cluster = self.fleet.cluster().await?;
        // A store in a database has no Raft leader.
        let leader = match &cluster.raft {
            Some(_) => Some(self.fleet.number(cluster.leader()?)?),
            None => None,
        };
        let coordinator = self.fleet.number(cluster.coordinator.as_deref()?)?;
        let node = match kind {
            NodeKind::Leader => leader,
            NodeKind::Coordinator => Some(coordinator),
            NodeKind::Plain => self.fleet.all().find(|node| Some(*node) != leader && *node != coordinator),
        }?;
        Some((node, Some(node) == leader))
    }

    /// Freezes the Raft leader until another node is elected. The election finishes before the frozen node's session
    /// expires. The frozen node therefore keeps its flows and remains the coordinator.
    async fn move_raft_leadership(&mut self, leader: usize) {
        let name = self.fleet.name(leader).to_owned();
        self.fleet.freeze(leader).expect("the process is stopped");
        let start = Instant::now();
        while self.fleet.cluster().await.is_none_or(|cluster| cluster.leader().is_none_or(|now| now == name)) {
            assert!(start.elapsed() < TIMEOUT, "no other node became the Raft leader");
            sleep(Duration::from_millis(20)).await;
        }
        self.fleet.thaw(leader).expect("the process goes on");
        self.even().await;
    }

    /// Kills a node with SIGKILL. Returns the feed server's time just before the kill.
    pub(crate) fn kill(&mut self, node: usize) -> Moment {
        let at = self.server.now();
        self.fleet.kill(node).expect("the process is killed");
        at
    }

    /// Waits until the feed server has seen all the given flows disconnect.
    pub(crate) async fn wait_for_disconnects(&self, flows: &BTreeSet<String>, since: Moment) {
        let start = Instant::now();
        loop {
            let gone = self.left_since(since);
            if flows.is_subset(&gone) {
                return;
            }
            let late = start.elapsed() > TIMEOUT;
            assert!(!late, "{} readers are still there", flows.difference(&gone).count());
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns the flows whose feed lost a client connection after `since`, according to the feed server.
    pub(crate) fn left_since(&self, since: Moment) -> BTreeSet<String> {
        self.names(self.server.ledger().left_between(since, Moment(u64::MAX)))
    }

    /// Returns the flows whose feed received a new client connection after `since`, according to the feed server.
    pub(crate) fn came_since(&self, since: Moment) -> BTreeSet<String> {
        self.names(self.server.ledger().came_between(since, Moment(u64::MAX)))
    }

    fn names(&self, feeds: Vec<usize>) -> BTreeSet<String> {
        feeds.into_iter().map(|feed| self.server.name(feed).to_owned()).collect()
    }

    /// Returns a flow's move history from the API, as `(epoch, node, cause code)` tuples.
    pub(crate) async fn history(&mut self, flow: &str) -> Vec<(u64, String, String)> {
        let path = format!("/v1/flows/{flow}/history");
        let body = self.api().call(reqwest::Method::GET, &path, None).await.expect("a history");
        let history: Value = serde_json::from_str(&body).expect("JSON");
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let past = |one: &Value| (one["epoch"].as_u64().unwrap_or(0), text(&one["node"]), text(&one["why"]["code"]));
        history["moves"].as_array().expect("moves").iter().map(past).collect()
    }

    /// Returns the sum of a metric over all nodes that are running and not frozen.
    pub(crate) async fn metric(&mut self, name: &str) -> f64 {
        let mut sum = 0.0;
        for node in self.fleet.awake() {
            sum += self.fleet.api(node).metric(name).await.expect("metrics").unwrap_or(0.0);
        }
        sum
    }

    /// Opens a connection to the sink database.
    pub(crate) async fn database(&self) -> tokio_postgres::Client {
        let (client, connection) =
            tokio_postgres::connect(&self.url, tokio_postgres::NoTls).await.expect("the database answers");
        // The connection task exits when the client is dropped.
        tokio::spawn(connection);
        client
    }

    /// Returns the number of rows stored for each feed.
    pub(crate) async fn rows(&self) -> BTreeMap<String, i64> {
        let sql = format!("SELECT feed, count(*) FROM {TABLE} GROUP BY feed");
        let rows = self.database().await.query(&sql, &[]).await.expect("the rows are counted");
        rows.iter().map(|row| (row.get(0), row.get(1))).collect()
    }

    /// Compares the stored rows of the given feeds with the records that they produced.
    pub(crate) async fn count(&self, feeds: &BTreeSet<String>) -> RowCounter {
        let mut produced = self.server.produced();
        produced.retain(|feed, _| feeds.contains(feed));
        let mut count = RowCounter::of(&produced);
        let client = self.database().await;
        let sql = format!("SELECT feed, seq FROM {TABLE}");
        let rows = client.query_raw::<_, i64, _>(&sql, []).await.expect("the rows are read");
        let mut rows = std::pin::pin!(rows);
        while let Some(row) = rows.try_next().await.expect("a row") {
            let feed: &str = row.get(0);
            if feeds.contains(feed) {
                count.row(feed, row.get(1));
            }
        }
        count
    }

    /// Stops the feed server's production and waits until every record of the given feeds is stored exactly once.
    pub(crate) async fn close(&mut self, feeds: &BTreeSet<String>) -> Balance {
        self.server.stop_production();
        let start = Instant::now();
        loop {
            // Counting millions of rows takes a while, so a mismatch only fails the test if the count started late.
            let is_late = start.elapsed() > TIMEOUT;
            let count = self.count(feeds).await;
            let missing = count.missing(5);
            let balance = count.balance();
            if balance.is_even() {
                figure(format!("sent {}, stored {}, lost 0, duplicated 0", balance.sent, balance.stored));
                return balance;
            }
            assert!(!is_late, "{balance:?}; the first missing: {missing:?}");
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Returns the names of all feeds.
    pub(crate) fn all_feeds(&self) -> BTreeSet<String> {
        self.server.names().map(str::to_owned).collect()
    }
}

impl Drop for Bed {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        if let Some(dir) = &mut self.dir {
            dir.disable_cleanup(true);
        }
        figure(format!("data and logs are kept in {}", self.fleet.dir().display()));
        for node in self.fleet.all() {
            let log_tail = self.fleet.plan_of(node).last_words(40);
            figure(format!("the end of the log of {}:\n{log_tail}", self.fleet.name(node)));
        }
    }
}

/// Polls `condition` every 50 ms until it is true. Panics after `timeout`.
pub(crate) async fn until<F: Future<Output = bool>>(what: &str, timeout: Duration, mut condition: impl FnMut() -> F) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < timeout, "timed out after {timeout:?} waiting until {what}");
        sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the minimum number of flows that must move for the nodes' flow counts to differ by at most one.
pub(crate) fn fewest_moves(counts: &[usize]) -> usize {
    let mut counts = counts.to_vec();
    counts.sort_unstable_by(|a, b| b.cmp(a));
    let (total, nodes) = (counts.iter().sum::<usize>(), counts.len());
    let target = |place: usize| total / nodes + usize::from(place < total % nodes);
    counts.iter().enumerate().map(|(place, count)| count.saturating_sub(target(place))).sum()
}

/// Asserts that exactly `moved` flows changed nodes between `before` and `after`. Each of them must have moved once, to
/// node `to`. All other flows must have kept their fencing tokens.
pub(crate) fn assert_moved_once(
    before: &BTreeMap<String, FlowInfo>,
    after: &BTreeMap<String, FlowInfo>,
    moved: usize,
    to: &str,
) {
    let pairs: Vec<(&FlowInfo, &FlowInfo)> =
        before.values().filter_map(|flow| Some((flow, after.get(&flow.id)?))).collect();
    let (same, other): (Vec<_>, Vec<_>) = pairs.into_iter().partition(|(a, b)| a.node == b.node);
    assert_eq!(other.len(), moved, "exactly the minimum moves");
    for (a, b) in same {
        assert_eq!(a.token, b.token, "{} stayed and must not have been touched", a.id);
    }
    for (a, b) in other {
        assert_eq!(b.node.as_deref(), Some(to), "{} moved from {:?}", a.id, a.node);
        assert_eq!(b.epoch(), a.epoch().map(|epoch| epoch + 1), "{} moved once", a.id);
    }
}

/// Returns the path of the binary of an earlier release, such as `0.2.0`.
pub(crate) fn released(version: &str) -> PathBuf {
    let variable = format!("TENURE_RELEASE_{}", version.replace('.', "_"));
    std::env::var_os(&variable).map(PathBuf::from).filter(|program| program.is_file()).unwrap_or_else(|| {
        panic!("set {variable} to the binary of release {version}; `cargo xtask released {version}` builds it")
    })
}
