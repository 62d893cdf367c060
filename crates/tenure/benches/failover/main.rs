//! Failover: a process dies by SIGKILL; how long until its feeds have readers again, beside a bare loop that
//! only connects anew, on the same machine at the same time. Then flows are moved, one at a time. Both by turns
//! with the store in the servers themselves and in a PostgreSQL that writes to the disk.
//!
//! ```console
//! $ cargo bench -p tenure --bench failover
//! ```
//!
//! `TENURE_BENCH_FLOWS`, `TENURE_BENCH_KILLS` and `TENURE_BENCH_MOVES` change the size.
//!
//! `TENURE_BENCH_DISTURB=1` kills nobody: it does what may look like a death, for which no feed may change its
//! reader. `TENURE_BENCH_STORM` is how many seconds of it the machine is overloaded. At its end `ss -K` resets
//! connections, which needs root.

mod bare;
#[path = "../../tests/support/mod.rs"]
mod support;
mod disturbances;
mod kills;
mod moves;

use std::time::Duration;

use tenure_fleet::feeds::{FeedPlan, Figures};
use tenure_testbed::server::Postgres;
use tenure_testbed::size::setting;

use crate::support::cluster::{Bed, Part};

/// Servers vote; the worker is the last.
const ROLES: [&str; 4] = ["all", "all", "all", "worker"];
/// The budget for starts is not what is measured.
const ARGUMENTS: &[&str] = &["--starts-per-second", "5000"];

/// Whom it befalls, by turns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Victim {
    Worker,
    Server(Part),
}

const VICTIMS: [Victim; 4] =
    [Victim::Worker, Victim::Server(Part::Coordinator), Victim::Server(Part::Leader), Victim::Server(Part::Plain)];

impl Victim {
    async fn find(self, bed: &mut Bed) -> usize {
        match self {
            Victim::Worker => ROLES.len() - 1,
            Victim::Server(part) => bed.pick(part).await.0,
        }
    }
}

/// A cluster, and where it keeps its store.
struct Side {
    bed: Bed,
    /// Dropped after the nodes that use it; none if they keep the store themselves.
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

    /// What is said of it behind a figure.
    fn note(&self) -> &'static str {
        if self.database.is_some() { "; store in PostgreSQL" } else { "" }
    }
}

/// How many times as long it took with the store in the database.
fn compare(what: &str, embedded: Vec<Duration>, database: Vec<Duration>) {
    let (embedded, database) = (Figures::of(embedded), Figures::of(database));
    let times = |database: Duration, embedded: Duration| database.as_secs_f64() / embedded.as_secs_f64();
    println!(
        "{what}, store in PostgreSQL beside embedded: median {:?} and {:?}, {:.2} times; longest {:?} and {:?}, {:.2} times",
        database.p50,
        embedded.p50,
        times(database.p50, embedded.p50),
        database.longest,
        embedded.longest,
        times(database.longest, embedded.longest)
    );
}

fn main() {
    // `cargo test --benches` runs this, too, and wants no measurement.
    if std::env::args().any(|argument| argument == "--test") {
        return;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("threads").block_on(measure());
}

/// Feeds that say little and are served at once: what is measured is connections, not records.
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
