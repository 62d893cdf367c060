//! The gap ledger agrees with what happened to each flow. The ledger is checked when a run asks for an audit.
//!
//! The ledger is written separately from a flow's commits and without a fence, so it is best effort in a few cases.
//!
//! # Rules
//!
//! 1. A flow's gaps do not overlap, and no gap ends before it starts.
//! 2. A flow that has been connected for 10 seconds has no open gap.
//! 3. No record that arrives from the feed is committed during a gap, unless the gap is a `sink_stalled` gap.
//! 4. The gaps cover every period in which the flow had no connection to its feed.
//!
//! Rules 3 and 4 allow an error of 1 second, plus 5% of the duration for clock drift. They are not checked in the runs
//! with live feeds.
//!
//! # Exceptions
//!
//! Damage is an exception to all rules. An early exit and distorted times are exceptions to rules 3 and 4.
//!
//! - **Damage.** A database failover loses a write to the ledger, or a former holder writes to the ledger after another
//!   process has raised the fence. A gap may then stay open although the flow is running. The flow's gaps and outages
//!   that started before that moment are not checked.
//! - **Early exit.** A holder exits within 500 ms of its claim or of its first commit, so it may not have written to
//!   the ledger. The flow's gaps and outages that started before the exit are not checked.
//! - **Distorted times.** A fault freezes a process, changes a clock, or affects a database or the route to it. In a
//!   run with such a fault, times are checked only for the scenes after the faults. In `run::on_call`, seeds that are
//!   a multiple of 3 omit these faults, so their times are checked for the entire run.
//!
//! `sim/tests/simulation/gaps.rs` tests a case that random seeds rarely reach. A holder is cut off just after a claim,
//! and reaches the database again only after its successor has closed the gap. The former holder must not open a new
//! gap.

use std::collections::BTreeMap;

use tenure_document::{id::FlowId, token::Holder};
use tenure_flow_rules::gap::{Gap, GapKey, SinkTime, reasons};

use super::Invariant;
use crate::{event::Event, executor::Pid, time::Time};

/// A flow that has been connected for this long must not have an open gap.
const CLOSE_TIMEOUT_MS: i64 = 10_000;
/// A process that exits this soon after a claim, or after the first commit, may not have written to the ledger yet.
const WRITE_DELAY_MS: i64 = 500;
/// The permitted error of a gap's times, in addition to the drift of a node's clock.
const TOLERANCE_MS: i64 = 1_000;
/// A node's clock drifts by at most one part in this many.
const DRIFT_ONE_IN: i64 = 20;

/// See the module's documentation.
#[derive(Default)]
pub(super) struct GapsAreTrue {
    flows: BTreeMap<FlowId, FlowLedger>,
    holders: BTreeMap<Pid, Holder>,
    readers: BTreeMap<u64, FlowId>,
}

/// One flow's gaps, and the facts that they are compared with.
#[derive(Default)]
struct FlowLedger {
    gaps: BTreeMap<GapKey, Gap>,
    /// The times of the commits that stored records of the live feed.
    commits: Vec<SinkTime>,
    /// The periods during which the flow had no connection to its feed.
    outages: Vec<(SinkTime, SinkTime)>,
    connections: usize,
    /// When a connection was last opened or closed.
    changed_at: Option<SinkTime>,
    /// For each process, the time of its latest claim or of the first commit after it, and whether it has committed.
    starts: BTreeMap<Holder, (SinkTime, bool)>,
    /// When a failover last lost a write to the ledger, or a former holder last wrote to the ledger.
    damaged_at: Option<SinkTime>,
    /// When a process last exited before it could write to the ledger.
    unwritten_at: Option<SinkTime>,
}

