//! Timing statistics for the report: how long failovers took, and how long feeds had no reader.

use std::{collections::BTreeMap, time::Duration};

use tenure_document::{id::FlowId, token::Holder};
use tenure_fleet::feeds::{GapStats, ReaderGap};
use tenure_sim::{event::Event, time::Time};

use crate::{fault::Kind, faults_at_work::Done};

/// A change of holder later than this after a fault is not attributed to the fault.
const HORIZON: Duration = Duration::from_secs(60);
/// A failover is measured only if, within this time before the fault, the flow stored a record and had no user request.
const LATELY: Duration = Duration::from_secs(10);
/// A commit that the holder had in flight at the time of the fault completes within this time.
const UNDER_WAY: Duration = Duration::from_secs(1);
/// The upper bounds of the histogram's buckets, in milliseconds.
const STEPS: [u64; 11] = [50, 100, 250, 500, 1_000, 2_000, 5_000, 10_000, 15_000, 30_000, 60_000];

/// The time and the holder of each commit, by flow.
type Commits<'h> = BTreeMap<&'h FlowId, Vec<(Time, Holder)>>;

/// Returns the times from a fault to the first commit of each affected flow's next holder, by kind of fault. A flow
/// whose previous holder resumes committing does not count as a failover.
pub(crate) fn failovers(history: &[(Time, Event)], done: &[Done]) -> BTreeMap<Kind, Vec<Duration>> {
    let mut commits: Commits<'_> = BTreeMap::new();
    let mut nodes: BTreeMap<Holder, String> = BTreeMap::new();
    let mut asked: BTreeMap<&FlowId, Vec<Time>> = BTreeMap::new();
    for (at, event) in history {
        match event {
            Event::Committed { flow, holder, .. } => commits.entry(flow).or_default().push((*at, *holder)),
            Event::SessionOpened { node, holder, .. } => {
                nodes.entry(*holder).or_insert_with(|| node.to_string());
            }
            Event::Asked { flow, .. } => asked.entry(flow).or_default().push(*at),
            _ => (),
        }
    }
    let mut gaps: BTreeMap<Kind, Vec<Duration>> = BTreeMap::new();
    for fault in done.iter().filter(|fault| fault.took && fault.kind.takes_holders()) {
        for (flow, of) in &commits {
            let Some(gap) = next_holder(of, fault, &nodes) else { continue };
            // Skip the flow if a user request around this time may have added its own delay.
            let near = |at: &Time| fault.at.since(*at) < LATELY && at.since(fault.at) <= gap;
            if !asked.get(flow).is_some_and(|asked| asked.iter().any(near)) {
                gaps.entry(fault.kind).or_default().push(gap);
            }
        }
    }
    gaps
}

fn next_holder(commits: &[(Time, Holder)], fault: &Done, nodes: &BTreeMap<Holder, String>) -> Option<Duration> {
    let before = commits.partition_point(|(at, _)| *at <= fault.at);
    let (_, holder) = commits.get(before.checked_sub(1)?)?;
    if fault.machine.as_ref().is_some_and(|machine| nodes.get(holder) != Some(machine)) {
        return None;
    }
    let (last, _) = commits[..before].last()?;
    // A flow that stopped long before the fault was not affected by it.
    if fault.at.since(*last) > LATELY {
        return None;
    }
    // The old holder's in-flight commits may still complete after the fault.
    let next = commits[before..].iter().find(|(_, by)| by != holder)?;
    let goes_on = |(at, by): &(Time, Holder)| by == holder && at.since(fault.at) > UNDER_WAY && *at < next.0;
    let resumed = commits[before..].iter().any(goes_on);
    let gap = next.0.since(fault.at);
    (!resumed && gap <= HORIZON).then_some(gap)
}

/// Formats the count, median, 99th percentile and maximum of `lengths` as table cells. The times are in milliseconds.
pub(crate) fn told(lengths: &[Duration]) -> String {
    let GapStats { count, p50, p99, longest } = GapStats::of(lengths.to_vec());
    let ms = |span: Duration| span.as_millis();
    format!("{count} | {} | {} | {}", ms(p50), ms(p99), ms(longest))
}

/// Returns a histogram of the gaps' lengths. Each entry is a bucket's upper bound in milliseconds and its count. The
/// last bucket has no upper bound.
pub(crate) fn histogram(gaps: &[ReaderGap]) -> Vec<(Option<u64>, usize)> {
    let mut counts: Vec<(Option<u64>, usize)> = STEPS.iter().map(|step| (Some(*step), 0)).chain([(None, 0)]).collect();
    for gap in gaps {
        let ms = gap.length.as_millis() as u64;
        let step = STEPS.partition_point(|step| *step < ms);
        counts[step].1 += 1;
    }
    counts
}

#[cfg(test)]
mod tests {
    use tenure_document::{
        id::{NodeName, SessionId},
        token::Token,
    };

    use super::*;

    fn at(ms: u64) -> Time {
        Time(ms * 1000)
    }

    fn commit(ms: u64, holder: u128) -> (Time, Event) {
        let flow = FlowId::new("f001").unwrap();
        let (token, holder, records) = (Token::first(1, 1), Holder(holder), Vec::new());
        (at(ms), Event::Committed { sink: 0, flow, token, holder, seq: 1, records, position: None })
    }

    fn opened(node: &str, holder: u128) -> (Time, Event) {
        let node = NodeName::new(node).unwrap();
        (at(0), Event::SessionOpened { node, session: SessionId(1), holder: Holder(holder), lease: 1 })
    }

    fn kill(ms: u64, machine: &str) -> Done {
        Done { at: at(ms), until: at(ms), kind: Kind::Freeze, machine: Some(machine.to_owned()), took: true }
    }

    #[test]
    fn failover_time_is_measured_from_the_fault_to_the_first_commit_of_the_new_holder() {
        let history =
            [opened("w1", 7), opened("w2", 8), commit(100, 7), commit(1_050, 7), commit(6_000, 8), commit(6_100, 8)];
        let gaps = failovers(&history, &[kill(1_000, "w1")]);
        assert_eq!(gaps[&Kind::Freeze], [Duration::from_secs(5)]);
        assert!(failovers(&history, &[kill(1_000, "w2")]).is_empty(), "another machine had it");
    }

    #[test]
    fn no_failover_is_counted_if_the_holder_keeps_committing_after_the_fault() {
        let history = [opened("w1", 7), opened("w2", 8), commit(100, 7), commit(4_000, 7), commit(20_000, 8)];
        assert!(failovers(&history, &[kill(1_000, "w1")]).is_empty());
    }

    #[test]
    fn every_gap_is_counted_in_exactly_one_histogram_bucket() {
        let gap = |ms| ReaderGap {
            feed: 0,
            from: tenure_document::moment::Moment(0),
            until: None,
            length: Duration::from_millis(ms),
        };
        let counts = histogram(&[gap(1), gap(50), gap(51), gap(999_999)]);
        assert_eq!(counts.first(), Some(&(Some(50), 2)));
        assert_eq!((counts[1], counts.last()), ((Some(100), 1), Some(&(None, 1))));
        assert_eq!(counts.iter().map(|(_, count)| count).sum::<usize>(), 4);
    }
}
