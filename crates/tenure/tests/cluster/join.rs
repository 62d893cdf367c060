//! When a fourth node joins a cluster of three, exactly the minimum number of flows must move, and no flow may move
//! twice.

use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::size::size;
use tokio::time::sleep;

use crate::support::cluster::{Bed, LONG_SESSIONS, OBSERVATION_PERIOD, assert_moved_once, fewest_moves, figure};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_minimum_number_of_flows_moves_when_a_node_joins() {
    let feeds = size(60, 1_000);
    let mut bed = Bed::with_arguments(&["all"; 3], LONG_SESSIONS, &FeedPlan::new(feeds)).await;
    bed.run_feeds(0..feeds).await;
    let before = bed.even().await;
    let mut counts = bed.counts(&before);
    counts.push(0);
    let joined = bed.server.now();
    let node = bed.add("all").await;
    bed.even().await;
    sleep(OBSERVATION_PERIOD).await;
    let after = bed.even().await;
    let name = bed.fleet.name(node).to_owned();
    assert_moved_once(&before, &after, fewest_moves(&counts), &name);
    assert_eq!(bed.left_since(joined), bed.of(&after, node), "only what moved changed its reader");
    let gaps = bed.server.report().gaps_between(joined, bed.server.now());
    figure(format!("{} flows moved to {name}, the minimum; {gaps}", fewest_moves(&counts)));
    let all = bed.all_feeds();
    bed.close(&all).await;
}
