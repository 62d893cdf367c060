//! Checks the flows with `continuity`: the gap ledger covers every lost record, and a stop closes every connection.
//!
//! The feed server cannot tell a holder's connection from a standby's, whose records may be discarded. These checks
//! therefore start from the rows in the sink, and not from the records that were sent.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    time::{Duration, Instant},
};

use tenure_document::moment::Moment;
use tenure_fleet::feeds::Visit;
use tenure_sim::{event::Event, time::Time};

use crate::{
    fault::{Kind, Part},
    faults_at_work::Done,
    live::{DRAIN_TIMEOUT, MAX_FAULT_DELAY, POLL_INTERVAL, SAVE_TIME, affects, earlier},
    sink::LedgerRow,
    testbed::Testbed,
};

/// A healthy node closes its connection within this time after a stop. This includes reopening a stalled watch.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);
/// After a fault, a flow needs as long as the fault has lasted to catch up, and this time in addition.
const RECOVERY_TIME: Duration = Duration::from_secs(5);
/// A commit that a process has sent can complete this long after the process was killed.
const LATE_COMMIT_PERIOD: Duration = Duration::from_millis(500);

/// What the checks have covered.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct ContinuityCounts {
    /// Lost records that a gap in the ledger covers.
    pub(crate) admitted: usize,
    /// Other lost records, which a fault excuses.
    pub(crate) excused: usize,
    /// Connections that were open when a stop was requested.
    pub(crate) stopped: usize,
}

/// The records that are missing between two rows.
#[derive(PartialEq, Debug)]
struct Hole {
    records: Range<u64>,
    /// From the earlier to the later commit of the two rows.
    commits: Range<Time>,
}

/// The evidence about one flow.
struct FlowCheck<'a> {
    bed: &'a Testbed,
    name: &'a str,
    visits: &'a [Visit],
    faults: &'a [Done],
    stalls: &'a [(Time, Duration)],
    lines: &'a [(Time, Event)],
}

/// Returns what was checked, and the violations. Call this after the feeds have ended.
pub(crate) async fn check(
    bed: &Testbed,
    faults: &[Done],
    stalls: &[(Time, Duration)],
) -> io::Result<(ContinuityCounts, Vec<String>)> {
    let (deadline, mut counts, mut violations) =
        (Instant::now() + DRAIN_TIMEOUT, ContinuityCounts::default(), Vec::new());
    let (ledger, produced, lines) = (bed.feeds.ledger(), bed.feeds.produced(), bed.record.lines());
    for (feed, name) in bed.flows().filter(|(feed, _)| bed.continuity(*feed).is_some()) {
        let flow = FlowCheck { bed, name, visits: ledger.visits(feed), faults, stalls, lines: &lines };
        violations.extend(flow.check_stops(&mut counts));
        violations.extend(flow.check_losses(produced[name], deadline, &mut counts).await?);
    }
    Ok((counts, violations))
}

