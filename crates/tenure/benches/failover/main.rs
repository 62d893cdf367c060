//! Benchmarks failover. Kills a node with SIGKILL and measures the time until other nodes have reconnected to its
//! feeds. As a baseline, a bare reconnect loop runs on the same machine at the same time. The benchmark then moves
//! flows one at a time. Each round measures four clusters: the current build with the embedded store, the current
//! build with its store in a durable PostgreSQL database, and releases 0.5.0 and 0.3.0 with the embedded store. Only
//! one cluster runs at a time, because a cluster that uses more CPU would otherwise slow down the others' failover.
//! Finally, it measures a handover, a suspend, a claim from a frozen node and a shutdown, and prints their goals.
//!
//! ```console
//! $ cargo xtask bench failover
//! ```
//!
//! In addition to the variables in `harness/mod.rs`, `TENURE_BENCH_FLOWS`, `TENURE_BENCH_KILLS` and
//! `TENURE_BENCH_MOVES` set the number of flows, kills and moves. The kills and moves are spread over the rounds. By
//! default, each round kills one node of each of the four kinds. `TENURE_BENCH_RATE` sets the records per second of
//! each feed, and the default is 1.
//!
//! With `TENURE_BENCH_DISTURB=1`, no node is killed. Instead, the benchmark causes disturbances that can look like a
//! failure, and checks that every feed is still read by the same node. `TENURE_BENCH_STORM` sets the number of seconds
//! for which the machine is overloaded. The last step resets connections with `ss -K`, which requires root.

mod bare;
#[path = "../../tests/support/mod.rs"]
mod support;
#[path = "../harness/mod.rs"]
mod harness;
mod disturbances;
mod goals;
mod kills;
mod moves;

use std::time::Duration;

use tenure_fleet::feeds::{FeedPlan, GapStats};
use tenure_testbed::server::Postgres;
use tenure_testbed::size::setting;

use crate::{
    harness::contestants::{CURRENT, Contestant, GOAL_RELEASE, in_turn},
    kills::Death,
    moves::Moved,
    support::cluster::{Bed, NodeKind, TIMEOUT},
};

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

/// One of the setups being compared, and its measurements from all rounds so far.
struct Setup {
    contestant: Contestant,
    /// Whether the store is in a database, instead of being embedded.
    has_database: bool,
    deaths: Vec<Death>,
    moves: Vec<Moved>,
}

impl Setup {
    fn new(contestant: &Contestant, has_database: bool) -> Setup {
        Setup { contestant: contestant.clone(), has_database, deaths: Vec::new(), moves: Vec::new() }
    }

    /// Returns the suffix that identifies this setup in printed results.
    fn note(&self) -> String {
        match (self.has_database, self.contestant.name.as_str()) {
            (true, _) => "; store in PostgreSQL".to_owned(),
            (false, CURRENT) => String::new(),
            (false, version) => format!("; release {version}"),
        }
    }
}

/// A running cluster, with its store database if it has one.
struct Side {
    bed: Bed,
    /// See [`Setup::note`].
    note: String,
    /// The store's database, or `None` for the embedded store. Declared last so that it is dropped after the nodes that
    /// use it.
    database: Option<Postgres>,
}

impl Side {
    /// Starts a cluster, and runs one flow for each feed.
    async fn start(setup: &Setup, feeds: usize) -> Side {
        let (contestant, database) = (&setup.contestant, setup.has_database.then(Postgres::start_durable));
        let bed = match &database {
            Some(database) => Bed::in_database(database.database(), ARGUMENTS, &plan(feeds)),
            None => Bed::without_nodes(ARGUMENTS, &plan(feeds)),
        };
        let mut side = Side { bed, note: setup.note(), database };
        for role in ROLES {
            let node = side.bed.plan(role);
            side.bed.fleet.plan_mut(node).program.clone_from(&contestant.program);
            side.start_node(node).await;
        }
        side.wait_for_voters().await;
        let mut documents: Vec<_> = (0..feeds).map(|feed| side.bed.document(feed)).collect();
        documents.iter_mut().for_each(|document| contestant.configure(document));
        let applied = side.bed.api().apply(&documents).await.expect("the flows are applied");
        assert_eq!(applied.applied, feeds as u64, "some flows were not applied: {:?}", applied.first_failure());
        side.bed.even().await;
        side
    }

    async fn start_node(&mut self, node: usize) {
        self.bed.start(node).await;
        let pid = self.bed.fleet.process(node).expect("the node is running").id();
        eprintln!("      started {} with PID {pid}{}", self.bed.fleet.name(node), self.note);
    }

    /// Waits until all servers vote. A store in a database has no voters.
    async fn wait_for_voters(&mut self) {
        if self.database.is_none() {
            self.bed.fleet.voters(ROLES.len() - 1, TIMEOUT).await.expect("all servers vote");
        }
    }

    /// Checks that every record was stored exactly once, and shuts the cluster down.
    async fn close(mut self) {
        let all = self.bed.all_feeds();
        self.bed.close(&all).await;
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
    if !harness::is_requested() {
        return;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("threads").block_on(measure());
}

/// Configures low-traffic feeds whose records are sent every 5 ms. Little traffic is needed, because the benchmark
/// measures connections rather than records.
fn plan(feeds: usize) -> FeedPlan {
    let rate = harness::positive_f64("TENURE_BENCH_RATE", 1.0);
    FeedPlan { rate, tick: Duration::from_millis(5), ..FeedPlan::new(feeds) }
}

async fn measure() {
    let flows = setting("TENURE_BENCH_FLOWS", 1_000);
    println!("{flows} feeds over TCP into PostgreSQL, on 3 servers and 1 worker");
    if setting("TENURE_BENCH_DISTURB", 0) == 1 {
        let mut side = Side::start(&Setup::new(&Contestant::current(), false), flows).await;
        let length = Duration::from_secs(setting("TENURE_BENCH_STORM", 120) as u64);
        disturbances::disturb(&mut side.bed, length).await;
        return side.close().await;
    }
    // The first two setups run the current build, with the embedded store and with a store in PostgreSQL.
    let contestants = Contestant::all(&[GOAL_RELEASE]);
    let mut setups: Vec<Setup> = contestants.iter().map(|contestant| Setup::new(contestant, false)).collect();
    setups.insert(1, Setup::new(&contestants[0], true));
    let (rounds, indexes) = (harness::rounds(), Vec::from_iter(0..setups.len()));
    let (kills, moves) = (setting("TENURE_BENCH_KILLS", rounds * VICTIMS.len()), setting("TENURE_BENCH_MOVES", 50));
    for round in 0..rounds {
        let share = |total: usize| total * round / rounds..total * (round + 1) / rounds;
        for &index in in_turn(&indexes, round) {
            let setup = &mut setups[index];
            let mut side = Side::start(setup, flows).await;
            for number in share(kills) {
                setup.deaths.push(kills::kill(&mut side, number + 1, VICTIMS[number % VICTIMS.len()]).await);
            }
            side.bed.even().await;
            for feed in share(moves) {
                setup.moves.push(moves::move_one(&mut side.bed, feed).await);
            }
            side.close().await;
        }
    }
    kills::print(&setups);
    moves::print(&setups);
    let mut side = Side::start(&setups[0], flows).await;
    goals::measure(&mut side.bed).await;
    side.close().await;
}
