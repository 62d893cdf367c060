//! Prints what each kind of live flow loses in each kind of event. `cargo xtask continuity` runs the long form.
//!
//! The test fails if a mode of `continuity` loses a record in an event that it covers. `TENURE_TEST_PROGRAM` names
//! another binary to measure.

use std::time::Duration;

use serde_json::json;
use tenure_testbed::size::size;
use tokio::time::sleep;

use super::{ContinuityBed, Losses, Mode, Variant};
use crate::support::cluster::figure;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Nothing,
    SinkDown,
    SinkAndStoreDown,
    TablesLocked,
    ColumnAdded,
    NodesRestarted,
    NodeJoins,
    NodeKilled,
    HostFreezes,
    UpstreamHangsUp,
}

/// Each event, its description, and the weakest mode that covers it.
const EVENTS: [(Event, &str, Mode); 10] = [
    (Event::Nothing, "nothing happens", Mode::Plain),
    (Event::SinkDown, "PostgreSQL is down", Mode::Plain),
    (Event::SinkAndStoreDown, "the same, with the store in that database", Mode::Plain),
    (Event::TablesLocked, "the tables are locked", Mode::Plain),
    (Event::ColumnAdded, "a column is added to the documents", Mode::Plain),
    (Event::NodesRestarted, "each node is restarted with SIGTERM", Mode::Overlap),
    (Event::NodeJoins, "a fourth node joins", Mode::Overlap),
    (Event::NodeKilled, "a node is killed, and returns", Mode::Standby),
    (Event::HostFreezes, "a host freezes, and is replaced", Mode::Standby),
    (Event::UpstreamHangsUp, "the upstream closes one connection of each feed", Mode::Standby),
];

const ALL_MODES: &[Mode] = &[Mode::Plain, Mode::Overlap, Mode::Standby];
/// The node that joins in [`Event::NodeJoins`].
const FOURTH_NODE: usize = 3;

fn feeds_per_variant() -> usize {
    size(2, 60)
}

fn rate() -> f64 {
    size(5, 20) as f64
}

fn outage() -> Duration {
    Duration::from_secs(size(6, 30) as u64)
}

async fn cause(bed: &mut ContinuityBed, event: Event) {
    match event {
        Event::Nothing => sleep(outage() / 3).await,
        Event::SinkDown | Event::SinkAndStoreDown => {
            bed.live.bed.postgres.stop();
            sleep(outage()).await;
            bed.live.bed.postgres.start_again();
        }
        Event::TablesLocked => {
            // A deadlock with a flow's transaction must abort that transaction, and not this one.
            let lock = "BEGIN; SET LOCAL deadlock_timeout = '1min'; LOCK TABLE trades";
            bed.live.sql(&format!("{lock}; SELECT pg_sleep({}); COMMIT", outage().as_secs()));
        }
        Event::ColumnAdded => {
            bed.apply(|_, document| document["sink"]["postgres"]["columns"]["pad"] = json!("/pad")).await;
            let edited = "SELECT count(DISTINCT feed) FROM trades WHERE pad IS NOT NULL";
            bed.wait_for_rows("each flow stores the column", edited, &bed.variants.len().to_string()).await;
        }
        Event::NodesRestarted => {
            for node in bed.live.bed.fleet.all() {
                bed.restart_node(node).await;
            }
        }
        Event::NodeJoins => {
            bed.add_node("worker").await;
            bed.settle_with(FOURTH_NODE).await;
        }
        Event::NodeKilled => {
            bed.live.bed.kill(FOURTH_NODE);
            bed.live.bed.start(FOURTH_NODE).await;
            bed.settle_with(FOURTH_NODE).await;
        }
        Event::HostFreezes => {
            bed.live.bed.fleet.freeze(FOURTH_NODE).expect("the process is stopped");
            bed.wait_for_failover(FOURTH_NODE).await;
            bed.live.bed.kill(FOURTH_NODE);
            let replacement = bed.add_node("worker").await;
            bed.settle_with(replacement).await;
        }
        Event::UpstreamHangsUp => bed.hang_up_holders(),
    }
    // The feeds must have caught up first, because a flow can still fail or reconnect until then.
    bed.checkpoint().await;
    bed.settle().await;
}

/// Runs the events that need the given kind of store in one cluster, and returns the losses of each variant.
async fn measure(is_store_in_database: bool) -> Vec<(Event, Vec<Losses>)> {
    let mut bed = ContinuityBed::without_nodes(Variant::each(ALL_MODES, feeds_per_variant()), rate()).await;
    bed.live.bed.store = is_store_in_database.then(|| bed.live.bed.url.clone());
    bed.add_nodes(&["all"; 3]).await;
    bed.run().await;
    let mut events = Vec::from_iter(EVENTS.map(|(event, ..)| event));
    events.retain(|event| (*event == Event::SinkAndStoreDown) == is_store_in_database);
    let mut checkpoints = vec![bed.checkpoint().await];
    for event in &events {
        cause(&mut bed, *event).await;
        checkpoints.push(bed.checkpoint().await);
    }
    let by_variant = |period: &[Vec<u64>]| {
        let feeds = Losses::between(&bed.live, &period[0], &period[1]);
        Vec::from_iter(feeds.chunks(feeds_per_variant()).map(|variant| variant.iter().copied().sum::<Losses>()))
    };
    events.into_iter().zip(checkpoints.windows(2).map(by_variant)).collect()
}

/// Returns the losses of each variant for each of [`EVENTS`].
async fn measure_all() -> Vec<Vec<Losses>> {
    let mut rows = Vec::new();
    for is_store_in_database in [false, true] {
        rows.extend(Box::pin(measure(is_store_in_database)).await);
    }
    rows.sort_by_key(|(event, _)| EVENTS.iter().position(|(other, ..)| other == event));
    rows.into_iter().map(|(_, losses)| losses).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_with_continuity_lose_no_records_in_the_events_that_their_mode_covers() {
    let rows = measure_all().await;

    let variants = Variant::each(ALL_MODES, 1);
    let mut table = format!(
        "records lost / doubled by {} feeds of {} records per second in each column, with outages of {:?}; \
         * marks an event that the mode does not cover\n| event |",
        feeds_per_variant(),
        rate(),
        outage()
    );
    table.extend(variants.iter().map(|Variant { mode, repeats }| format!(" {mode:?}, {repeats:?} |")));
    table += &format!("\n| --- |{}", " ---: |".repeat(variants.len()));
    let mut failures = Vec::new();
    for (row, (_, description, weakest)) in EVENTS.into_iter().enumerate() {
        table += &format!("\n| {description} |");
        for (variant, losses) in variants.iter().zip(&rows[row]) {
            let is_covered = variant.mode >= weakest;
            table += &format!(" {} / {}{} |", losses.lost, losses.doubled, if is_covered { "" } else { " *" });
            if losses.produced == 0 || losses.doubled > 0 || (is_covered && losses.lost > 0) {
                failures.push(format!("{description}: {variant:?}: {losses}"));
            }
        }
    }
    figure(table);
    assert!(failures.is_empty(), "{failures:#?}");
}
