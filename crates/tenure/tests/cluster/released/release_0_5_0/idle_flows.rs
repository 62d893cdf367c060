//! A node omits idle flows from its status reports, so each release must understand the other one's confirmations.

use std::time::{Duration, Instant};

use tenure_fleet::feeds::FeedPlan;
use tenure_node::status::{MAX_REPORT_AGE, REPORT_INTERVAL};
use tenure_testbed::server::Postgres;
use tokio::time::sleep;

use super::VERSION;
use crate::support::cluster::{Bed, TIMEOUT, released, until};

/// A periodic report repeats 500 idle flows. With more than twice that number, some flows are omitted from two reports
/// in a row, which takes longer than [`MAX_REPORT_AGE`].
const FLOWS: usize = 1200;
/// Much shorter than the three seconds for which such a flow would be shown as `unknown`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until both servers show every flow as running, and asserts that they continue to do so.
async fn assert_flows_stay_running(bed: &Bed) {
    let total = bed.server.names().count();
    let running = async |server: usize| {
        let flows = bed.fleet.api(server).with_timeout(TIMEOUT).flows().await;
        flows.map(|flows| flows.values().filter(|flow| flow.state == "running").count())
    };
    for server in 0..2 {
        until("every flow is running", TIMEOUT, async || running(server).await.is_ok_and(|count| count == total)).await;
    }
    // The node needs up to two reports to find that a flow is idle.
    let end = Instant::now() + 2 * REPORT_INTERVAL + MAX_REPORT_AGE;
    while Instant::now() < end {
        sleep(POLL_INTERVAL).await;
        for server in 0..2 {
            assert_eq!(running(server).await.expect("the flows"), total, "running on {}", bed.fleet.name(server));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_flows_are_shown_as_running_in_a_mixed_cluster() {
    let store = Postgres::start();
    // Long sessions survive a busy machine.
    let mut bed = Bed::in_database(store.database(), &["--session-ttl", "30s"], &FeedPlan::new(2 * FLOWS));
    bed.server.stop_production();
    let old = bed.plan("all");
    bed.fleet.plan_mut(old).program = released(VERSION);
    bed.start(old).await;
    bed.add("all").await;
    // Each node runs half of the flows, so each release depends on the other one's confirmations.
    bed.run_feeds(0..2 * FLOWS).await;
    assert_flows_stay_running(&bed).await;
}
