//! Checks that a cluster's use of resources levels off, and that no record is lost or doubled, in a long run with
//! constant disturbances. Three nodes store the feeds of two catalogs in PostgreSQL, with an ordinary role. Each feed
//! sends one record per second.
//!
//! The run consists of cycles, which last five minutes by default:
//!
//! - The upstream resets each connection once in two cycles, at a steady rate.
//! - Ten times in each cycle, rows are added to the catalogs, removed and edited.
//! - After each cycle, a node is killed with SIGKILL, and restarted a thirtieth of a cycle later. Two nodes take turns,
//!   starting with the coordinator. The third node is never killed, because a restart would hide a leak.
//!
//! The first third of the run has five kills in each cycle. The store keeps each flow's last eight holders, so the data
//! directories reach their bound only after about 15 kills.
//!
//! `series.rs` lists what is sampled, and defines when a series levels off.
//!
//! ```console
//! $ cargo xtask bench soak
//! ```
//!
//! In addition to the variables in `harness/mod.rs`, these environment variables apply. There is only one round.
//!
//! - `TENURE_BENCH_CONTESTANTS`: the default is `packed`. Sink options apply to only one of the catalogs, so half of
//!   the feeds have `commits: packed`. With `current`, none has.
//! - `TENURE_BENCH_FEEDS`: the number of feeds in the catalogs. The default is 5,000.
//! - `TENURE_BENCH_SECONDS`: the length of the run, which must be at least three cycles. The default is 3,600.
//! - `TENURE_BENCH_CYCLE_SECONDS`: the length of a cycle. The default is 300.

#[path = "../harness/mod.rs"]
mod harness;
mod catalogs;
mod series;

use std::time::{Duration, Instant};

use tenure_testbed::server::Postgres;
use tokio::time::sleep_until;

use crate::{
    catalogs::Catalogs,
    harness::{
        contestants::{Contestant, PACKED},
        feeds::{Feeds, Plan},
        nodes::Nodes,
        postgres::SinkDatabase,
        records::Tally,
    },
    series::Series,
};

const ROLES: [&str; 3] = ["all"; 3];
const STARTS_PER_SECOND: usize = 2_000;
/// Number of equal steps in a cycle. The connections are reset in these steps, and the other events follow them.
const STEPS_PER_CYCLE: u32 = 300;
/// Number of steps from one sample and one change of the catalogs to the next.
const STEPS_PER_CHANGE: u32 = 30;
/// Number of steps from one kill to the next, during the first third of the run.
const STEPS_PER_EARLY_KILL: u32 = STEPS_PER_CYCLE / 5;
/// Number of steps for which a killed node stays down.
const DOWN_STEPS: u32 = 10;
/// Number of steps in which every connection is reset once.
const STEPS_PER_RESET: u32 = 2 * STEPS_PER_CYCLE;
/// The interval for checking whether a run has started or finished.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

struct Shape {
    feeds: usize,
    steps: u32,
    step: Duration,
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    if !harness::is_requested() {
        return;
    }
    let (length, cycle) = (harness::period(3_600), harness::positive("TENURE_BENCH_CYCLE_SECONDS", 300) as u64);
    assert!(length.as_secs() >= 3 * cycle, "TENURE_BENCH_SECONDS must be at least three cycles of {cycle} s");
    let shape = Shape {
        feeds: harness::positive("TENURE_BENCH_FEEDS", 5_000),
        steps: (length.as_secs() * u64::from(STEPS_PER_CYCLE) / cycle) as u32,
        step: Duration::from_secs(cycle) / STEPS_PER_CYCLE,
    };
    let mut database = SinkDatabase::new(Postgres::start_with_defaults()).await;
    for contestant in Contestant::selected(&[PACKED], &[]) {
        database.reset().await;
        println!("\n== {}: {} feeds for {length:?}, in cycles of {cycle} s", contestant.name, shape.feeds);
        run(&database, &shape, &contestant).await;
    }
}

async fn run(database: &SinkDatabase, shape: &Shape, contestant: &Contestant) {
    let mut catalogs = Catalogs::new(shape.feeds, (shape.steps / STEPS_PER_CHANGE) as usize);
    let (total, url) = (catalogs.total_feeds(), database.create_ordinary_role());
    let feeds = Feeds::start(&Plan::tcp(0..total, 1));
    let mut nodes = Nodes::start(contestant, &ROLES, STARTS_PER_SECOND, &url).await;
    catalogs.apply(&nodes.api(), &feeds.source(), contestant, shape.step * STEPS_PER_CHANGE).await;
    nodes.until("every feed has a reader", POLL_INTERVAL, async || feeds.readers().feeds_read == shape.feeds).await;
    let coordinator = nodes.fleet.cluster().await.and_then(|cluster| nodes.fleet.number(&cluster.coordinator?));
    let [first, second, survivor] =
        [0, 1, 2].map(|offset| (coordinator.expect("a coordinator") + offset) % ROLES.len());

    let (mut series, start) = (Series::start(survivor), feeds.produce(u64::MAX));
    let (mut kills, mut resets, mut restart) = (0, 0, None);
    for step in 1..=shape.steps {
        sleep_until((start + shape.step * step).into()).await;
        nodes.fleet.check().unwrap_or_else(|error| panic!("{error}"));
        while resets < total * step as usize / STEPS_PER_RESET as usize {
            feeds.hang_up(resets % total);
            resets += 1;
        }
        if let Some((node, _)) = restart.take_if(|(_, due)| step >= *due) {
            nodes.start_node(node).await;
        }
        if step % STEPS_PER_CHANGE == 0 {
            series.sample(start.elapsed(), &mut nodes, database).await;
            catalogs.change();
        }
        let steps_per_kill = if step <= shape.steps / 3 { STEPS_PER_EARLY_KILL } else { STEPS_PER_CYCLE };
        if step % steps_per_kill == 0 && step + DOWN_STEPS <= shape.steps {
            let victim = [first, second][kills % 2];
            nodes.fleet.kill(victim).expect("the node is killed");
            (kills, restart) = (kills + 1, Some((victim, step + DOWN_STEPS)));
        }
    }
    let growing = series.print_outcome(&contestant.name, database).await;
    let subscriptions = feeds.readers().subscriptions;
    println!("{kills} kills, {resets} requested resets and {subscriptions} connections; {}", catalogs.summary());

    let (settling, outdated) = (Instant::now(), catalogs.outdated_flows(&nodes.api()).await);
    println!("{} flows differ from the catalogs' rows after a further {:.0?}", outdated.len(), settling.elapsed());
    // With all rows listed, the flows of removed rows resume, so the table must have every record of every feed.
    catalogs.list_all();
    let sent = feeds.stop();
    nodes.until("all records are stored", POLL_INTERVAL, async || database.position_sum().await >= sent).await;
    let stored = database.tally("trades").await;
    let (lost, doubled) = (sent.saturating_sub(stored.distinct), stored.rows - stored.distinct);
    println!("{sent} records were sent: {lost} lost, {doubled} doubled");
    assert_eq!(stored, Tally::of_first(sent, total), "the stored rows differ from the sent records");
    assert!(outdated.is_empty(), "these flows did not follow the catalogs: {outdated:?}");
    assert!(growing.is_empty(), "these series did not level off: {growing:?}");
}