impl Invariant for GapsAreTrue {
    fn rule(&self) -> &'static str {
        "gaps_are_true"
    }

    fn sentence(&self) -> &'static str {
        "A flow's gaps do not overlap, end when it runs again, cover its outages and contain none of its commits."
    }

    fn check(&mut self, now: Time, event: &Event) -> Result<(), String> {
        let now = now.on_sink_clock();
        match event {
            Event::Up { pid, holder, .. } => drop(self.holders.insert(*pid, *holder)),
            Event::Down(pid) => {
                let Some(holder) = self.holders.remove(pid) else { return Ok(()) };
                self.flows.values_mut().for_each(|ledger| ledger.exited(now, holder));
            }
            Event::Claimed { flow, holder, .. } => {
                self.flows.entry(flow.clone()).or_default().starts.insert(*holder, (now, false));
            }
            Event::Committed { flow, holder, records, .. } if !records.is_empty() => {
                self.flows.entry(flow.clone()).or_default().committed(now, *holder);
            }
            // A flow that was never claimed has a sink without a ledger.
            Event::ReadOn { reader, flow, .. } => {
                let Some(ledger) = self.flows.get_mut(flow) else { return Ok(()) };
                ledger.connected(now);
                self.readers.insert(*reader, flow.clone());
            }
            Event::ReadOff { reader } => {
                let Some(flow) = self.readers.remove(reader) else { return Ok(()) };
                let ledger = self.flows.entry(flow).or_default();
                (ledger.connections, ledger.changed_at) = (ledger.connections - 1, Some(now));
            }
            Event::GapWritten { gap, is_late } => {
                let ledger = self.flows.entry(gap.flow.clone()).or_default();
                ledger.gaps.insert(gap.key, Gap::clone(gap));
                ledger.damaged_at = is_late.then_some(now).or(ledger.damaged_at);
            }
            Event::GapsLost(flow) => self.flows.entry(flow.clone()).or_default().damaged_at = Some(now),
            Event::GapAudit { exact_since } => {
                for (flow, ledger) in &self.flows {
                    let result = ledger.check_rows(now).and(ledger.check_times(now, exact_since.on_sink_clock()));
                    result.map_err(|why| format!("{flow}: {why}"))?;
                }
            }
            _ => (),
        }
        Ok(())
    }
}

impl FlowLedger {
    fn exited(&mut self, now: SinkTime, holder: Holder) {
        if self.starts.remove(&holder).is_some_and(|(at, _)| now - at <= WRITE_DELAY_MS) {
            self.unwritten_at = Some(now);
        }
    }

    fn committed(&mut self, now: SinkTime, holder: Holder) {
        self.commits.push(now);
        if let Some(start) = self.starts.get_mut(&holder).filter(|(_, has_committed)| !*has_committed) {
            *start = (now, true);
        }
    }

    fn connected(&mut self, now: SinkTime) {
        if let Some(since) = self.changed_at.filter(|_| self.connections == 0) {
            self.outages.push((since, now));
        }
        (self.connections, self.changed_at) = (self.connections + 1, Some(now));
    }

    /// Checks that the gaps follow one another, and that a connected flow has no open gap.
    fn check_rows(&self, now: SinkTime) -> Result<(), String> {
        let gaps: Vec<&Gap> = self.gaps.values().filter(|gap| Some(gap.started_at) > self.damaged_at).collect();
        for pair in gaps.windows(2) {
            if pair[0].ended_at.is_none_or(|end| end > pair[1].started_at) {
                return Err(format!("{} overlaps {}", describe(pair[0]), describe(pair[1])));
            }
        }
        if let Some(gap) = gaps.iter().find(|gap| gap.ended_at.is_some_and(|end| end < gap.started_at)) {
            return Err(format!("{} ends before it starts", describe(gap)));
        }
        let is_running = self.connections > 0 && self.changed_at.is_some_and(|at| now - at >= CLOSE_TIMEOUT_MS);
        match gaps.last().filter(|gap| is_running && gap.ended_at.is_none()) {
            Some(gap) => Err(format!("the flow is running, but {} is open", describe(gap))),
            None => Ok(()),
        }
    }

    /// Compares the times of the gaps with those of the commits and outages.
    fn check_times(&self, now: SinkTime, exact_since: SinkTime) -> Result<(), String> {
        let is_exact = |start: SinkTime| start >= exact_since && Some(start) > self.damaged_at.max(self.unwritten_at);
        let span = |gap: &Gap| (gap.started_at, gap.ended_at.unwrap_or(now));
        // A stall lasts until the node receives the confirmation of a commit, so it contains that commit.
        for gap in self.gaps.values().filter(|gap| is_exact(gap.started_at) && gap.reason != reasons::SINK_STALLED) {
            let (start, end) = span(gap);
            let inside = start + tolerance(start, end)..end - tolerance(start, end);
            if let Some(at) = self.commits.iter().find(|at| inside.contains(*at)) {
                return Err(format!("records were committed at {at} ms, during {}", describe(gap)));
            }
        }
        for &(from, to) in self.outages.iter().filter(|(from, _)| is_exact(*from)) {
            let overlaps = self.gaps.values().map(span).map(|(start, end)| (end.min(to) - start.max(from)).max(0));
            let missing = to - from - overlaps.sum::<i64>();
            if missing > tolerance(from, to) {
                return Err(format!("no gap covers {missing} ms of the outage from {from} to {to} ms"));
            }
        }
        Ok(())
    }
}

