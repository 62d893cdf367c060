//! Benchmarks many tables in a distant database: one node stores each feed in a table of its own, in a PostgreSQL
//! server that is 10 ms away. The figure is how far the tables fall behind their feeds. The baseline is the current
//! build storing the same feeds in one table.
//!
//! A table's lag is the age of its oldest record that is due and not yet committed. It is read about 20 times per
//! second, over a direct connection. The tables are created before the delay is turned on, but the run includes the
//! first write to each table.
//!
//! ```console
//! $ cargo xtask bench many_tables
//! ```
//!
//! In addition to the variables in `harness/mod.rs`, these environment variables apply:
//!
//! - `TENURE_BENCH_FEEDS`: the number of feeds and tables. The default is 300.
//! - `TENURE_BENCH_RATE`: the records per second of each feed. The default is 50.
//! - `TENURE_BENCH_ROUND_TRIP_MS`: the time that the proxy adds to a round trip. The default is 10.
//! - `TENURE_BENCH_SECONDS`: the length of each run. The default is 12.

#[path = "../harness/mod.rs"]
mod harness;

use std::time::{Duration, Instant};

use tenure_testbed::{proxy::FaultProxy, server::Postgres, size::setting};
use tokio::time::sleep;

use crate::harness::{
    contestants::{BASELINE, Contestant, in_turn},
    feeds::{self, Feeds, Plan},
    nodes::Nodes,
    postgres::{self, SinkDatabase},
    records::{self, Tally},
    results::{Goal, Results, Spread},
};

/// The delay between two readings of the lag. It is short enough to catch the peak just before a commit.
const SAMPLE_DELAY: Duration = Duration::from_millis(50);
/// The interval for checking whether a run has started or finished.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of equal parts of a run for which the lag is reported, to show whether the lag grows.
const PARTS: u32 = 3;
/// Number of queries with which the proxy's round trip is measured.
const ROUND_TRIP_SAMPLES: usize = 21;

const WORST_LAG: &str = "greatest lag of the worst table (s)";
const MEDIAN_LAG: &str = "greatest lag of the median table (s)";
const GOALS: &[(&str, Goal)] = &[(WORST_LAG, Goal::Max(2.0))];

struct Shape {
    plan: Plan,
    round_trip: Duration,
    period: Duration,
}

/// How far the tables were behind at one time. A table's lag is the age of the oldest record that is due and not yet
/// committed, in seconds.
struct Sample {
    at: Duration,
    lags: Spread,
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    if !harness::is_requested() {
        return;
    }
    let (feeds, rate) = (harness::positive("TENURE_BENCH_FEEDS", 300), harness::positive("TENURE_BENCH_RATE", 50));
    let shape = Shape {
        plan: Plan::tcp(0..feeds, rate),
        round_trip: Duration::from_millis(setting("TENURE_BENCH_ROUND_TRIP_MS", 10) as u64),
        period: harness::period(12),
    };
    let contestants = Contestant::all(&[]);
    let mut database = SinkDatabase::new(Postgres::start_with_defaults()).await;
    let round_trip = measure_round_trip(&database, shape.round_trip).await;
    let title = format!("{feeds} feeds of {rate} records per second, a table each, {round_trip:.1} ms from PostgreSQL");
    let (rounds, mut results) = (harness::rounds(), Results::default());
    for round in 0..rounds {
        eprintln!("{title}: round {} of {rounds}", round + 1);
        results.record(BASELINE, &run(&mut database, &shape, &contestants[0], 1).await);
        for contestant in in_turn(&contestants, round) {
            results.record(&contestant.name, &run(&mut database, &shape, contestant, feeds).await);
        }
    }
    results.print(&format!("{title}; baseline: the current build with one table"), GOALS);
}

