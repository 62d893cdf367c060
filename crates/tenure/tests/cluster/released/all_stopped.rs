//! Upgrades for which all nodes are stopped first. They work from every release.

use std::time::Duration;

use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::server::Postgres;

use crate::support::cluster::{Bed, TIMEOUT, program, released};

const FEEDS: usize = 8;
const SERVERS: usize = 3;
/// The last nodes cannot hand over their flows, so they are made to exit after this time.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(4);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_from_release_0_1_0_works_on_the_embedded_store() {
    assert_upgrade_works_on_the_embedded_store("0.1.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_from_release_0_2_0_works_on_the_embedded_store() {
    assert_upgrade_works_on_the_embedded_store("0.2.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_from_release_0_2_0_works_on_a_store_in_postgresql() {
    assert_upgrade_works_on_a_store_in_postgresql("0.2.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_from_release_0_3_0_works_on_the_embedded_store() {
    assert_upgrade_works_on_the_embedded_store("0.3.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_from_release_0_3_0_works_on_a_store_in_postgresql() {
    assert_upgrade_works_on_a_store_in_postgresql("0.3.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_from_release_0_4_0_works_on_the_embedded_store() {
    assert_upgrade_works_on_the_embedded_store("0.4.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_from_release_0_4_0_works_on_a_store_in_postgresql() {
    assert_upgrade_works_on_a_store_in_postgresql("0.4.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_from_release_0_5_0_works_on_the_embedded_store() {
    assert_upgrade_works_on_the_embedded_store("0.5.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_from_release_0_5_0_works_on_a_store_in_postgresql() {
    assert_upgrade_works_on_a_store_in_postgresql("0.5.0").await;
}

async fn assert_upgrade_works_on_the_embedded_store(version: &str) {
    assert_upgrade_works(version, Bed::without_nodes(&[], &FeedPlan::new(FEEDS))).await;
}

async fn assert_upgrade_works_on_a_store_in_postgresql(version: &str) {
    let store = Postgres::start();
    assert_upgrade_works(version, Bed::in_database(store.database(), &[], &FeedPlan::new(FEEDS))).await;
}

async fn assert_upgrade_works(version: &str, mut bed: Bed) {
    for role in ["all"; SERVERS].into_iter().chain(["worker"]) {
        let node = bed.plan(role);
        bed.fleet.plan_mut(node).program = released(version);
        bed.start(node).await;
    }
    if bed.store.is_none() {
        bed.fleet.voters(SERVERS, TIMEOUT).await.expect("all servers vote");
    }
    bed.run_feeds(0..FEEDS).await;
    let suspended = bed.server.name(0).to_owned();
    bed.api().tell(&suspended, "suspend").await.expect("the flow is suspended");
    let rows_when_suspended = bed.rows().await.remove(&suspended);

    // A killed node leaves its session in the store, which the new nodes must not take for a running old node.
    bed.kill(SERVERS - 1);
    bed.fleet.shut_down(SHUTDOWN_TIMEOUT).await.expect("all nodes exit");
    for node in bed.fleet.all() {
        bed.fleet.plan_mut(node).program = program();
        bed.fleet.start(node).expect("the process starts");
    }
    for node in bed.fleet.all() {
        bed.fleet.ready(node, TIMEOUT).await.expect("the node becomes ready");
    }

    let (flows, feeds) = (bed.even().await, bed.all_feeds());
    assert!(flows.keys().eq(&feeds), "{flows:?}");
    assert_eq!(flows[&suspended].state, "suspended");
    assert_eq!(bed.rows().await.remove(&suspended), rows_when_suspended);
    bed.api().tell(&suspended, "resume").await.expect("the flow resumes");
    bed.even().await;
    bed.close(&feeds).await;
}
