//! Kills nodes with SIGKILL, one after another, and measures how long their feeds go unread.

use std::time::Duration;

use tenure_fleet::feeds::GapStats;
use tokio::time::sleep;

use crate::{
    Setup, Side, VICTIMS, Victim, bare, compare,
    harness::{
        contestants::{BASELINE, CURRENT, GOAL_RELEASE},
        results::{Goal, Results},
    },
    support::cluster::NodeKind,
};

/// A failover counts as slow if a feed goes unread for longer than this. Such a delay means that the node's failure was
/// not detected directly, and that the failover waited for the session to expire (5 s).
const LEASE_WAIT_THRESHOLD: Duration = Duration::from_secs(2);
/// Maximum time that a feed may go unread, as a multiple of the baseline. The baseline is measured with a client that
/// does nothing but reconnect. A node may take longer because it has other work to do.
const MAX_GAP_FACTOR: f64 = 1.3;
/// Additional time allowed for detecting the failure, planning, and committing the new assignments.
const MAX_EXTRA_DELAY: Duration = Duration::from_millis(20);
/// Time for which the cluster is left idle before each kill.
const IDLE_PERIOD: Duration = Duration::from_secs(1);

const ALL_KILLS: &str = "longest gap, all kills (ms)";
const GOALS: &[(&str, Goal)] = &[(ALL_KILLS, Goal::MaxRatio(1.0, GOAL_RELEASE))];

/// The measurements for one killed node.
pub(crate) struct Death {
    victim: Victim,
    /// The longest time that a feed went unread.
    gap: Duration,
    /// The baseline: the longest time that a feed went unread with a client that does nothing but reconnect. It is
    /// measured just before the node is killed.
    bare: Duration,
}

/// Prints a summary of the kills in each setup, and compares the setups.
pub(crate) fn print(setups: &[Setup]) {
    for setup in setups {
        sum_up(&setup.deaths, &setup.note());
    }
    if let [embedded, database, ..] = setups {
        let gaps = |setup: &Setup| setup.deaths.iter().map(|death| death.gap).collect();
        compare("kills", gaps(embedded), gaps(database));
    }
    let mut results = Results::default();
    for setup in setups.iter().filter(|setup| !setup.has_database) {
        setup.deaths.iter().for_each(|death| record(&mut results, &setup.contestant.name, death));
    }
    results.print("failover with the embedded store; baseline: a bare reconnect loop", GOALS);
}

/// Adds a kill to the comparison with the releases.
fn record(results: &mut Results, contestant: &str, death: &Death) {
    let names = [ALL_KILLS.to_owned(), format!("longest gap, {:?} (ms)", death.victim)];
    let figures = |gap: Duration| names.each_ref().map(|name| (name, gap.as_secs_f64() * 1e3));
    if contestant == CURRENT {
        results.record(BASELINE, &figures(death.bare));
    }
    results.record(contestant, &figures(death.gap));
}

/// Kills one node, measures the failover, and starts the node again.
pub(crate) async fn kill(side: &mut Side, number: usize, victim: Victim) -> Death {
    let (note, is_embedded) = (side.note.clone(), side.database.is_none());
    let bed = &mut side.bed;
    let node = match victim {
        // A store in a database has no Raft leader.
        Victim::Server(NodeKind::Leader) if !is_embedded => Victim::Server(NodeKind::Plain).find(bed).await,
        victim => victim.find(bed).await,
    };
    let flows = bed.even().await;
    sleep(IDLE_PERIOD).await;
    let lost = bed.of(&flows, node);
    let bare = bare::longest_gap(lost.len()).await;
    let since = bed.kill(node);
    bed.wait_for_disconnects(&lost, since).await;
    bed.all_read(flows.len()).await;
    let gap = bed.server.report().gaps_between(since, bed.server.now()).longest;
    eprintln!("{number:>4}  {victim:?}: {} feeds, longest gap {gap:?}, bare loop {bare:?}{note}", lost.len());
    side.start_node(node).await;
    side.wait_for_voters().await;
    Death { victim, gap, bare }
}

fn sum_up(deaths: &[Death], note: &str) {
    println!(
        "median and longest gaps; the allowed gap is {MAX_GAP_FACTOR} x the bare loop + {MAX_EXTRA_DELAY:?}{note}"
    );
    for victim in VICTIMS {
        let of_kind: Vec<&Death> = deaths.iter().filter(|death| death.victim == victim).collect();
        if of_kind.is_empty() {
            continue;
        }
        let gap = GapStats::of(of_kind.iter().map(|death| death.gap).collect());
        let bare = GapStats::of(of_kind.iter().map(|death| death.bare).collect());
        let allowed = |bare: Duration| bare.mul_f64(MAX_GAP_FACTOR) + MAX_EXTRA_DELAY;
        let waited = of_kind.iter().filter(|death| death.gap > LEASE_WAIT_THRESHOLD).count();
        println!(
            "{victim:?}: gap {:?} and {:?}, bare loop {:?} and {:?}, allowed {:?} and {:?}; {waited} of {} waited for the lease",
            gap.p50,
            gap.longest,
            bare.p50,
            bare.longest,
            allowed(bare.p50),
            allowed(bare.longest),
            of_kind.len()
        );
    }
}
