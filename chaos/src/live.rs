//! Checks that the records which nodes have read from live feeds are stored, rejected or counted, and not stored twice.
//!
//! The feed server cannot see which records a node has read. This check therefore covers only the records that were
//! sent well before their connection ended.

use std::{
    collections::BTreeSet,
    io,
    ops::Range,
    time::{Duration, Instant},
};

use tenure_document::moment::Moment;
use tenure_fleet::feeds::Visit;
use tenure_sim::{event::Event, time::Time};

use crate::{
    exchange,
    fault::Kind,
    faults_at_work::Done,
    testbed::{Class, Testbed},
};

/// These faults keep a node from reading records, or from writing them to its spool.
const CAUSES_OF_DELAYS: [Kind; 7] =
    [Kind::Freeze, Kind::CutFromFeeds, Kind::Alone, Kind::BadWay, Kind::DiskFull, Kind::SlowSync, Kind::FailedSync];
/// These faults can hide from Tenure that a record is stored already.
const CAUSES_OF_DUPLICATES: [Kind; 3] = [Kind::WallClock, Kind::DiskFull, Kind::FailedSync];
/// A healthy node stores or spools a record within this time.
pub(crate) const SAVE_TIME: Duration = Duration::from_secs(3);
/// How long after its start a fault can still delay records. This includes the retransmissions of TCP.
pub(crate) const MAX_FAULT_DELAY: Duration = Duration::from_secs(60);
/// The backlogs must be stored within this time after the feeds have ended.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the number of records that were checked, and the violations. Call this after the feeds have ended.
pub(crate) async fn check(
    bed: &Testbed,
    faults: &[Done],
    stalls: &[(Time, Duration)],
) -> io::Result<(usize, Vec<String>)> {
    let (deadline, mut checked, mut violations) = (Instant::now() + DRAIN_TIMEOUT, 0, Vec::new());
    let (ledger, produced, lines) = (bed.feeds.ledger(), bed.feeds.produced(), bed.record.lines());
    let time = |moment: Moment| Time(bed.feeds_began.0 + moment.0 * 1000);
    let produced_by = |time: Time| (time.since(bed.feeds_began).as_secs_f64() * bed.size.rate) as u64;
    for (feed, name) in bed.flows().filter(|(feed, _)| bed.class(*feed) == Class::Live) {
        let (mut read, mut repeatable) = (BTreeSet::new(), Vec::new());
        for visit in ledger.visits(feed) {
            let (start, end) = (time(visit.from), time(visit.until.unwrap_or_else(|| bed.feeds.now())));
            let faults = faults.iter().filter(|fault| affects(bed, fault, visit));
            for fault in faults.clone().filter(|fault| CAUSES_OF_DUPLICATES.contains(&fault.kind)) {
                let (from, until) = (earlier(fault.at, MAX_FAULT_DELAY), fault.at.after(MAX_FAULT_DELAY));
                repeatable.push(produced_by(from.max(start))..=produced_by(until.min(end)) + 1);
            }
            let faults =
                faults.filter(|fault| CAUSES_OF_DELAYS.contains(&fault.kind)).map(|it| (it.at, MAX_FAULT_DELAY));
            let delays = faults.chain(stalls.iter().copied()).map(|(at, length)| at..at.after(length));
            read.extend(visit.after + 1..=produced_by(saved_before(end, delays.collect())).min(produced[name]));
        }
        // A node that was away discards its backlog of a flow that has meanwhile been terminated or removed.
        for (at, event) in &lines {
            if let Event::Asked { flow, what } = event
                && flow.as_str() == name
                && matches!(what.as_str(), "terminate" | "remove")
            {
                read.retain(|record| !(produced_by(earlier(*at, MAX_FAULT_DELAY))..=produced_by(*at)).contains(record));
            }
        }
        // A second connection discards records, so `continuity` checks the losses of those flows.
        if bed.continuity(feed).is_none() {
            checked += read.len();
            violations.extend(wait_until_kept(bed, name, &read, deadline).await?);
        }
        let mut duplicates = bed.sink.duplicates(name).await.map_err(io::Error::other)?;
        duplicates.retain(|record| !repeatable.iter().any(|records| records.contains(record)));
        violations
            .extend(duplicates.first().map(|it| format!("live_records_are_unique: {name}: {it} is stored twice")));
    }
    Ok((checked, violations))
}

/// Returns a violation if records are still missing at the deadline.
async fn wait_until_kept(
    bed: &Testbed,
    flow: &str,
    read: &BTreeSet<u64>,
    deadline: Instant,
) -> io::Result<Option<String>> {
    loop {
        let (kept, dropped) = bed.sink.kept_and_dropped(flow).await.map_err(io::Error::other)?;
        let lost: Vec<&u64> = read.difference(&kept).collect();
        if lost.len() as u64 <= dropped {
            return Ok(None);
        }
        if Instant::now() > deadline {
            let (count, first) = (lost.len(), lost[0]);
            let detail = format!("{count} records are lost, starting with {first}, and the ledger counts {dropped}");
            return Ok(Some(format!("live_records_are_kept: {flow}: {detail}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// True if the fault may have happened on the connection's machine.
pub(crate) fn affects(bed: &Testbed, fault: &Done, visit: &Visit) -> bool {
    // On the loopback interface, the connection can belong to any machine.
    let machine = bed.machines.iter().find(|machine| visit.peer.ip() == exchange::address(machine.place));
    machine.is_none_or(|machine| fault.machine.as_ref() == Some(&machine.name))
}

/// Returns the latest time that is followed by [`SAVE_TIME`] without a delay, before the connection's `end`.
fn saved_before(end: Time, mut delays: Vec<Range<Time>>) -> Time {
    delays.sort_by_key(|delay| delay.end);
    delays.iter().rev().fold(earlier(end, SAVE_TIME), |time, delay| {
        if delay.end > time { time.min(earlier(delay.start, SAVE_TIME)) } else { time }
    })
}

pub(crate) fn earlier(time: Time, span: Duration) -> Time {
    Time(time.0.saturating_sub(span.as_micros() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn injected_delays_give_a_node_more_time_to_save_the_records_of_a_live_feed() {
        let s = |seconds: u64| Time(seconds * 1_000_000);
        assert_eq!(saved_before(s(100), vec![s(10)..s(90), s(101)..s(110)]), s(97));
        assert_eq!(saved_before(s(100), vec![s(80)..s(99), s(60)..s(78), s(10)..s(20)]), s(57));
    }
}
