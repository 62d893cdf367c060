//! Benchmarks slow feeds while another connection holds a snapshot, as a backup does. The baseline is the same binary
//! with the same feeds, just before the snapshot.
//!
//! Each feed sends one record per second. The database has its default settings, and the nodes use an ordinary role. A
//! run has these steps:
//!
//! 1. After a warm-up, measure the database's CPU time, and then the latency.
//! 2. Open the snapshot, and print a progress line every minute. In PostgreSQL, the transaction also locks every table
//!    in `ACCESS SHARE` mode, as `pg_dump` does.
//! 3. Measure the CPU time in the snapshot's last minute. Keep the snapshot open while the latency is measured again.
//! 4. Release the snapshot, and wait until the latency is normal: at most twice the 99th percentile of step 1, for ten
//!    seconds in a row. The figure is the time until those ten seconds begin.
//! 5. Check that every record was stored exactly once.
//!
//! ```console
//! $ cargo xtask bench snapshot
//! ```
//!
//! In addition to the variables in `harness/mod.rs`, these environment variables apply:
//!
//! - `TENURE_BENCH_SHAPES`: the shapes, separated by commas. The default is `postgres`. In `postgres` and `mysql`, one
//!   node writes to the database that has the snapshot. In `store`, three nodes keep their store in that database, and
//!   write their rows to a second PostgreSQL server. Install MySQL with `cargo xtask mysql`.
//! - `TENURE_BENCH_CONTESTANTS`: the default is `current,packed,0.5.0`. Only the shape `postgres` measures `packed`.
//! - `TENURE_BENCH_ROUNDS`: the default is 1.
//! - `TENURE_BENCH_FEEDS`: the number of feeds. The default is 10,000, or 1,000 for `store`.
//! - `TENURE_BENCH_SNAPSHOT_SECONDS`: how long the snapshot is held. The default is 1,800.
//! - `TENURE_BENCH_RELEASE_SNAPSHOT_SECONDS`: the same for releases. The default is 180, because release 0.3.0 has
//!   overloaded its sink by then. For `store`, the default is the same as for the current build.
//! - `TENURE_BENCH_SECONDS`: how long the CPU time is measured. The default is 60, which includes periodic work such as
//!   `VACUUM`. The latency is measured for half as long.
//! - `TENURE_BENCH_CONCURRENT`: if 1, the contestants run at the same time, each with its own database and feeds. Each
//!   needs about one core. With fewer cores, they distort each other's figures.

#[path = "../harness/mod.rs"]
mod harness;
mod child;
mod database;
#[cfg(feature = "mysql")]
mod mysql;
mod postgres;
mod probes;
mod run;

use std::time::Duration;

use tenure_testbed::size::setting;

use crate::{
    child::Child,
    database::Database,
    harness::{
        contestants::{CURRENT, Contestant, PACKED, RELEASE, in_turn},
        feeds::Plan,
        results::{Goal, Results},
    },
    postgres::Postgresql,
    run::{CPU_PER_ROW_RATIO, CPU_RATIO, GROWTH_RATIO, LATENCY, RECONNECTS, SESSIONS_MISSING, Schedule},
};

const SHAPES: [&str; 3] = ["postgres", "mysql", "store"];

const SINK_GOALS: &[(&str, Goal)] = &[
    (CPU_RATIO, Goal::Max(2.0)),
    (CPU_PER_ROW_RATIO, Goal::Max(2.0)),
    (LATENCY, Goal::Max(1.0)),
    (GROWTH_RATIO, Goal::Max(0.5)),
];

const STORE_GOALS: &[(&str, Goal)] = &[
    (CPU_RATIO, Goal::Max(2.0)),
    (LATENCY, Goal::Max(1.0)),
    (RECONNECTS, Goal::Max(0.0)),
    (SESSIONS_MISSING, Goal::Max(0.0)),
];

fn main() {
    if let Some((shape, contestant)) = child::assignment() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(run_shape(&shape, &Contestant::named(&contestant)));
    } else if harness::is_requested() {
        let shapes = harness::shapes(&SHAPES, &["postgres"]);
        let all = Contestant::selected(&[CURRENT, PACKED, RELEASE], &[]);
        for shape in shapes {
            let names = all.iter().map(|contestant| contestant.name.as_str());
            compare(shape, &Vec::from_iter(names.filter(|name| *name != PACKED || shape == "postgres")));
        }
    }
}

/// Measures every contestant in each round, and prints the results. A failed run does not end the other runs.
fn compare(shape: &str, contestants: &[&str]) {
    let (place, goals) = match shape {
        "postgres" => ("the PostgreSQL sink", SINK_GOALS),
        "mysql" => ("the MySQL sink, whose undo logs count as Tenure's tables", SINK_GOALS),
        _ => ("the PostgreSQL store", STORE_GOALS),
    };
    let title = format!("{} feeds of one record per second, with a snapshot in {place}", plan(shape).feeds.len());
    let at_once = if setting("TENURE_BENCH_CONCURRENT", 0) == 1 { usize::MAX } else { 1 };
    let (rounds, mut results, mut failed) = (harness::positive("TENURE_BENCH_ROUNDS", 1), Results::default(), vec![]);
    for round in 0..rounds {
        eprintln!("{title}: round {} of {rounds}", round + 1);
        for group in Vec::from_iter(in_turn(contestants, round).copied()).chunks(at_once) {
            let mut children: Vec<Child> = group.iter().map(|name| Child::start(shape, name)).collect();
            for (name, child) in group.iter().zip(&mut children) {
                results.record(name, &child.figures());
            }
            failed.extend(group.iter().zip(children).filter_map(|(name, child)| (!child.finish()).then_some(*name)));
        }
    }
    results.print(&title, goals);
    assert!(failed.is_empty(), "the runs of these contestants failed: {failed:?}");
    println!("Every record was stored exactly once.");
}

fn plan(shape: &str) -> Plan {
    Plan::tcp(0..harness::positive("TENURE_BENCH_FEEDS", if shape == "store" { 1_000 } else { 10_000 }), 1)
}

fn schedule(shape: &str, contestant: &Contestant) -> Schedule {
    let mut seconds = harness::positive("TENURE_BENCH_SNAPSHOT_SECONDS", 1_800);
    if ![CURRENT, PACKED].contains(&contestant.name.as_str()) {
        let default = if shape == "store" { seconds } else { seconds.min(180) };
        seconds = harness::positive("TENURE_BENCH_RELEASE_SNAPSHOT_SECONDS", default);
    }
    let (snapshot, period) = (Duration::from_secs(seconds as u64), harness::period(60));
    assert!(period <= snapshot, "TENURE_BENCH_SECONDS must not exceed the snapshot's duration of {snapshot:?}");
    Schedule { snapshot, period }
}

async fn run_shape(shape: &str, contestant: &Contestant) {
    match shape {
        "postgres" => run_with(Postgresql::sink().await, shape, contestant).await,
        "store" => run_with(Postgresql::store().await, shape, contestant).await,
        #[cfg(feature = "mysql")]
        "mysql" => run_with(harness::mysql::MySql::start().await, shape, contestant).await,
        _ => panic!("the shape {shape} needs the cargo feature of that name"),
    }
}

async fn run_with(database: impl Database, shape: &str, contestant: &Contestant) {
    let (figures, sent) = run::run(&database, &plan(shape), schedule(shape, contestant), contestant).await;
    child::report(&figures);
    assert_eq!(database.tally().await, sent, "the stored rows differ from the sent records");
}
