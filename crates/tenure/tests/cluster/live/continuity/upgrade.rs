//! Flows with `continuity` during a rolling upgrade.

use super::{ContinuityBed, Mode, Variant};
use crate::support::cluster::{program, released};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_with_continuity_lose_no_records_in_a_rolling_upgrade_from_release_0_5_0() {
    let mut bed = ContinuityBed::without_nodes(Variant::each(&[Mode::Overlap, Mode::Standby], 2), 5.0).await;
    bed.program = released("0.5.0");
    bed.add_nodes(&["all"; 3]).await;
    bed.run().await;
    for node in bed.live.bed.fleet.all() {
        bed.live.bed.fleet.plan_mut(node).program = program();
        bed.restart_node(node).await;
        bed.settle_with(node).await;
    }
    bed.assert_complete("a rolling upgrade from 0.5.0").await;
}