/// Returns the median time of an empty query through the proxy, in milliseconds.
async fn measure_round_trip(database: &SinkDatabase, round_trip: Duration) -> f64 {
    let proxy = FaultProxy::start(database.server.port());
    let client = postgres::connect(&proxy.url(&database.url)).await;
    proxy.set_round_trip(round_trip);
    let mut times = Vec::new();
    for _ in 0..ROUND_TRIP_SAMPLES {
        let start = Instant::now();
        client.batch_execute("").await.expect("the query succeeds");
        times.push(start.elapsed().as_secs_f64() * 1e3);
    }
    Spread::of(&times).median
}

async fn run(database: &mut SinkDatabase, shape: &Shape, contestant: &Contestant, tables: usize) -> Vec<(String, f64)> {
    database.reset().await;
    let (feeds, count) = (Feeds::start(&shape.plan), shape.plan.feeds.len());
    let proxy = FaultProxy::start(database.server.port());
    let mut nodes = Nodes::single(contestant, &proxy.url(&database.url)).await;
    let (source, table) = (feeds.source(), |feed: usize| format!("trades_{}", feed % tables));
    nodes.apply((0..count).map(|feed| feeds::flow(feed, &source, &postgres::sink(&table(feed))))).await;
    nodes.until("every feed has a reader", POLL_INTERVAL, async || feeds.readers().feeds_read == count).await;

    // The proxy delays only the measured part. Creating the tables and catching up afterwards would take much longer.
    eprintln!("  {}: measuring for {:?}; tables: {tables}", contestant.name, shape.period);
    proxy.set_round_trip(shape.round_trip);
    let samples = sample_lags(database, shape, feeds.produce(u64::MAX)).await;
    let sent = feeds.stop();
    proxy.set_round_trip(Duration::ZERO);

    nodes.until("all records are stored", POLL_INTERVAL, async || database.position_sum().await >= sent).await;
    let selects: Vec<String> = (0..tables).map(|feed| format!("SELECT feed, seq FROM {}", table(feed))).collect();
    let stored = database.tally(&format!("({})", selects.join(" UNION ALL "))).await;
    assert_eq!(stored, Tally::of_first(sent, count), "the stored rows differ from the sent records");
    figures(&samples, shape.period)
}

/// Reads the committed positions over a direct connection until the run is over.
async fn sample_lags(database: &SinkDatabase, shape: &Shape, start: Instant) -> Vec<Sample> {
    let flows: Vec<String> = shape.plan.feeds.clone().map(records::name).collect();
    let mut samples = Vec::new();
    while start.elapsed() < shape.period {
        sleep(SAMPLE_DELAY).await;
        let (at, mut positions) = (start.elapsed(), vec![0; flows.len()]);
        database.positions(&flows).await.into_iter().for_each(|(feed, seq)| positions[feed] = seq);
        let lag = |(feed, seq): (usize, u64)| at.saturating_sub(shape.plan.due(feed, seq + 1)).as_secs_f64();
        let lags: Vec<f64> = positions.into_iter().enumerate().map(lag).collect();
        samples.push(Sample { at, lags: Spread::of(&lags) });
    }
    samples
}

fn figures(samples: &[Sample], period: Duration) -> Vec<(String, f64)> {
    let greatest = |from: Duration, until: Duration, lag: fn(&Spread) -> f64| {
        let within = samples.iter().filter(|sample| (from..until).contains(&sample.at));
        within.map(|sample| lag(&sample.lags)).fold(f64::NAN, f64::max)
    };
    let mut figures = Vec::new();
    let worst: fn(&Spread) -> f64 = |lags| lags.max;
    let median: fn(&Spread) -> f64 = |lags| lags.median;
    for (name, lag) in [(WORST_LAG, worst), (MEDIAN_LAG, median)] {
        figures.push((name.to_owned(), greatest(Duration::ZERO, Duration::MAX, lag)));
        for part in 0..PARTS {
            let (from, until) = (period * part / PARTS, period * (part + 1) / PARTS);
            let part_name = format!("{name}, from {:.1} to {:.1} s", from.as_secs_f64(), until.as_secs_f64());
            figures.push((part_name, greatest(from, until, lag)));
        }
    }
    figures
}
