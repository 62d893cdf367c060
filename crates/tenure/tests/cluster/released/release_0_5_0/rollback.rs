//! Both releases read each other's Raft messages, log and snapshots, so an upgrade can be rolled back.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Instant,
};

use rustix::process::Signal;
use serde_json::json;
use tenure_fleet::feeds::FeedPlan;

use super::VERSION;
use crate::support::cluster::{Bed, NodeKind, TIMEOUT, figure, program, released, until};

const SERVERS: usize = 3;
const FIRST_FLOWS: usize = 9;

#[derive(Clone, Copy)]
enum Step {
    Upgrade(usize),
    RollBack(usize),
    /// Makes the server the Raft leader.
    Elect(usize),
}

const STEPS: [Step; 11] = [
    Step::Upgrade(2),
    // An old server votes for a new one, which then replicates to two old ones.
    Step::Elect(2),
    Step::Upgrade(1),
    // The same with the releases swapped.
    Step::Elect(0),
    Step::RollBack(1),
    Step::Elect(2),
    // The last new server hands the leadership over to an old one.
    Step::RollBack(2),
    Step::Upgrade(2),
    Step::Upgrade(1),
    Step::Elect(0),
    // The last old server hands the leadership over to a new one.
    Step::Upgrade(0),
];

/// Three servers, and the flows that they have accepted so far.
struct Deployment {
    bed: Bed,
    flows: BTreeSet<String>,
    listings: usize,
}

impl Deployment {
    async fn start() -> Deployment {
        let mut bed = Bed::without_nodes(&[], &FeedPlan { rate: 50.0, ..FeedPlan::new(FIRST_FLOWS + STEPS.len()) });
        for _ in 0..SERVERS {
            let node = bed.plan("all");
            bed.fleet.plan_mut(node).program = released(VERSION);
            bed.start(node).await;
        }
        bed.fleet.voters(SERVERS, TIMEOUT).await.expect("all servers vote");
        let mut deployment = Deployment { bed, flows: BTreeSet::new(), listings: 0 };
        for _ in 0..FIRST_FLOWS {
            deployment.add_flow(0).await;
        }
        deployment.bed.even().await;
        deployment
    }

    /// Creates the flow of the next feed through `node`, and waits until every running server has it.
    async fn add_flow(&mut self, node: usize) {
        let feed = self.flows.len();
        let (id, document) = (self.bed.server.name(feed).to_owned(), self.bed.document(feed));
        let api = self.bed.fleet.api(node);
        until(&format!("{id} is accepted"), TIMEOUT, async || api.put(&document).await.is_ok()).await;
        for node in self.bed.fleet.awake() {
            let api = self.bed.fleet.api(node);
            until(&format!("{id} is replicated"), TIMEOUT, async || api.flow(&id).await.is_ok()).await;
        }
        self.flows.insert(id);
    }

    /// Checks the first list that each running server returns.
    async fn assert_every_flow_is_listed(&mut self) {
        for node in self.bed.fleet.awake() {
            let (api, flows, name) = (self.bed.fleet.api(node), &self.flows, self.bed.fleet.name(node));
            until(&format!("{name} lists its flows"), TIMEOUT, async || {
                let Ok(listed) = api.flows().await else { return false };
                assert_eq!(BTreeSet::from_iter(listed.into_keys()), *flows, "the flows on {name}");
                true
            })
            .await;
            self.listings += 1;
        }
    }

    /// Restarts a server with another binary, on the same data directory.
    async fn replace(&mut self, node: usize, binary: PathBuf) {
        self.bed.end(node, Signal::TERM).await;
        self.assert_every_flow_is_listed().await;
        self.bed.fleet.plan_mut(node).program = binary;
        self.bed.start(node).await;
    }

    /// Causes an election that only `candidate` can win, because the third server lacks the newest entry of the log.
    /// On a busy machine, another election can interfere, so this repeats until the candidate leads.
    async fn elect(&mut self, candidate: usize) {
        let start = Instant::now();
        loop {
            let leader = self.leader().await;
            if leader == candidate {
                return;
            }
            assert!(start.elapsed() < TIMEOUT, "{} has not won an election", self.bed.fleet.name(candidate));
            let third = (0..SERVERS).find(|node| ![leader, candidate].contains(node)).expect("a third server");
            self.bed.kill(third);
            let (api, mut document) = (self.bed.fleet.api(candidate).clone(), self.bed.document(0));
            document["labels"] = json!({ "edit": self.bed.server.now().0.to_string() });
            until("an entry is committed", TIMEOUT, async || api.put(&document).await.is_ok()).await;

            self.bed.fleet.freeze(leader).expect("the process is stopped");
            self.bed.start(third).await;
            let frozen = self.bed.fleet.name(leader);
            until("another server leads", TIMEOUT, async || {
                api.cluster().await.is_ok_and(|cluster| cluster.leader().is_some_and(|name| name != frozen))
            })
            .await;
            self.bed.fleet.thaw(leader).expect("the process continues");
        }
    }

