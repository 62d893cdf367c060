//! Benchmarks many slow feeds: one node stores feeds of one record per second in one table. The baseline inserts the
//! same rows directly, ten times per second.
//!
//! The records are spread evenly over each second. The baseline is a text `COPY` over one connection for PostgreSQL,
//! prepared inserts in one transaction for SQLite, `insertMany` with the write concern `majority` for MongoDB, and one
//! `INSERT` for MySQL. Costs are measured after a warm-up, and divided by the rows committed in that time. The
//! database's CPU time covers all processes of the server. Memory per feed is the growth of the node's resident memory
//! from before the flows were applied, divided by the number of feeds.
//!
//! In the shapes `postgres` and `busy`, the baseline for the node's CPU time is a bare epoll loop that only reads the
//! same feeds. The shapes `postgres`, `live` and `wss` also measure `script.py`, which a user could write instead.
//!
//! ```console
//! $ cargo xtask bench slow_feeds
//! ```
//!
//! In addition to the variables in `harness/mod.rs`, these environment variables apply:
//!
//! - `TENURE_BENCH_SHAPES`: the shapes to measure, separated by commas. The default is all of them: `postgres`, `live`
//!   (the same, but the flows cannot resume), `busy` (100 records per second from each feed, into PostgreSQL), `wss`
//!   (WebSockets over TLS with 300-byte records, into PostgreSQL), `sqlite`, `mongodb` and `mysql`.
//! - `TENURE_BENCH_FEEDS`: the numbers of feeds, separated by commas. The default is `10000,5000,1000` for
//!   `postgres` and `live`, `10000,1000` for `mysql`, `200` for `busy`, and `1000` for the other shapes.
//! - `TENURE_BENCH_CONTESTANTS`: the default is `current,packed,0.5.0,0.3.0`. Only the shapes `postgres`, `live` and
//!   `wss` measure `packed`.
//! - `TENURE_BENCH_SECONDS`: how long costs are measured in each run. The default is 5, but 30 for `packed`, to include
//!   its periodic update of the fences. Latency is measured afterwards, for half as long.
//! - `TENURE_BENCH_KEEPALIVE`: an interval, such as `30s`, at which the WebSocket flows send pings with a timeout.
//! - `TENURE_BENCH_RECORD_BYTES`: the approximate size of a record, at least 100. The default is 300 for `wss`, and 100
//!   for the other shapes. A node's cost for each flow is fixed, so wider rows lower the ratios to the baseline.

#[path = "../harness/mod.rs"]
mod harness;
mod database;
mod epoll;
mod latency;
#[cfg(feature = "mongodb")]
mod mongodb;
#[cfg(feature = "mysql")]
mod mysql;
mod postgres;
mod script;
mod sqlite;

use std::{
    env,
    time::{Duration, Instant},
};

use tokio::time::{interval, sleep};

use crate::{
    database::{Database, Usage},
    harness::{
        contestants::{BASELINE, CURRENT, Contestant, GOAL_RELEASE, PACKED, RELEASE, in_turn},
        feeds::{self, Feeds, Plan},
        nodes::Nodes,
        records::{MIN_RECORD_BYTES, Record, Tally},
        results::{Goal, Results},
    },
    script::SCRIPT,
};

const SHAPES: [&str; 7] = ["postgres", "live", "busy", "wss", "sqlite", "mongodb", "mysql"];
/// Time for which records flow before the measurement. It is long enough for every feed to send its first record, and
/// for the node to write the start of every flow to the gap ledger, which is a cost that does not recur.
const WARM_UP_PERIOD: Duration = Duration::from_secs(15);
/// The interval between the baseline's transactions.
const BASELINE_INTERVAL: Duration = Duration::from_millis(100);
/// Number of the baseline's transactions before the measurement.
const BASELINE_WARM_UP_BATCHES: u64 = 3;
/// The interval for checking whether a run has started or finished.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time for a baseline's process to connect, and to read the last record.
const TIMEOUT: Duration = Duration::from_secs(60);

