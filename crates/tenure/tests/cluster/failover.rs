//! Tests failover. Whichever node is killed, other nodes take over its feeds, and no record is lost or
//! duplicated. Flows on the surviving nodes are not disturbed. The tests time out if a failover waits for a session to
//! expire.

use std::collections::BTreeSet;

use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::size::size;
use tokio::time::sleep;

use crate::support::cluster::{
    Bed, LONG_SESSIONS, NodeKind, OBSERVATION_PERIOD, TIMEOUT, assert_moved_once, fewest_moves, figure, until,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_of_a_killed_node_fail_over_without_lost_or_duplicated_records() {
    let feeds = size(60, 1_000);
    let mut bed = Bed::with_arguments(&["all"; 3], LONG_SESSIONS, &FeedPlan::new(feeds)).await;
    bed.run_feeds(0..feeds).await;
    for part in [NodeKind::Plain, NodeKind::Coordinator, NodeKind::Leader] {
        let (node, led) = bed.pick(part).await;
        lose(&mut bed, part, node, led, feeds).await;
        come_back(&mut bed, node).await;
    }
    let all = bed.all_feeds();
    bed.close(&all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_strict_flows_wait_for_session_expiry_when_their_node_is_killed() {
    const FEEDS: usize = 40;
    let roles = ["all", "all", "all", "worker"];
    let mut bed = Bed::with_arguments(&roles, LONG_SESSIONS, &FeedPlan::new(FEEDS)).await;
    let strict = |feed: &usize| feed.is_multiple_of(3);
    let documents = (0..FEEDS).map(|feed| {
        let mut document = bed.document(feed);
        if strict(&feed) {
            document["supervision"] = serde_json::json!({ "on_lease_loss": "stop" });
        }
        document
    });
    let documents: Vec<_> = documents.collect();
    assert_eq!(bed.fleet.api(0).apply(&documents).await.expect("applied").failed, 0);
    let strict: BTreeSet<String> = (0..FEEDS).filter(strict).map(|feed| bed.server.name(feed).to_owned()).collect();
    let mut waiting = BTreeSet::new();
    for (node, what) in [(3, "the worker"), (bed.pick(NodeKind::Leader).await.0, "the leader")] {
        let before = bed.even().await;
        bed.wait_until_monitored().await;
        let victims = bed.of(&before, node);
        let killed = bed.kill(node);
        bed.wait_for_disconnects(&victims, killed).await;
        waiting.extend(victims.intersection(&strict).cloned());
        assert!(!waiting.is_empty() && !victims.is_subset(&strict), "{what} has feeds of both kinds: {victims:?}");
        bed.all_read(FEEDS - waiting.len()).await;
        sleep(OBSERVATION_PERIOD).await;
        assert_eq!(bed.server.read_now(), FEEDS - waiting.len(), "strict flows wait for the session to expire");
        let api = bed.api();
        let name = bed.fleet.name(node).to_owned();
        until(&format!("{name} is listed as suspected"), TIMEOUT, || async {
            api.nodes().await.is_ok_and(|nodes| nodes.iter().any(|it| it.name == name && it.state == "suspected"))
        })
        .await;
        if node == 3 {
            bed.start(node).await;
            waiting.clear();
        }
    }
}

async fn lose(bed: &mut Bed, part: NodeKind, node: usize, led: bool, feeds: usize) {
    bed.wait_until_monitored().await;
    let before = bed.flows().await;
    let victims = bed.of(&before, node);
    let killed = bed.kill(node);
    bed.wait_for_disconnects(&victims, killed).await;
    bed.all_read(feeds).await;
    // Wait long enough for any disturbance of other flows to show.
    sleep(OBSERVATION_PERIOD).await;
    let gaps = bed.server.report().gaps_between(killed, bed.server.now());
    figure(format!("SIGKILL to the {part:?} node, led raft: {led}: {gaps}"));

    assert_eq!(bed.left_since(killed), victims, "only the dead node's feeds lost their reader");
    let after = bed.flows().await;
    for (id, flow) in before.iter().filter(|(id, _)| !victims.contains(*id)) {
        assert_eq!(
            (&flow.node, &flow.token),
            (&after[id].node, &after[id].token),
            "{id} must not be moved or restarted"
        );
    }
}

async fn come_back(bed: &mut Bed, node: usize) {
    let before = bed.even().await;
    let fewest = fewest_moves(&counts_with(bed, &before, node));
    let back = bed.server.now();
    bed.start(node).await;
    bed.even().await;
    sleep(OBSERVATION_PERIOD).await;
    let after = bed.even().await;
    let name = bed.fleet.name(node).to_owned();
    assert_moved_once(&before, &after, fewest, &name);
    let moved = bed.of(&after, node);
    let reopened: BTreeSet<String> = bed.left_since(back);
    assert_eq!(reopened, moved, "only what moved changed its reader");
    for flow in moved.iter().take(5) {
        let history = bed.history(flow).await;
        assert_eq!(history.last().map(|(_, node, why)| (node.as_str(), why.as_str())), Some((&*name, "balance")));
    }
    let gaps = bed.server.report().gaps_between(back, bed.server.now());
    figure(format!("{name} is back: {fewest} flows moved, the minimum; {gaps}"));
}

/// Returns the number of flows on each node. The result includes the node `back`, which is about to rejoin and has no
/// flows.
fn counts_with(
    bed: &mut Bed,
    flows: &std::collections::BTreeMap<String, tenure_fleet::client::FlowInfo>,
    back: usize,
) -> Vec<usize> {
    let mut counts = bed.counts(flows);
    counts.push(bed.of(flows, back).len());
    counts
}
