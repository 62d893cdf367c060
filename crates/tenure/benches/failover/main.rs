//! Benchmarks failover. Kills a node with SIGKILL and measures the time until other nodes have reconnected to its
//! feeds. As a baseline, a bare reconnect loop runs on the same machine at the same time. The benchmark then moves
//! flows one at a time. Both measurements alternate between two clusters: one uses the embedded store, and the other
//! keeps its store in a durable PostgreSQL database.
//!
//! ```console
//! $ cargo bench -p tenure --bench failover
//! ```
//!
//! `TENURE_BENCH_FLOWS`, `TENURE_BENCH_KILLS` and `TENURE_BENCH_MOVES` set the number of flows, kills and moves.
//!
//! With `TENURE_BENCH_DISTURB=1`, no node is killed. Instead, the benchmark causes disturbances that can look like a
//! failure, and checks that every feed is still read by the same node. `TENURE_BENCH_STORM` sets the number of seconds
//! for which the machine is overloaded. The last step resets connections with `ss -K`, which requires root.

mod bare;
#[path = "../../tests/support/mod.rs"]
mod support;
mod disturbances;
mod kills;
mod moves;

use std::time::Duration;

use tenure_fleet::feeds::{FeedPlan, GapStats};
use tenure_testbed::server::Postgres;
use tenure_testbed::size::setting;

use crate::support::cluster::{Bed, NodeKind};

/// The roles of the nodes: three voting servers, followed by one worker.
const ROLES: [&str; 4] = ["all", "all", "all", "worker"];
/// Raises the start rate limit so that it does not affect the measurement.
const ARGUMENTS: &[&str] = &["--starts-per-second", "5000"];

/// The kind of node to kill or freeze.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Victim {
    Worker,
    Server(NodeKind),
}

const VICTIMS: [Victim; 4] = [
    Victim::Worker,
    Victim::Server(NodeKind::Coordinator),
    Victim::Server(NodeKind::Leader),
    Victim::Server(NodeKind::Plain),
];

impl Victim {
    async fn find(self, bed: &mut Bed) -> usize {
        match self {
            Victim::Worker => ROLES.len() - 1,
            Victim::Server(part) => bed.pick(part).await.0,
        }
    }
}

/// One of the two clusters being compared, with its store database if it has one.
struct Side {
    bed: Bed,
    /// The store's database, or `None` for the embedded store. Declared last so that it is dropped after the nodes that
    /// use it.
    database: Option<Postgres>,
}

impl Side {
    async fn embedded(feeds: usize) -> Side {
        Side { bed: Bed::with_arguments(&ROLES, ARGUMENTS, &plan(feeds)).await, database: None }
    }

    async fn in_database(feeds: usize) -> Side {
        let database = Postgres::start_durable();
        let mut bed = Bed::in_database(database.database(), ARGUMENTS, &plan(feeds));
        for role in ROLES {
            bed.add(role).await;
        }
        Side { bed, database: Some(database) }
    }

    /// Returns the suffix that identifies this cluster in printed results.
    fn note(&self) -> &'static str {
        if self.database.is_some() { "; store in PostgreSQL" } else { "" }
    }
}

/// Prints the ratio of the times with the store in PostgreSQL to the times with the embedded store.
fn compare(what: &str, embedded: Vec<Duration>, database: Vec<Duration>) {
    let (embedded, database) = (GapStats::of(embedded), GapStats::of(database));
    let times = |database: Duration, embedded: Duration| database.as_secs_f64() / embedded.as_secs_f64();
    println!(
        "{what}, store in PostgreSQL vs embedded: median {:?} and {:?}, {:.2} times; longest {:?} and {:?}, \
         {:.2} times",
        database.p50,
        embedded.p50,
        times(database.p50, embedded.p50),
        database.longest,
        embedded.longest,
        times(database.longest, embedded.longest)
    );
}

fn main() {
    // `cargo test --benches` also runs this binary; skip the measurement in that case.
    if std::env::args().any(|argument| argument == "--test") {
        return;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("threads").block_on(measure());
}

/// Configures low-traffic feeds whose records are sent every 5 ms. Little traffic is needed, because the benchmark
/// measures connections rather than records.
fn plan(feeds: usize) -> FeedPlan {
    FeedPlan { rate: 1.0, tick: Duration::from_millis(5), ..FeedPlan::new(feeds) }
}

async fn measure() {
    let flows = setting("TENURE_BENCH_FLOWS", 1_000);
    let mut sides = vec![Side::embedded(flows).await];
    let disturb = setting("TENURE_BENCH_DISTURB", 0) == 1;
    if !disturb {
        sides.push(Side::in_database(flows).await);
    }
    for side in &mut sides {
        side.bed.run_feeds(0..flows).await;
    }
    println!("{flows} feeds over TCP into PostgreSQL, on 3 servers and 1 worker");
    if disturb {
        let length = Duration::from_secs(setting("TENURE_BENCH_STORM", 120) as u64);
        disturbances::disturb(&mut sides[0].bed, length).await;
    } else {
        kills::kill_by_turns(&mut sides, setting("TENURE_BENCH_KILLS", 20)).await;
        moves::move_by_turns(&mut sides, setting("TENURE_BENCH_MOVES", 50)).await;
    }
    for side in &mut sides {
        let all = side.bed.all_feeds();
        side.bed.close(&all).await;
    }
}