    /// Waits until all servers name the same Raft leader, and returns it.
    async fn leader(&mut self) -> usize {
        let fleet = &self.bed.fleet;
        until("the servers agree on the leader", TIMEOUT, async || {
            let mut leaders = BTreeSet::new();
            for node in fleet.all() {
                leaders.insert(fleet.api(node).cluster().await.ok().and_then(|cluster| cluster.raft?.leader));
            }
            leaders.len() == 1 && !leaders.contains(&None)
        })
        .await;
        self.bed.pick(NodeKind::Leader).await.0
    }

    fn version_of(&self, node: usize) -> &'static str {
        if self.bed.fleet.plan_of(node).program == program() { env!("CARGO_PKG_VERSION") } else { VERSION }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_with_a_rollback_halfway_keeps_every_flow_and_record() {
    let mut deployment = Deployment::start().await;
    let mut leaders = vec![VERSION];
    for step in STEPS {
        match step {
            Step::Upgrade(node) => deployment.replace(node, program()).await,
            Step::RollBack(node) => deployment.replace(node, released(VERSION)).await,
            Step::Elect(node) => {
                deployment.elect(node).await;
                leaders.push(deployment.version_of(node));
            }
        }
        deployment.assert_every_flow_is_listed().await;
        // Each release must read the flows that the other one has created.
        let (Step::Upgrade(node) | Step::RollBack(node) | Step::Elect(node)) = step;
        deployment.add_flow(node).await;
        deployment.bed.even().await;
        let leader = deployment.leader().await;
        leaders.push(deployment.version_of(leader));
    }
    deployment.assert_every_flow_is_listed().await;

    let Deployment { mut bed, flows, listings } = deployment;
    let balance = bed.close(&flows).await;
    leaders.dedup();
    figure(format!(
        "a rolling upgrade from {VERSION} with a rollback halfway: {} records sent, {} lost, {} doubled; every flow \
         ({FIRST_FLOWS} to {}) was in each of {listings} lists; the releases of the Raft leaders: {}",
        balance.sent,
        balance.lost,
        balance.duplicated,
        flows.len(),
        leaders.join(", ")
    ));
}

/// Returns the names of the complete snapshots in a data directory.
fn snapshots(data: &Path) -> BTreeSet<String> {
    let files = fs::read_dir(data).expect("the data directory").flatten();
    let names = files.map(|file| file.file_name().to_string_lossy().into_owned());
    names.filter(|name| name.starts_with("snapshot-") && !name.ends_with(".tmp")).collect()
}

/// Lets a server of one release compact its log. A server of the other release then needs a snapshot to join, and
/// finally opens the first server's data directory.
async fn assert_snapshot_is_read(writer: PathBuf, reader: PathBuf) {
    let mut bed = Bed::without_nodes(&[], &FeedPlan::new(2));
    let [first, second] = [writer, reader.clone()].map(|binary| {
        let node = bed.plan("all");
        bed.fleet.plan_mut(node).program = binary;
        node
    });
    let [written, received] = [first, second].map(|node| bed.fleet.plan_of(node).data.clone());
    bed.start(first).await;
    bed.run_feeds(0..2).await;

    // The log is purged when the second snapshot is taken. No node fits these flows, so they never run.
    let start = Instant::now();
    for edit in (0..).take_while(|_| snapshots(&written).len() < 2) {
        assert!(start.elapsed() < TIMEOUT, "{edit} edits have not caused two snapshots");
        let mut large = bed.document(0);
        large["id"] = json!(format!("large-{}", edit % 2));
        large["placement"] = json!({ "require": { "zone": "none" } });
        large["source"]["tcp"]["hello"] = json!("x".repeat(200_000 + edit));
        bed.api().put(&large).await.expect("the flow is accepted");
    }
    let flows = Vec::from_iter(bed.flows().await.into_keys());

    bed.start(second).await;
    assert!(!snapshots(&received).is_disjoint(&snapshots(&written)), "the second server has received a snapshot");
    bed.end(first, Signal::TERM).await;
    bed.fleet.plan_mut(first).program = reader;
    bed.start(first).await;
    for node in [first, second] {
        assert_eq!(Vec::from_iter(bed.fleet.api(node).flows().await.expect("the flows").into_keys()), flows);
    }
    let feeds = bed.all_feeds();
    bed.close(&feeds).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_server_reads_the_snapshots_of_an_old_server() {
    assert_snapshot_is_read(released(VERSION), program()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_server_reads_the_snapshots_of_a_new_server() {
    assert_snapshot_is_read(program(), released(VERSION)).await;
}
