//! Drops some of one node's packets. The tests need root, because each node runs in its own network namespace.

mod bed;

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tenure_testbed::{network::Traffic, size::size};
use tokio::time::sleep;

use self::bed::NetworkBed;
use crate::support::cluster::{NodeKind, TIMEOUT, figure, until};

/// For how long a fault lasts in which nothing may happen. That is twice the time in which a faulty node loses its flows.
const WATCH_PERIOD: Duration = Duration::from_secs(30);

impl NetworkBed {
    /// Asserts that these nodes are ready, or that they are not, throughout [`WATCH_PERIOD`].
    async fn assert_readiness_lasts(&self, nodes: &[usize], is_ready: bool) {
        let start = Instant::now();
        while start.elapsed() < WATCH_PERIOD {
            for node in nodes {
                assert_eq!(self.is_ready(*node).await, is_ready, "node {node} after {:?}", start.elapsed());
            }
            sleep(Duration::from_millis(500)).await;
        }
    }

    /// Blocks some traffic of a node, and asserts that only this node becomes unfit, and only for so long.
    async fn cut_off(&mut self, traffic: &[Traffic], situation: &str) -> [bed::Effects; 4] {
        let ((node, _), before) = (self.bed.live.bed.pick(NodeKind::Plain).await, self.baseline().await);
        self.block(node, traffic);
        figure(format!(
            "{situation}: the flows of each kind run elsewhere after {:.1?}",
            self.wait_until_empty(node).await
        ));
        self.assert_readiness_lasts(&[node], false).await;
        assert!(self.is_ready((node + 1) % 3).await && self.is_ready((node + 2) % 3).await);
        let flows = self.get((node + 1) % 3, "/v1/flows?limit=1000").await.to_string();
        assert!(!flows.contains("one_connection"), "the node's fault is blamed on the upstream: {flows}");
        let effects = self.effects(&before, situation).await;
        assert!(effects.iter().all(|it| it.most_moves == 1), "{effects:?}");
        self.unblock(node, traffic);
        self.wait_until_ready(node).await;
        effects
    }

    /// Starts three new nodes, whose `blocked` traffic is dropped.
    fn start_new_nodes(&mut self, blocked: &[Traffic]) -> [usize; 3] {
        [(); 3].map(|()| {
            let node = self.plan_node();
            self.block(node, blocked);
            self.start_node(node);
            node
        })
    }
}

#[tokio::test]
async fn flows_leave_a_node_that_is_cut_off_from_the_upstreams() {
    let mut network = NetworkBed::start().await;
    let [resuming, _, _, standby] = network.cut_off(&network.upstreams(), "cut off from the upstreams").await;
    assert_eq!((resuming.losses.lost, standby.losses.lost), (0, 0));
}

#[tokio::test]
async fn flows_leave_a_node_that_is_cut_off_from_the_database() {
    let mut network = NetworkBed::start().await;
    let database = Traffic::To(network.bed.live.bed.postgres.port());
    let [resuming, ..] = network.cut_off(&[database], "cut off from the database").await;
    assert_eq!(resuming.losses.lost, 0);
}

#[tokio::test]
async fn a_leader_that_accepts_no_connections_gives_up_its_leadership() {
    let mut network = NetworkBed::start().await;
    let ((leader, _), before) = (network.bed.live.bed.pick(NodeKind::Leader).await, network.baseline().await);
    let plan = network.bed.live.bed.fleet.plan_of(leader).clone();
    network.block(leader, &[plan.api, plan.peer].map(|address| Traffic::FromHosts(address.port())));
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let api = network.bed.live.bed.fleet.api(others[0]);
    let is_replaced = || async { api.cluster().await.is_ok_and(|it| it.leader().is_some_and(|it| it != plan.name)) };
    until("another node is the leader", TIMEOUT, is_replaced).await;
    network.wait_until_ready(others[0]).await;
    network.wait_until_ready(others[1]).await;
    network.assert_readiness_lasts(&others, true).await;

    let flows = network.bed.live.bed.fleet.api(others[0]).flows().await.expect("the flows");
    let [resuming, _, _, standby] = network.effects(&before, "a leader that accepts no connections").await;
    assert_eq!((resuming.losses.lost, standby.losses.lost), (0, 0));
    let taken = flows.values().filter(|it| it.node == Some(plan.name.clone()) && before.flows[&it.id].node != it.node);
    assert_eq!(taken.count(), 0, "the former leader has taken flows from the healthy nodes");
}

#[tokio::test]
async fn flows_do_not_return_to_a_node_whose_link_keeps_failing() {
    let mut network = NetworkBed::start().await;
    let ((node, _), before) = (network.bed.live.bed.pick(NodeKind::Plain).await, network.baseline().await);
    for _ in 0..size(3, 5) {
        network.block(node, &[Traffic::All]);
        sleep(Duration::from_secs(9)).await;
        network.unblock(node, &[Traffic::All]);
        sleep(Duration::from_secs(7)).await;
    }
    let effects = network.effects(&before, "a link that is down for 9 of every 16 seconds").await;
    assert!(effects.iter().all(|it| it.most_moves == 1), "{effects:?}");
    assert_eq!((effects[0].losses.lost, effects[3].losses.lost), (0, 0));
}

#[tokio::test]
async fn a_deployment_stalls_if_its_new_nodes_cannot_reach_the_upstreams() {
    let mut network = NetworkBed::start().await;
    let before = network.baseline().await;
    let new = network.start_new_nodes(&network.upstreams());
    network.assert_readiness_lasts(&new, false).await;
    assert_eq!(network.bed.live.bed.fleet.nodes().await.expect("the nodes").len(), 6, "the new nodes have joined");
    let effects = network.effects(&before, "new nodes that cannot reach the upstreams").await;
    assert!(effects.iter().all(|it| (it.most_moves, it.losses.lost) == (0, 0)), "{effects:?}");
}

#[tokio::test]
async fn a_deployment_succeeds_while_the_upstreams_are_down() {
    let mut network = NetworkBed::start().await;
    let upstreams = network.upstreams();
    (0..3).for_each(|node| network.block(node, &upstreams));
    network.assert_readiness_lasts(&[0, 1, 2], true).await;
    let (start, new) = (Instant::now(), network.start_new_nodes(&upstreams));
    for node in new {
        network.wait_until_ready(node).await;
    }
    figure(format!("with the upstreams down, the new nodes are ready after {:.1?}", start.elapsed()));
    for node in 0..3 {
        network.bed.live.bed.end(node, Signal::TERM).await;
    }
    new.into_iter().for_each(|node| network.unblock(node, &upstreams));
    network.bed.checkpoint().await;
}

#[tokio::test]
async fn replacing_the_nodes_one_at_a_time_interrupts_a_live_feed_once() {
    let mut network = NetworkBed::with_settle(false).await;
    let before = network.baseline().await;
    for old in 0..3 {
        let new = network.plan_node();
        network.start_node(new);
        network.wait_until_ready(new).await;
        network.bed.settle_with(new).await;
        network.bed.live.bed.end(old, Signal::TERM).await;
        network.bed.settle().await;
    }
    let [resuming, plain, overlap, standby] = network.effects(&before, "replacing the nodes one at a time").await;
    assert_eq!((plain.most_moves, resuming.losses.lost, overlap.losses.lost, standby.losses.lost), (1, 0, 0, 0));
}