const COMMITS: &str = "commits per second";
const DATABASE_CPU: &str = "database CPU per row (µs)";
const WAL: &str = "WAL per row (bytes)";
const NODE_CPU: &str = "node CPU per row (µs)";
const MEMORY: &str = "node memory per active feed (KiB)";
const TOTAL_CPU: &str = "node and database CPU per row (µs)";
const TOTAL_MEMORY: &str = "node memory (MiB)";
const IDLE_MEMORY: &str = "an idle node's own memory (MiB)";
const MEDIAN_LATENCY: &str = "from the feed to the table, p50 (ms)";
const TAIL_LATENCY: &str = "from the feed to the table, p99 (ms)";

/// The goals for TCP feeds into PostgreSQL.
const GOALS: &[(&str, Goal)] = &[
    (DATABASE_CPU, Goal::MaxRatio(4.0, BASELINE)),
    (WAL, Goal::MaxRatio(2.7, BASELINE)),
    (NODE_CPU, Goal::MaxRatio(1.0, GOAL_RELEASE)),
    (MEMORY, Goal::Max(8.0)),
    (TAIL_LATENCY, Goal::Max(250.0)),
];

/// The further goals for 10,000 or more of those feeds, where the fixed cost of a commit matters little.
const LARGE_GOALS: &[(&str, Goal)] =
    &[(DATABASE_CPU, Goal::MaxRatio(1.5, BASELINE)), (NODE_CPU, Goal::MaxRatio(2.0, BASELINE))];

/// The further goals for 5,000 feeds, whether they resume or are live.
const SCRIPT_GOALS: &[(&str, Goal)] = &[
    (TOTAL_CPU, Goal::MaxRatio(1.0, SCRIPT)),
    (TOTAL_MEMORY, Goal::MaxRatio(3.0, SCRIPT)),
    (IDLE_MEMORY, Goal::Max(20.0)),
];

/// The goals for feeds of 100 records per second.
const BUSY_GOALS: &[(&str, Goal)] = &[(NODE_CPU, Goal::MaxRatio(0.5, GOAL_RELEASE))];

/// The goals for live feeds, whose backlogs should cost almost nothing while the sink keeps up.
const LIVE_GOALS: &[(&str, Goal)] = &[
    (DATABASE_CPU, Goal::MaxRatio(1.05, GOAL_RELEASE)),
    (WAL, Goal::MaxRatio(1.05, GOAL_RELEASE)),
    (NODE_CPU, Goal::MaxRatio(1.05, GOAL_RELEASE)),
    (MEMORY, Goal::MaxRatio(1.05, GOAL_RELEASE)),
    (TAIL_LATENCY, Goal::Max(250.0)),
];

