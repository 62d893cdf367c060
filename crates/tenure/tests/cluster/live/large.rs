//! Stops PostgreSQL under three nodes. The long form has 1,000 feeds and an outage of ten minutes.
//!
//! The feeds never replay a record, and disconnect slow readers. A feed has caught up once the table has everything
//! that the feed had sent two seconds earlier.

use std::{
    fs,
    time::{Duration, Instant},
};

use serde_json::json;
use tenure_testbed::size::size;
use tokio::time::sleep;

use super::{LiveBed, LivePlan};
use crate::support::cluster::{TIMEOUT, figure};

/// With [`PADDING_BYTES`], the long form gives each node a backlog of about 115 MiB. Its memory may hold 64 MiB.
const RECORDS_PER_SECOND: f64 = 2.0;
const PADDING_BYTES: usize = 250;
const MAX_MEMORY_GROWTH_MIB: u64 = 256;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_flows_survive_a_sink_outage_when_the_store_is_embedded() {
    survive_outage(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_flows_survive_an_outage_of_the_database_shared_by_the_store_and_the_sink() {
    survive_outage(true).await;
}

/// Returns a size from the kernel's status of each node's process.
fn memory_mib(live: &mut LiveBed, label: &str) -> [u64; 3] {
    [0, 1, 2].map(|node| {
        let pid = live.bed.fleet.process(node).expect("a process").id();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the node's status");
        let value = status.lines().find_map(|line| line.strip_prefix(label)).expect("the node is alive");
        value.trim_end_matches("kB").trim().parse::<u64>().expect("a number") / 1024
    })
}

async fn survive_outage(is_store_in_database: bool) {
    let feeds = size(30, 1000);
    let outage = Duration::from_secs(size(10, 600) as u64);
    let plan = LivePlan { roles: &["all"; 3], feeds, is_store_in_database, ..LivePlan::default() };
    let mut live = LiveBed::without_flows(plan).await;
    live.sql("CREATE INDEX ON trades (feed, seq)");
    let flows = Vec::from_iter((0..feeds).map(|feed| {
        live.feeds.set_pace(feed, RECORDS_PER_SECOND, PADDING_BYTES);
        let mut flow = live.document(feed);
        flow["sink"]["postgres"]["columns"]["pad"] = json!("/pad");
        flow
    }));
    live.apply(&flows).await;
    live.bed.even().await;
    live.wait_for_records(size(2, 20) as u64).await;
    let before = memory_mib(&mut live, "VmRSS:");

    live.bed.postgres.stop();
    sleep(outage).await;
    let backlog_mib = live.bed.metric("tenure_backlog_bytes").await / (1024.0 * 1024.0);
    live.bed.postgres.start_again();
    let start = Instant::now();
    // The feeds keep sending. They have caught up once each has stored what it had sent two seconds earlier.
    loop {
        let sent = Vec::from_iter(live.feeds.counts().iter().map(|feed| feed.sent));
        sleep(Duration::from_secs(2)).await;
        let behind = live.number(&format!(
            "SELECT count(*) FROM unnest(ARRAY{sent:?}) WITH ORDINALITY AS feeds (sent, place) \
             WHERE coalesce((SELECT max(seq) FROM trades WHERE feed = place - 1), 0) < sent"
        ));
        if behind == 0 {
            break;
        }
        assert!(start.elapsed() < TIMEOUT + outage, "{behind} feeds have not caught up: {}", live.tally());
    }
    let (catch_up, peak) = (start.elapsed(), memory_mib(&mut live, "VmHWM:"));
    let growth = [0, 1, 2].map(|node| peak[node].saturating_sub(before[node]));

    let store = if is_store_in_database { "store in the database" } else { "embedded store" };
    figure(format!(
        "{store}: {feeds} feeds of {RECORDS_PER_SECOND} records per second with {PADDING_BYTES} bytes of padding, outage \
         {outage:?}, backlog {backlog_mib:.1} MiB, caught up in {catch_up:.1?}; memory per node {before:?} MiB before \
         the outage, and {growth:?} MiB more at the peak"
    ));
    live.finish(store).await.assert_intact();
    assert!(growth.iter().all(|mib| *mib <= MAX_MEMORY_GROWTH_MIB));
}
