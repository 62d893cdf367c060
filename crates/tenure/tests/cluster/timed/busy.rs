//! Tests load-based rebalancing: a node whose CPU is used up by other processes swaps its high-traffic flows for
//! low-traffic ones.

use std::{
    collections::BTreeSet,
    process::Command,
    time::{Duration, Instant},
};

use reqwest::Method;
use rustix::process::Signal;
use serde_json::Value;
use tenure_fleet::feeds::{FeedPlan, FeedServer};
use tokio::time::sleep;

use crate::support::cluster::{self, Bed, PATIENCE, figure, until};

const ROUND: Duration = Duration::from_secs(2);
const FLOWS: usize = 12;

/// A cluster of three nodes with four flows each, in which one node has all the high-traffic flows.
struct Uneven {
    bed: Bed,
    node: usize,
    loud: BTreeSet<String>,
    quiet: FeedServer,
    others: Vec<tokio::process::Child>,
}

impl Uneven {
    /// Starts the cluster with the high-traffic flows on `node`. Node 0 is the coordinator.
    async fn loud_on(node: usize) -> Uneven {
        let mut bed =
            Bed::with_arguments(&["all"; 3], &["--trade-every", "2s"], &FeedPlan { rate: 1.0, ..FeedPlan::new(FLOWS) })
                .await;
        bed.run_feeds(0..FLOWS).await;
        let flows = bed.flows().await;
        let loud = bed.of(&flows, node);
        let quiet = std::mem::replace(
            &mut bed.server,
            FeedServer::start(&FeedPlan { rate: 1000.0, ..FeedPlan::new(FLOWS) }).unwrap(),
        );
        let documents = Vec::from_iter(loud.iter().map(|id| bed.document(bed.server.number(id).unwrap())));
        bed.api().apply(&documents).await.unwrap();
        bed.all_read(loud.len()).await;
        Uneven { bed, node, loud, quiet, others: Vec::new() }
    }

    async fn busy(&self) -> Vec<Option<u64>> {
        let page: Value =
            serde_json::from_str(&self.bed.fleet.api(0).call(Method::GET, "/v1/nodes", None).await.unwrap()).unwrap();
        page["nodes"].as_array().unwrap().iter().map(|node| node["busy_percent"].as_u64()).collect()
    }

    /// Pins the node with the high-traffic flows to one CPU core. Unless the node is already at least 90 % busy, starts
    /// another busy process on that core.
    async fn crowd(&mut self, since: Instant) {
        assert!(since.elapsed() < PATIENCE, "{:?}", self.busy().await);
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
        sleep(ROUND / 2).await;
    }

    async fn gone(&mut self) -> Vec<String> {
        let flows = self.bed.flows().await;
        self.loud.difference(&self.bed.of(&flows, self.node)).cloned().collect()
    }

    async fn is_relieved(&mut self) -> String {
        let start = Instant::now();
        while self.gone().await.len() < 2 {
            self.crowd(start).await;
        }
        self.says("node ls");
        self.others.clear();
        self.bed.even().await;
        let gone = self.gone().await.remove(0);
        assert!(self.says(&format!("flow why {gone}")).contains(&format!("swap, n{} was busy", self.node + 1)));
        gone
    }

    fn says(&self, line: &str) -> String {
        let server = format!("http://{}", self.bed.fleet.api(0).address());
        let output = Command::new(env!("CARGO_BIN_EXE_tenure"))
            .args(line.split(' '))
            .env("TENURE_SERVER", server)
            .output()
            .unwrap();
        let said = String::from_utf8(output.stdout).unwrap();
        figure(format!("tenure {line}\n{said}"));
        said
    }

    async fn rests(&mut self, rounds: u32) {
        let epochs = async |bed: &mut Bed| Vec::from_iter(bed.flows().await.values().map(|flow| flow.epoch()));
        let before = epochs(&mut self.bed).await;
        sleep(ROUND * rounds).await;
        assert_eq!((epochs(&mut self.bed).await, self.gone().await), (before, Vec::new()));
        figure(format!("no move in {rounds} rounds"));
    }

    async fn has_every_row_once(mut self) {
        self.bed.close(&self.loud).await;
        let others = self.quiet.names().filter(|id| !self.loud.contains(*id)).map(str::to_owned).collect();
        self.bed.server = self.quiet;
        self.bed.close(&others).await;
    }
}

#[tokio::test]
async fn a_throttled_node_gives_loud_flows_away() {
    let mut cluster = Uneven::loud_on(1).await;
    cluster.is_relieved().await;
    cluster.has_every_row_once().await;
}

#[tokio::test]
async fn the_coordinator_gives_loud_flows_away_and_keeps_its_office() {
    let mut cluster = Uneven::loud_on(0).await;
    cluster.is_relieved().await;
    assert_eq!(cluster.bed.fleet.cluster().await.unwrap().coordinator.unwrap(), "n1");
    cluster.has_every_row_once().await;
}

#[tokio::test]
async fn at_rest_nothing_moves_however_uneven_the_work_is() {
    let mut cluster = Uneven::loud_on(1).await;
    let start = Instant::now();
    while cluster.busy().await[1] < Some(25) {
        cluster.crowd(start).await;
        sleep(ROUND).await;
    }
    cluster.rests(10).await;
    assert_eq!(cluster.says("node ls").matches(" %").count(), 3);
    let compared = cluster.says("plan --compare hashing");
    let ours = Vec::from_iter(
        compared.lines().nth(2).unwrap().split(' ').filter_map(|word| word.parse().ok().map(f64::round)),
    );
    assert_eq!(ours, [1.0, 3.0, 4.0, 3.0], "even weights, all traffic on one of three nodes, and no unnecessary move");
}

mod release_0_1_0 {
    use super::*;

    #[tokio::test]
    async fn a_mixed_cluster_trades_nothing_and_a_released_node_reads_earlier_trades() {
        let mut cluster = Uneven::loud_on(1).await;
        let old = cluster.bed.plan("server");
        cluster.bed.fleet.plan_mut(old).program = cluster::released("0.1.0");
        cluster.bed.fleet.plan_mut(old).extra.truncate(2);
        cluster.bed.start(old).await;
        let start = Instant::now();
        while cluster.busy().await[1] < Some(90) {
            cluster.crowd(start).await;
        }
        cluster.rests(4).await;
        assert!(cluster.says("node ls").trim().ends_with(" -"));

        cluster.bed.end(old, Signal::TERM).await;
        let traded = cluster.is_relieved().await;
        cluster.bed.start(old).await;
        let api = cluster.bed.fleet.api(old);
        until("the older node shows the cause of the move", PATIENCE, async || {
            api.flow(&traded).await.is_ok_and(|it| it.to_string().contains("balance, n2 had more"))
        })
        .await;
    }
}
