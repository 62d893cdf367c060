//! Moves flows one after another through the API, and measures each move.

use std::time::{Duration, Instant};

use reqwest::Method;
use serde_json::json;
use tenure_fleet::feeds::GapStats;
use tokio::time::sleep;

use crate::{
    Setup, compare,
    support::cluster::{Bed, TIMEOUT},
};

/// The measurements for one move.
pub(crate) struct Moved {
    /// Time from the move request until the flow's new holder connected to the feed.
    took: Duration,
    /// How long no node was connected to the feed.
    gap: Duration,
}

/// Prints a summary of the moves in each setup, and compares the two stores.
pub(crate) fn print(setups: &[Setup]) {
    let all = |setup: &Setup, of: fn(&Moved) -> Duration| setup.moves.iter().map(of).collect::<Vec<_>>();
    for setup in setups {
        let (took, gap) = (GapStats::of(all(setup, |one| one.took)), GapStats::of(all(setup, |one| one.gap)));
        println!(
            "{} moves: new reader after {:?} and {:?} (median and longest), no reader for {:?} and {:?}{}",
            setup.moves.len(),
            took.p50,
            took.longest,
            gap.p50,
            gap.longest,
            setup.note()
        );
    }
    if let [embedded, database, ..] = setups {
        compare("moves", all(embedded, |one| one.took), all(database, |one| one.took));
        compare("gaps during moves", all(embedded, |one| one.gap), all(database, |one| one.gap));
    }
}

/// Moves the flow that reads the given feed to the next node.
pub(crate) async fn move_one(bed: &mut Bed, feed: usize) -> Moved {
    let name = bed.server.name(feed).to_owned();
    let holder = bed.flows().await[&name].node.as_deref().and_then(|node| bed.fleet.number(node)).expect("a holder");
    let next = (holder + 1) % bed.fleet.all().len();
    let body = json!({ "to": bed.fleet.name(next) }).to_string();
    let (api, since, start) = (bed.api(), bed.server.now(), Instant::now());
    let path = format!("/v1/flows/{name}/move");
    api.call(Method::POST, &path, Some(("application/json", body))).await.expect("the move request succeeds");
    let visits = loop {
        let ledger = bed.server.ledger();
        let visits = ledger.visits(feed);
        if visits.last().is_some_and(|last| last.from >= since) {
            break visits.to_vec();
        }
        assert!(start.elapsed() < TIMEOUT, "{name} did not move in time");
        sleep(Duration::from_millis(2)).await;
    };
    let [.., former, new] = &visits[..] else { panic!("it had a reader before") };
    Moved { took: new.from.since(since), gap: new.from.since(former.until.unwrap_or(new.from)) }
}
