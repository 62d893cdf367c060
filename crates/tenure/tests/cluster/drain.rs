//! Sends SIGTERM to one of three nodes that run up to 1,000 feeds. The node must hand over all its flows and exit with
//! status 0. The test runs for an ordinary node and for the Raft leader.

use std::time::Instant;

use rustix::process::Signal;
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::size::size;

use crate::support::cluster::{Bed, LONG_SESSIONS, NodeKind, TIMEOUT, figure};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_receives_sigterm_hands_over_each_flow() {
    let feeds = size(60, 1_000);
    let mut bed = Bed::with_arguments(&["all"; 3], LONG_SESSIONS, &FeedPlan::new(feeds)).await;
    bed.run_feeds(0..feeds).await;
    for part in [NodeKind::Plain, NodeKind::Leader] {
        let (node, led) = bed.pick(part).await;
        drain(&mut bed, node, led, feeds).await;
        bed.start(node).await;
        bed.even().await;
    }
    let all = bed.all_feeds();
    bed.close(&all).await;
}

async fn drain(bed: &mut Bed, node: usize, led: bool, feeds: usize) {
    let before = bed.flows().await;
    let leaving = bed.of(&before, node);
    let (signalled_at, start) = (bed.server.now(), Instant::now());
    bed.fleet.signal(node, Signal::TERM).expect("the signal is sent");
    let process = bed.fleet.process(node).expect("a process");
    let status = process.end_within(TIMEOUT).await.expect("its status").expect("it ends");
    let took = start.elapsed();
    assert_eq!(status.code(), Some(0), "{}", bed.fleet.plan_of(node).last_words(20));
    bed.fleet.kill(node).expect("it has ended");
    bed.wait_for_disconnects(&leaving, signalled_at).await;
    bed.all_read(feeds).await;
    let gaps = bed.server.report().gaps_between(signalled_at, bed.server.now());
    let what = if led { "the raft leader" } else { "a plain node" };
    figure(format!("SIGTERM to {what} with {} flows: exit 0 after {took:.1?}; {gaps}", leaving.len()));
    assert_eq!(bed.left_since(signalled_at), leaving, "only its own feeds changed their reader");
    bed.assert_handed_over(node);
    bed.even().await;
    for flow in &leaving {
        let history = bed.history(flow).await;
        assert!(history.iter().all(|(_, _, why)| why != "holder_gone"), "{flow} failed over: {history:?}");
    }
}