type Figures = Vec<(&'static str, f64)>;

fn main() {
    if epoll::read_if_child() || !harness::is_requested() {
        return;
    }
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(compare_shapes());
}

async fn compare_shapes() {
    let selected = harness::shapes(&SHAPES, &SHAPES);
    let all = Contestant::selected(&[CURRENT, PACKED, RELEASE], &[GOAL_RELEASE]);
    for shape in selected {
        let mut contestants = all.clone();
        contestants.retain(|contestant| contestant.name != PACKED || ["postgres", "live", "wss"].contains(&shape));
        let (default, rate): (&[usize], _) = match shape {
            "postgres" | "live" => (&[10_000, 5_000, 1_000], 1),
            "mysql" => (&[10_000, 1_000], 1),
            "busy" => (&[200], 100),
            _ => (&[1_000], 1),
        };
        for feeds in harness::sizes("TENURE_BENCH_FEEDS", default) {
            let is_wss = shape == "wss";
            let record_bytes =
                harness::positive("TENURE_BENCH_RECORD_BYTES", if is_wss { 300 } else { MIN_RECORD_BYTES });
            assert!(record_bytes >= MIN_RECORD_BYTES, "TENURE_BENCH_RECORD_BYTES must be at least {MIN_RECORD_BYTES}");
            let plan = Plan { feeds: 0..feeds, rate, record_bytes, is_wss, is_live: shape == "live" };
            let script_goals = if feeds == 5_000 { SCRIPT_GOALS } else { &[] };
            match shape {
                "postgres" => {
                    let goals = [GOALS, script_goals, if feeds >= 10_000 { LARGE_GOALS } else { &[] }].concat();
                    compare(postgres::start().await, &plan, &contestants, &goals).await;
                }
                "busy" => compare(postgres::start().await, &plan, &contestants, BUSY_GOALS).await,
                "live" => {
                    compare(postgres::start().await, &plan, &contestants, &[LIVE_GOALS, script_goals].concat()).await
                }
                "wss" => compare(postgres::start().await, &plan, &contestants, &[]).await,
                "sqlite" => compare(sqlite::Sqlite::new(), &plan, &contestants, &[]).await,
                #[cfg(feature = "mongodb")]
                "mongodb" => match mongodb::Mongo::start().await {
                    Ok(database) => compare(database, &plan, &contestants, &[]).await,
                    Err(why) => println!("\nMongoDB is left out, because {why}"),
                },
                "mysql" if env::var_os("TENURE_MYSQL_BIN").is_none() => {
                    println!("\nMySQL is left out; install it with `cargo xtask mysql`")
                }
                #[cfg(feature = "mysql")]
                "mysql" => compare(harness::mysql::MySql::start().await, &plan, &contestants, &[]).await,
                _ => println!("\n{shape} is left out, because this build lacks the cargo feature of that name"),
            }
        }
    }
}

/// Measures the baseline and every contestant in each round, and prints the results.
async fn compare<D: Database>(mut database: D, plan: &Plan, contestants: &[Contestant], goals: &[(&str, Goal)]) {
    let transport = if plan.is_wss { "WebSockets over TLS" } else { "TCP feeds" };
    let kind = if plan.is_live { "live " } else { "" };
    let records = match plan.rate {
        1 => format!("one {}-byte record", plan.record_bytes),
        rate => format!("{rate} {}-byte records", plan.record_bytes),
    };
    let title = format!("{} {kind}{transport}, {records} per second each, into {}", plan.feeds.len(), D::NAME);
    let has_epoll_loop = D::NAME == postgres::Postgresql::NAME && !plan.is_wss && !plan.is_live;
    let (rounds, period, mut results) = (harness::rounds(), harness::period(5), Results::default());
    for round in 0..rounds {
        eprintln!("{title}: round {} of {rounds}", round + 1);
        database.reset().await;
        results.record(BASELINE, &run_baseline(&mut database, plan, period).await);
        if has_epoll_loop {
            let (cpu, records) = epoll::measure(plan, period).await;
            results.record(BASELINE, &[(NODE_CPU, micros_per_row(cpu, records))]);
        }
        if D::NAME == postgres::Postgresql::NAME && plan.rate == 1 {
            database.reset().await;
            results.record(SCRIPT, &script::measure(&mut database, plan, period).await);
        }
        for contestant in in_turn(contestants, round) {
            database.reset().await;
            let period = if contestant.name == PACKED { harness::period(30) } else { period };
            results.record(&contestant.name, &run_node(&database, plan, period, contestant).await);
        }
    }
    let reader = if has_epoll_loop { ", and an epoll loop that only reads" } else { "" };
    results.print(&format!("{title}; baseline: {}, ten times per second{reader}", D::BASELINE), goals);
}

async fn run_node(database: &impl Database, plan: &Plan, period: Duration, contestant: &Contestant) -> Figures {
    let feeds = Feeds::start(plan);
    let mut nodes = Nodes::single(contestant, &database.url()).await;
    let (idle_memory, own_memory) = (nodes.memory_kib(0), nodes.own_memory_kib(0));
    let (source, sink, count) = (feeds.source(), database.sink(), plan.feeds.len());
    nodes.apply(plan.feeds.clone().map(|feed| feeds::flow(feed, &source, &sink))).await;
    nodes.until("every feed has a reader", POLL_INTERVAL, async || feeds.readers().feeds_read == count).await;
    let production_start = feeds.produce(u64::MAX);
    sleep(WARM_UP_PERIOD).await;

    // Count the rows outside the measured period, so that counting is not part of the database's CPU time.
    eprintln!("  {}: measuring for {period:?}", contestant.name);
    let rows_before = database.rows().await;
    let (before, node_before, start) = (database.usage().await, nodes.cpu_time(), Instant::now());
    sleep(period).await;
    let (elapsed, node_cpu, after) = (start.elapsed(), nodes.cpu_time() - node_before, database.usage().await);
    let rows = database.rows().await - rows_before;
    let memory = nodes.memory_kib(0);

    let latencies = latency::sample(database, plan, production_start, period / 2).await;
    let sent = feeds.stop();
    nodes.until("all records are stored", POLL_INTERVAL, async || database.rows().await >= sent).await;
    assert_eq!(database.tally().await, Tally::of_first(sent, count), "the stored rows differ from the sent records");

    let percentile = |percent: usize| latencies[(latencies.len() * percent).div_ceil(100) - 1].as_secs_f64() * 1e3;
    let mut figures = cost_figures((&before, &after), rows, elapsed, node_cpu, memory);
    figures.extend([
        (MEMORY, (memory - idle_memory) / count as f64),
        (IDLE_MEMORY, own_memory / 1024.0),
        (MEDIAN_LATENCY, percentile(50)),
        (TAIL_LATENCY, percentile(99)),
    ]);
    figures
}

/// Inserts the records that the feeds would send, without a node.
async fn run_baseline(database: &mut impl Database, plan: &Plan, period: Duration) -> Figures {
    let rows_per_batch = plan.due_within(BASELINE_INTERVAL).max(1);
    let batch = |number: u64| -> Vec<Record> {
        let indexes = number * rows_per_batch..(number + 1) * rows_per_batch;
        indexes.map(|index| plan.locate(index)).map(|(feed, seq)| Record::new(feed, seq, plan.record_bytes)).collect()
    };
    database.create_table().await;
    for number in 0..BASELINE_WARM_UP_BATCHES {
        database.insert(&batch(number)).await;
    }
    let batches = period.div_duration_f64(BASELINE_INTERVAL).round() as u64;
    let (before, start, mut own_cpu) = (database.usage().await, Instant::now(), None);
    let mut ticks = interval(BASELINE_INTERVAL);
    ticks.tick().await;
    for number in BASELINE_WARM_UP_BATCHES..BASELINE_WARM_UP_BATCHES + batches {
        if let Some(cpu) = database.insert(&batch(number)).await {
            *own_cpu.get_or_insert(Duration::ZERO) += cpu;
        }
        ticks.tick().await;
    }
    let (elapsed, after) = (start.elapsed(), database.usage().await);
    let sent = Tally::of_first((BASELINE_WARM_UP_BATCHES + batches) * rows_per_batch, plan.feeds.len());
    assert_eq!(database.tally().await, sent, "the stored rows differ from the baseline's records");

    let rows = batches * rows_per_batch;
    let mut figures = database_figures(&before, &after, rows, elapsed);
    figures.extend(own_cpu.map(|cpu| (NODE_CPU, micros_per_row(cpu, rows))));
    figures
}

/// Returns the figures of a process that has stored `rows`, given the database's counters before and after that.
fn cost_figures((before, after): (&Usage, &Usage), rows: u64, elapsed: Duration, cpu: Duration, kib: f64) -> Figures {
    let mut figures = database_figures(before, after, rows, elapsed);
    figures.extend([(NODE_CPU, micros_per_row(cpu, rows)), (TOTAL_MEMORY, kib / 1024.0)]);
    figures.extend(
        after.cpu.zip(before.cpu).map(|(after, before)| (TOTAL_CPU, micros_per_row(cpu + after - before, rows))),
    );
    figures
}

fn database_figures(before: &Usage, after: &Usage, rows: u64, elapsed: Duration) -> Figures {
    assert!(rows > 0, "no row was stored in {elapsed:?}; increase TENURE_BENCH_SECONDS");
    let increase = |counter: fn(&Usage) -> Option<u64>| Some((counter(after)? - counter(before)?) as f64);
    let figures = [
        (COMMITS, increase(|usage| usage.commits).map(|commits| commits / elapsed.as_secs_f64())),
        (DATABASE_CPU, after.cpu.zip(before.cpu).map(|(after, before)| micros_per_row(after - before, rows))),
        (WAL, increase(|usage| usage.wal_bytes).map(|bytes| bytes / rows as f64)),
    ];
    figures.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

fn micros_per_row(cpu: Duration, rows: u64) -> f64 {
    cpu.as_secs_f64() * 1e6 / rows as f64
}

async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} while waiting until {what}");
        sleep(POLL_INTERVAL).await;
    }
}
