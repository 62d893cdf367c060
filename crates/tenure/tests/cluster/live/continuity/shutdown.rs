//! Nodes that use their `--shutdown-timeout` to keep reading, and nodes that have no reason to.
//!
//! The long form of the deployments has 75 flows and a limit of one connection per second.

use std::{
    fs,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use tenure_testbed::size::size;
use tokio::time::sleep;

use super::{
    ContinuityBed, Mode, Variant,
    bed::Repeats::{Key, Position},
};
use crate::support::cluster::figure;

/// The value in `deploy/`. The nodes' disks are deleted, as on Fargate.
const ARGUMENTS: &[&str] = &["--shutdown-timeout", "110s", "--ephemeral"];
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(110);
const FAILOVER_PERIOD: Duration = Duration::from_secs(12);

async fn without_nodes(arguments: &'static [&'static str], flows: usize) -> ContinuityBed {
    let variant = |feed: usize| Variant { mode: Mode::Overlap, repeats: [Position, Key][feed % 2] };
    ContinuityBed::with_arguments(arguments, (0..flows).map(variant).collect(), 5.0).await
}

fn keep_store_in_database(bed: &mut ContinuityBed) {
    bed.live.bed.store = Some(bed.live.bed.url.clone());
}

/// Starts three nodes that open at most one connection to the feeds in this many seconds.
async fn add_limited_nodes(bed: &mut ContinuityBed, seconds: usize) -> [usize; 3] {
    let bed = &mut bed.live.bed;
    let config = bed.fleet.dir().join(format!("{seconds}s.toml"));
    fs::write(&config, format!("[connection-limits]\n'127.0.0.1' = '1/{seconds}s'\n")).expect("a file");
    let mut nodes = [0; 3];
    for node in &mut nodes {
        *node = bed.plan("all");
        bed.fleet.plan_mut(*node).extra.extend(["--config".to_owned(), config.display().to_string()]);
        bed.start(*node).await;
    }
    nodes
}

/// Starts three nodes with all flows, and then three empty ones. Returns the old nodes.
async fn begin_deployment(bed: &mut ContinuityBed) -> [usize; 3] {
    let old = add_limited_nodes(bed, 1).await;
    // All flows use one port, so that they share the limit.
    let sources = Vec::from_iter(bed.feeds().map(|feed| bed.live.feeds.source(feed)));
    bed.apply(|feed, document| document["source"] = sources[feed].clone()).await;
    bed.settle().await;
    // In both forms, a new node's last connection opens later than the default timeout would allow.
    add_limited_nodes(bed, size(25, 1)).await;
    old
}

fn terminate(bed: &mut ContinuityBed, nodes: &[usize]) -> Instant {
    nodes.iter().for_each(|node| bed.live.bed.fleet.signal(*node, Signal::TERM).expect("the signal is sent"));
    Instant::now()
}

/// Waits for a clean exit of each node, and deletes its disk.
async fn wait_for_exits(bed: &mut ContinuityBed, nodes: &[usize], signalled: Instant) {
    let bed = &mut bed.live.bed;
    for &node in nodes {
        let process = bed.fleet.process(node).expect("a process");
        let status = process.end_within(SHUTDOWN_TIMEOUT).await.expect("its status").expect("it exits");
        assert!(status.success(), "{}", bed.fleet.plan_of(node).last_words(20));
        bed.fleet.kill(node).expect("nothing is left of it");
        bed.assert_handed_over(node);
        bed.discard(node);
    }
    figure(format!("the last of {} nodes exited {:.1?} after SIGTERM", nodes.len(), signalled.elapsed()));
}

fn flows() -> usize {
    size(6, 75)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_loses_no_records_although_the_new_nodes_have_a_connection_limit() {
    let mut bed = without_nodes(ARGUMENTS, flows()).await;
    let old = begin_deployment(&mut bed).await;
    let signalled = terminate(&mut bed, &old);
    wait_for_exits(&mut bed, &old, signalled).await;
    bed.assert_complete(&format!("{} overlap flows, SIGTERM to all old nodes", flows())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_loses_no_records_although_the_database_of_the_store_and_the_sink_fails_over() {
    let mut bed = without_nodes(ARGUMENTS, flows()).await;
    keep_store_in_database(&mut bed);
    let old = begin_deployment(&mut bed).await;
    bed.live.bed.postgres.stop();
    let signalled = terminate(&mut bed, &old);
    sleep(FAILOVER_PERIOD).await;
    bed.live.bed.postgres.start_again();
    wait_for_exits(&mut bed, &old, signalled).await;
    bed.assert_complete(&format!("{} overlap flows, SIGTERM to all old nodes during a failover", flows())).await;
}

/// Each wait for the deadline would outlast the test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_without_successors_do_not_wait_for_their_deadline() {
    let mut bed = without_nodes(&["--shutdown-timeout", "1h"], 3).await;
    bed.add_nodes(&["all"; 3]).await;
    bed.run().await;
    let signalled = terminate(&mut bed, &[0, 1, 2]);
    wait_for_exits(&mut bed, &[0, 1, 2], signalled).await;

    let mut bed = without_nodes(&["--shutdown-timeout", "1h"], 3).await;
    keep_store_in_database(&mut bed);
    bed.add_nodes(&["all"]).await;
    bed.run().await;
    bed.live.bed.postgres.stop();
    let signalled = terminate(&mut bed, &[0]);
    wait_for_exits(&mut bed, &[0], signalled).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_store_stays_down_reads_until_its_deadline_is_near_and_passes_its_backlog_on() {
    let mut bed = without_nodes(&["--shutdown-timeout", "40s"], 2).await;
    keep_store_in_database(&mut bed);
    bed.add_nodes(&["all"; 2]).await;
    bed.run().await;
    bed.live.bed.even().await;
    bed.live.bed.postgres.stop();
    let signalled = terminate(&mut bed, &[0]);
    // At five records per second, this takes longer than the default timeout would let the node read.
    bed.live.wait_for_records(100).await;
    let sent = Vec::from_iter(bed.live.feeds.counts().iter().map(|feed| feed.produced()));
    wait_for_exits(&mut bed, &[0], signalled).await;
    bed.live.bed.postgres.start_again();
    let recent = format!(
        "SELECT count(*) FROM unnest(ARRAY{sent:?}) WITH ORDINALITY AS feeds (sent, place) \
         JOIN trades ON feed = place - 1 AND seq > sent - 100 AND seq <= sent"
    );
    bed.wait_for_rows("the records that were read after SIGTERM are stored", &recent, "200").await;
}