fn tolerance(start: SinkTime, end: SinkTime) -> i64 {
    TOLERANCE_MS + (end - start) / DRIFT_ONE_IN
}

fn describe(gap: &Gap) -> String {
    let end = gap.ended_at.map_or_else(String::new, |end| format!(" to {end}"));
    format!("the gap `{}` from {}{end} ms", gap.reason, gap.started_at)
}

#[cfg(test)]
mod tests {
    use tenure_flow_rules::gap::GapKind;

    use super::*;
    use crate::invariant::test_events::{accuses_at, acquits_at, claimed, committed, flow, pid, reads, token, up};

    fn gap(epoch: u64, started_at: SinkTime, ended_at: Option<SinkTime>, is_late: bool) -> Event {
        let gap = Gap {
            flow: flow(),
            key: GapKey { token: token(epoch), seq: 0, part: 0 },
            kind: GapKind::Failure,
            reason: "source_closed".to_owned(),
            detail: String::new(),
            last_error: None,
            started_at,
            is_start_exact: true,
            ended_at,
            last_commit_at: None,
            position_before: None,
            position_after: None,
            records: None,
            missing: None,
            backfill: None,
        };
        Event::GapWritten { gap: Box::new(gap), is_late }
    }

    /// A flow that is disconnected from 10 s to 20 s, together with further events and an audit at 60 s.
    fn run(exact_since_ms: u64, more: impl IntoIterator<Item = (u64, Event)>) -> Vec<(u64, Event)> {
        let mut events = vec![
            (0, up(1)),
            (0, claimed(1, 1, 0)),
            (0, reads(1, 1)),
            (10_000, Event::ReadOff { reader: 1 }),
            (20_000, reads(2, 1)),
            (60_000, Event::GapAudit { exact_since: Time(exact_since_ms * 1000) }),
        ];
        events.extend(more);
        events.sort_by_key(|(at, _)| *at);
        events
    }

    fn recorded() -> (u64, Event) {
        (21_000, gap(2, 10_000, Some(20_000), false))
    }

    #[test]
    fn a_gap_that_stays_open_while_its_flow_is_running_is_a_violation() {
        let open = (11_000, gap(2, 10_000, None, false));
        acquits_at::<GapsAreTrue>(run(0, [open.clone(), recorded()]));
        accuses_at::<GapsAreTrue>(run(0, [open.clone()]));
        acquits_at::<GapsAreTrue>(run(0, [open.clone(), (21_000, Event::GapsLost(flow()))]));
        accuses_at::<GapsAreTrue>(run(0, [open, (5_000, Event::GapsLost(flow()))]));
        acquits_at::<GapsAreTrue>(run(0, [(21_000, gap(2, 10_000, None, true))]));
    }

    #[test]
    fn gaps_do_not_overlap() {
        acquits_at::<GapsAreTrue>(run(0, [recorded(), (22_000, gap(3, 20_000, Some(20_500), false))]));
        accuses_at::<GapsAreTrue>(run(0, [recorded(), (22_000, gap(3, 19_999, Some(20_500), false))]));
        accuses_at::<GapsAreTrue>(run(0, [recorded(), (22_000, gap(3, 21_000, Some(20_500), false))]));
        accuses_at::<GapsAreTrue>(run(0, [recorded(), (6_000, gap(1, 5_000, None, false))]));
    }

    #[test]
    fn an_outage_that_is_missing_from_the_gap_ledger_is_a_violation() {
        accuses_at::<GapsAreTrue>(run(0, []));
        accuses_at::<GapsAreTrue>(run(0, [(21_000, gap(2, 12_000, Some(20_000), false))]));
        acquits_at::<GapsAreTrue>(run(15_000, []));
    }

    #[test]
    fn a_commit_during_a_recorded_gap_is_a_violation() {
        let commit = |at| (at, committed(1, 1, 1, &[1]));
        acquits_at::<GapsAreTrue>(run(0, [recorded(), commit(10_500)]));
        accuses_at::<GapsAreTrue>(run(0, [recorded(), commit(15_000)]));
        acquits_at::<GapsAreTrue>(run(0, [recorded(), commit(15_000), (15_100, Event::Down(pid(1)))]));
        accuses_at::<GapsAreTrue>(run(0, [recorded(), commit(15_000), (17_000, Event::Down(pid(1)))]));
    }
}
