//! Kills, freezes and hang-ups under flows with `standby`. The long form has 300 flows and 100 faults.

use std::time::Instant;

use tenure_testbed::size::size;

use super::{ContinuityBed, Losses, Mode, Variant};
use crate::support::cluster::figure;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_with_a_standby_lose_no_records_when_nodes_or_connections_fail() {
    let variants = Variant::each(&[Mode::Standby], size(8, 300) / 2);
    let faults = size(3, 100);
    let mut bed = ContinuityBed::start(&["all"; 3], variants, size(5, 2) as f64).await;
    let start = Instant::now();
    for fault in 0..faults {
        // Each node gets each kind of fault in turn.
        let node = (fault + fault / 3) % 3;
        match fault % 3 {
            0 => {
                bed.live.bed.kill(node);
                // Every other node returns at once, as it would under a supervisor.
                if fault.is_multiple_of(2) {
                    bed.wait_for_failover(node).await;
                }
                bed.live.bed.start(node).await;
                bed.settle_with(node).await;
            }
            1 => {
                bed.live.bed.fleet.freeze(node).expect("the process is stopped");
                bed.wait_for_failover(node).await;
                bed.live.bed.fleet.thaw(node).expect("the process continues");
                bed.settle_with(node).await;
            }
            _ => {
                bed.hang_up_holders();
                bed.settle().await;
            }
        }
    }
    let (flows, elapsed) = (bed.variants.len(), start.elapsed());
    bed.assert_complete(&format!("{flows} standby flows through {faults} faults in {elapsed:.0?}")).await;
    let interrupted = bed.live.feeds.counts().iter().filter(|feed| feed.lone_subscriptions > 1).count();
    assert_eq!(interrupted, 0, "feeds that had no reader");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disconnected_standby_reconnects_without_interrupting_the_holder() {
    let mut bed = ContinuityBed::with_long_sessions(&["all", "worker"], Variant::each(&[Mode::Standby], 1), 5.0).await;
    bed.run().await;
    let (before, connections) = (bed.settle().await, bed.live.feeds.counts());
    bed.feeds().for_each(|feed| bed.live.feeds.hang_up_one(feed, 1));
    let after = bed.settle().await;
    for (feed, now) in bed.live.feeds.counts().into_iter().enumerate() {
        assert_eq!(after[feed]["token"], before[feed]["token"]);
        assert_eq!(now.connections, connections[feed].connections + 1);
    }
    bed.assert_complete("the upstream closes the standbys' connections").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ledger_shows_the_gap_when_holder_and_standby_die_together() {
    const WORKERS: [usize; 2] = [1, 2];
    let roles = ["server", "worker", "worker"];
    let mut bed = ContinuityBed::start(&roles, Variant::each(&[Mode::Standby], 2), 10.0).await;
    // Both nodes are frozen first, so that neither can react to the other's death.
    for node in WORKERS {
        bed.live.bed.fleet.freeze(node).expect("the process is stopped");
    }
    for node in WORKERS {
        bed.live.bed.kill(node);
    }
    for node in WORKERS {
        bed.live.bed.start(node).await;
    }
    bed.settle().await;

    let losses = bed.losses().await;
    figure(format!("holder and standby die together: {}", losses.iter().copied().sum::<Losses>()));
    for (feed, Losses { lost, doubled, .. }) in losses.into_iter().enumerate() {
        assert!(lost > 0 && doubled == 0, "feed {feed} lost {lost} records and doubled {doubled}");
        let gaps = format!(
            "SELECT count(*) FROM tenure_gaps WHERE flow = '{}' AND kind = 'failure' \
             AND (records = 'unknown' OR missing = {lost})",
            ContinuityBed::id(feed)
        );
        bed.wait_for_rows(&format!("feed {feed} has a gap for its {lost} lost records"), &gaps, "1").await;
    }
}
