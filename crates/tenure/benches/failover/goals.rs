//! Measures the delays for which Tenure has a goal. The tests only check their causes, because the times depend on the
//! machine.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tenure_fleet::documents::TABLE;

use crate::{
    ROLES,
    support::cluster::{Bed, TIMEOUT, until},
};

const WORKER: usize = ROLES.len() - 1;

pub(crate) async fn measure(bed: &mut Bed) {
    hand_over(bed).await;
    claim_from_a_frozen_writer(bed).await;
    shut_down_with_a_hung_sink(bed).await;
}

fn print(what: &str, took: Duration, goal: Duration) {
    println!("{what}: {took:.2?}; goal {goal:?}{}", if took <= goal { "" } else { ", MISSED" });
}

async fn hand_over(bed: &mut Bed) {
    let flows = bed.even().await;
    let (leaving, since) = (bed.of(&flows, WORKER), bed.server.now());
    bed.end(WORKER, Signal::TERM).await;
    bed.wait_for_disconnects(&leaving, since).await;
    bed.all_read(flows.len()).await;
    let gaps = bed.server.report().gaps_between(since, bed.server.now());
    print("gap of a feed after SIGTERM, 99th percentile", gaps.p99, Duration::from_millis(500));
    bed.start(WORKER).await;
}

/// Suspends a flow, locks its fence as a frozen node would, and resumes the flow. It connects after its claim.
async fn claim_from_a_frozen_writer(bed: &mut Bed) {
    bed.even().await;
    let (api, flow, start) = (bed.api(), bed.server.name(0).to_owned(), Instant::now());
    api.tell(&flow, "suspend").await.expect("the flow is suspended");
    print("suspend", start.elapsed(), Duration::from_secs(10));

    let frozen = bed.database().await;
    let lock = format!("SELECT FROM tenure_flow_fence WHERE flow = '{flow}' FOR UPDATE");
    frozen.batch_execute(&format!("SET application_name = 'tenure/frozen/1'; BEGIN; {lock}")).await.expect("the lock");
    let (since, start) = (bed.server.now(), Instant::now());
    api.tell(&flow, "resume").await.expect("the flow is resumed");
    until("the flow has connected", TIMEOUT, || async { bed.came_since(since).contains(&flow) }).await;
    print("claim of a fence that a frozen node has locked", start.elapsed(), Duration::from_secs(2));
}

async fn shut_down_with_a_hung_sink(bed: &mut Bed) {
    bed.even().await;
    let blocker = bed.database().await;
    blocker.batch_execute(&format!("BEGIN; LOCK TABLE {TABLE}")).await.expect("the lock");
    let start = Instant::now();
    bed.end(WORKER, Signal::TERM).await;
    print("shutdown while the sink hangs", start.elapsed(), Duration::from_secs(25));
    blocker.batch_execute("ROLLBACK").await.expect("the table is free");
    bed.even().await;
}
