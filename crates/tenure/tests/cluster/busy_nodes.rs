//! Tests load-based rebalancing: a node whose CPU is used up by other processes swaps its high-traffic flows for
//! low-traffic ones.
//!
//! The nodes measure the real load, and the tests create it. Run them one at a time, on an otherwise idle machine.

use std::{
    collections::BTreeSet,
    process::Command,
    time::{Duration, Instant},
};

use reqwest::Method;
use serde_json::Value;
use tenure_fleet::feeds::{FeedPlan, FeedServer};
use tokio::time::sleep;

use crate::support::cluster::{Bed, TIMEOUT, figure};

const SWAP_INTERVAL: Duration = Duration::from_secs(2);
const FLOWS: usize = 12;

/// A cluster of three nodes with four flows each, in which one node has all the high-traffic flows.
struct Uneven {
    bed: Bed,
    node: usize,
    high_traffic: BTreeSet<String>,
    low_traffic: FeedServer,
    others: Vec<tokio::process::Child>,
}

impl Uneven {
    /// Starts the cluster with the high-traffic flows on `node`. Node 0 is the coordinator.
    async fn high_traffic_on(node: usize) -> Uneven {
        let mut bed =
            Bed::with_arguments(&["all"; 3], &["--trade-every", "2s"], &FeedPlan { rate: 1.0, ..FeedPlan::new(FLOWS) })
                .await;
        bed.run_feeds(0..FLOWS).await;
        let flows = bed.flows().await;
        let high_traffic = bed.of(&flows, node);
        let low_traffic = std::mem::replace(
            &mut bed.server,
            FeedServer::start(&FeedPlan { rate: 1000.0, ..FeedPlan::new(FLOWS) }).unwrap(),
        );
        let documents = Vec::from_iter(high_traffic.iter().map(|id| bed.document(bed.server.number(id).unwrap())));
        bed.api().apply(&documents).await.unwrap();
        bed.all_read(high_traffic.len()).await;
        Uneven { bed, node, high_traffic, low_traffic, others: Vec::new() }
    }

    async fn busy(&self) -> Vec<Option<u64>> {
        let page: Value =
            serde_json::from_str(&self.bed.fleet.api(0).call(Method::GET, "/v1/nodes", None).await.unwrap()).unwrap();
        page["nodes"].as_array().unwrap().iter().map(|node| node["busy_percent"].as_u64()).collect()
    }

    /// Pins the node with the high-traffic flows to one CPU core. Unless the node is already at least 90 % busy, starts
    /// another busy process on that core.
    async fn add_cpu_load(&mut self, since: Instant) {
        assert!(since.elapsed() < TIMEOUT, "{:?}", self.busy().await);
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let processor =
            status.split("Cpus_allowed_list:").nth(1).unwrap().trim().split(['-', ',', '\n']).next().unwrap();
        let pid = self.bed.fleet.process(self.node).unwrap().id().to_string();
        assert!(Command::new("taskset").args(["-apc", processor, &pid]).output().unwrap().status.success());
        if self.busy().await[self.node] < Some(90) {
            let mut other = tokio::process::Command::new("taskset");
            self.others.push(
                other
                    .args(["-c", processor, "bash", "-c", "while ((SECONDS < 120)); do :; done"])
                    .kill_on_drop(true)
                    .spawn()
                    .unwrap(),
            );
        }
        sleep(SWAP_INTERVAL / 2).await;
    }

    async fn gone(&mut self) -> Vec<String> {
        let flows = self.bed.flows().await;
        self.high_traffic.difference(&self.bed.of(&flows, self.node)).cloned().collect()
    }

    async fn wait_for_swaps(&mut self) -> String {
        let start = Instant::now();
        while self.gone().await.len() < 2 {
            self.add_cpu_load(start).await;
        }
        self.cli("node ls");
        self.others.clear();
        self.bed.even().await;
        let gone = self.gone().await.remove(0);
        assert!(self.cli(&format!("flow why {gone}")).contains(&format!("swap, n{} was busy", self.node + 1)));
        gone
    }

    fn cli(&self, line: &str) -> String {
        let server = format!("http://{}", self.bed.fleet.api(0).address());
        let output = Command::new(env!("CARGO_BIN_EXE_tenure"))
            .args(line.split(' '))
            .env("TENURE_SERVER", server)
            .output()
            .unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        figure(format!("tenure {line}\n{stdout}"));
        stdout
    }

    async fn assert_no_moves(&mut self, rounds: u32) {
        let epochs = async |bed: &mut Bed| Vec::from_iter(bed.flows().await.values().map(|flow| flow.epoch()));
        let before = epochs(&mut self.bed).await;
        sleep(SWAP_INTERVAL * rounds).await;
        assert_eq!((epochs(&mut self.bed).await, self.gone().await), (before, Vec::new()));
        figure(format!("no move in {rounds} rounds"));
    }

    async fn assert_every_row_once(mut self) {
        self.bed.close(&self.high_traffic).await;
        let others =
            self.low_traffic.names().filter(|id| !self.high_traffic.contains(*id)).map(str::to_owned).collect();
        self.bed.server = self.low_traffic;
        self.bed.close(&others).await;
    }
}

#[tokio::test]
async fn a_throttled_node_swaps_its_high_traffic_flows_for_low_traffic_flows() {
    let mut cluster = Uneven::high_traffic_on(1).await;
    cluster.wait_for_swaps().await;
    cluster.assert_every_row_once().await;
}

#[tokio::test]
async fn a_busy_coordinator_remains_the_coordinator_after_its_high_traffic_flows_are_swapped() {
    let mut cluster = Uneven::high_traffic_on(0).await;
    cluster.wait_for_swaps().await;
    assert_eq!(cluster.bed.fleet.cluster().await.unwrap().coordinator.unwrap(), "n1");
    cluster.assert_every_row_once().await;
}

#[tokio::test]
async fn uneven_traffic_moves_no_flow_while_no_node_is_overloaded() {
    let mut cluster = Uneven::high_traffic_on(1).await;
    let start = Instant::now();
    while cluster.busy().await[1] < Some(25) {
        cluster.add_cpu_load(start).await;
        sleep(SWAP_INTERVAL).await;
    }
    cluster.assert_no_moves(10).await;
    assert_eq!(cluster.cli("node ls").matches(" %").count(), 3);
    let compared = cluster.cli("plan --compare hashing");
    let ours = Vec::from_iter(
        compared.lines().nth(2).unwrap().split(' ').filter_map(|word| word.parse().ok().map(f64::round)),
    );
    assert_eq!(ours, [1.0, 3.0, 4.0, 3.0], "even weights, all traffic on one of three nodes, and no unnecessary move");
}