impl FlowCheck<'_> {
    /// Returns a violation if lost records are still outside the ledger's gaps at the deadline.
    async fn check_losses(
        &self,
        produced: u64,
        deadline: Instant,
        counts: &mut ContinuityCounts,
    ) -> io::Result<Option<String>> {
        let (sink, name) = (&self.bed.sink, self.name);
        loop {
            let mut rows = sink.commit_times(name, &self.bed.record).await.map_err(io::Error::other)?;
            rows.insert(produced + 1, self.bed.record.now());
            let (kept, dropped) = sink.kept_and_dropped(name).await.map_err(io::Error::other)?;
            let gaps = admitted_ranges(&sink.ledger(name).await.map_err(io::Error::other)?);
            let (mut admitted, mut excused, mut hidden) = (0, 0, Vec::new());
            for hole in holes(&rows) {
                let is_excused = self.is_excused(&hole);
                for record in hole.records.filter(|record| !kept.contains(record)) {
                    match (gaps.iter().any(|gap| gap.contains(&record)), is_excused) {
                        (true, _) => admitted += 1,
                        (false, true) => excused += 1,
                        (false, false) => hidden.push(record),
                    }
                }
            }
            let is_explained = hidden.len() as u64 <= dropped;
            if is_explained || Instant::now() > deadline {
                counts.admitted += admitted;
                counts.excused += excused;
                let violation = |first: &u64| {
                    let detail = format!("{} records are lost, starting with {first}", hidden.len());
                    format!("losses_are_in_gaps: {name}: {detail}, and they are in no gap or in a delayed one")
                };
                return Ok(hidden.first().filter(|_| !is_explained).map(violation));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// True if a connection may have been far behind, or if the flow's holder had no time to write the ledger.
    fn is_excused(&self, hole: &Hole) -> bool {
        // A backlog delays the commits, and a flood produces records ahead of their schedule.
        let scheduled = Duration::from_secs_f64((hole.records.start - 1) as f64 / self.bed.size.rate);
        let start = earlier(hole.commits.start.min(self.bed.feeds_began.after(scheduled)), SAVE_TIME);
        let ledger_write = hole.commits.end..hole.commits.end.after(SAVE_TIME);
        let period = start..ledger_write.end;
        let visits: Vec<&Visit> = self.visits.iter().filter(|visit| intersect(&self.period(visit), &period)).collect();
        let is_involved =
            |fault: &&Done| fault.machine.is_none() || visits.iter().any(|visit| affects(self.bed, fault, visit));
        let is_disturbed = self.faults.iter().filter(is_involved).any(|fault| match fault.kind {
            Kind::HangUp | Kind::HangUpAll => false,
            Kind::Kill | Kind::KillAll | Kind::BootTime | Kind::Terminate => {
                intersect(&(fault.at..fault.at.after(LATE_COMMIT_PERIOD)), &ledger_write)
            }
            _ => intersect(&(fault.at..fault.until.after(fault.until.since(fault.at) + RECOVERY_TIME)), &period),
        });
        is_disturbed
            || self.stalls.iter().any(|(at, length)| intersect(&(*at..at.after(*length + RECOVERY_TIME)), &period))
            || self.changes_of_holder().any(|at| ledger_write.contains(&at))
    }

    fn changes_of_holder(&self) -> impl Iterator<Item = Time> {
        let mut tokens = BTreeSet::new();
        self.lines.iter().filter_map(move |(at, event)| match event {
            Event::Assigned { flow, assignment, .. } if flow.as_str() == self.name => {
                tokens.insert(assignment.token).then_some(*at)
            }
            _ => None,
        })
    }

    /// Returns a violation for each connection that has outlived a confirmed stop for too long.
    fn check_stops(&self, counts: &mut ContinuityCounts) -> Vec<String> {
        let (mut requested, mut violations) = (Time(0), Vec::new());
        for (at, event) in self.lines {
            match event {
                Event::Asked { flow, .. } if flow.as_str() == self.name => requested = *at,
                Event::Stopped { flow, .. } if flow.as_str() == self.name => {
                    for visit in self.visits.iter().filter(|visit| self.period(visit).contains(&requested)) {
                        counts.stopped += 1;
                        let end = self.period(visit).end;
                        if end > close_deadline(*at, self.delays_of_close(visit)) {
                            let detail = format!("stopped at {at}, but {} was connected until {end}", visit.peer);
                            violations.push(format!("stops_close_connections: {}: {detail}", self.name));
                        }
                    }
                }
                _ => (),
            }
        }
        violations
    }

    /// Returns the periods in which a node may miss a stop, or the feed server may miss the end of the connection.
    fn delays_of_close(&self, visit: &Visit) -> Vec<Range<Time>> {
        let is_of_server = |fault: &Done| {
            self.bed.machines.iter().any(|machine| machine.server && fault.machine.as_ref() == Some(&machine.name))
        };
        let faults = self.faults.iter().filter_map(|fault| {
            let is_local = fault.kind.part() == Part::Ways && affects(self.bed, fault, visit);
            let hides_order = fault.kind.weakens() && (is_of_server(fault) || affects(self.bed, fault, visit));
            let margin = if is_local { MAX_FAULT_DELAY } else { CLOSE_TIMEOUT };
            (is_local || hides_order).then(|| fault.at..fault.until.after(margin))
        });
        faults.chain(self.stalls.iter().map(|(at, length)| *at..at.after(*length + CLOSE_TIMEOUT))).collect()
    }

    fn period(&self, visit: &Visit) -> Range<Time> {
        let time = |moment: Moment| Time(self.bed.feeds_began.0 + moment.0 * 1000);
        time(visit.from)..time(visit.until.unwrap_or_else(|| self.bed.feeds.now()))
    }
}

fn intersect(a: &Range<Time>, b: &Range<Time>) -> bool {
    a.start < b.end && b.start < a.end
}

/// Returns the time by which the connections must have ended, for a stop that was confirmed at `stopped`.
fn close_deadline(stopped: Time, delays: Vec<Range<Time>>) -> Time {
    let usual = stopped.after(CLOSE_TIMEOUT);
    delays.into_iter().filter(|delay| delay.start < usual).map(|delay| delay.end).fold(usual, Time::max)
}

/// Finds the holes between a flow's rows, which are given with their commit times.
fn holes(rows: &BTreeMap<u64, Time>) -> Vec<Hole> {
    let neighbours = rows.iter().zip(rows.iter().skip(1));
    let all = neighbours
        .map(|((&before, &a), (&after, &b))| Hole { records: before + 1..after, commits: a.min(b)..a.max(b) });
    all.filter(|hole| !hole.records.is_empty()).collect()
}

/// Returns the records in the gaps that are not marked as delayed. A gap that lacks a position extends to the nearest
/// position in the ledger.
fn admitted_ranges(ledger: &[LedgerRow]) -> Vec<Range<u64>> {
    let range = |(index, row): (usize, &LedgerRow)| {
        let previous = || ledger[..index].iter().rev().find_map(|it| it.after.or(it.before));
        let first = row.before.or_else(previous).map_or(0, |position| position + 1);
        first..ledger[index..].iter().find_map(|it| it.after).unwrap_or(u64::MAX)
    };
    ledger.iter().enumerate().filter(|(_, row)| !row.is_delayed).map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn s(seconds: u64) -> Time {
        Time(seconds * 1_000_000)
    }

    #[test]
    fn missing_records_between_two_rows_are_detected_regardless_of_commit_order() {
        let rows = BTreeMap::from([(3, s(1)), (4, s(9)), (8, s(5)), (9, s(6))]);
        assert_eq!(holes(&rows), [Hole { records: 5..8, commits: s(5)..s(9) }]);
    }

    #[test]
    fn lost_records_are_not_excused_by_a_gap_that_reports_only_a_delay() {
        let row = |before, after, is_delayed| LedgerRow { before, after, is_delayed };
        let ledger = [
            row(None, Some(3), false),
            row(Some(10), Some(14), true),
            row(None, None, false),
            row(Some(20), Some(25), false),
            row(Some(30), None, false),
        ];
        assert_eq!(admitted_ranges(&ledger), [0..3, 15..25, 21..25, 31..u64::MAX]);
    }

    #[test]
    fn an_injected_delay_extends_the_deadline_for_a_stopped_flow_to_disconnect() {
        assert_eq!(close_deadline(s(100), vec![s(10)..s(90), s(116)..s(200)]), s(115));
        assert_eq!(close_deadline(s(100), vec![s(110)..s(130), s(90)..s(120)]), s(130));
    }
}
