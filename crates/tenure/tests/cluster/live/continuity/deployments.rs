//! Rolling deployments under flows with `overlap`. The long form has 1,000 flows and 20 deployments.

use std::time::Instant;

use tenure_testbed::size::size;

use super::{ContinuityBed, Mode, Variant};
use crate::support::cluster::figure;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_in_overlap_mode_lose_no_records_during_rolling_deployments() {
    let variants = Variant::each(&[Mode::Overlap], size(12, 1000) / 2);
    let deployments = size(1, 20);
    let mut bed = ContinuityBed::start(&["all"; 3], variants, size(5, 1) as f64).await;
    let (start, mut shutdowns) = (Instant::now(), Vec::new());
    // Like an orchestrator, this waits only for readiness, so nodes also stop while flows are moving to them.
    for _ in 0..deployments {
        for node in bed.live.bed.fleet.all() {
            shutdowns.push(bed.restart_node(node).await);
        }
    }
    bed.settle().await;

    shutdowns.sort_unstable();
    let (median, slowest) = (shutdowns[shutdowns.len() / 2], shutdowns[shutdowns.len() - 1]);
    let (flows, counts) = (bed.variants.len(), bed.live.feeds.counts());
    let replaced: u64 = counts.iter().map(|feed| feed.connections - 1).sum();
    figure(format!(
        "{deployments} deployments of three nodes took {:.0?} and opened {replaced} connections; a node stopped in \
         {median:.1?}, and the slowest in {slowest:.1?}",
        start.elapsed()
    ));
    bed.assert_complete(&format!("{flows} overlap flows through {deployments} rolling deployments")).await;
    // A slow feed can be without a reader for a moment and still lose no record.
    assert_eq!(counts.iter().filter(|feed| feed.lone_subscriptions > 1).count(), 0, "feeds that had no reader");
}
