//! Finds the rows of one flow's batch that the table rejects, by trying to insert parts of the batch.
//!
//! Each trial insert (a probe) runs in a transaction that is always rolled back. Rows can conflict with each other, for
//! example by having the same key. A probe therefore contains the part under test plus all rows that are already known
//! to be good. This ensures that the rows that pass can also be committed together.

use std::ops::Range;

use super::{Fault, Payload, RowRejection};

/// Maximum number of consecutive rejected rows before the flow fails. If a table rejects every row, the fault lies with
/// the flow and not with individual rows. Continuing would lose data, because the feed does not send it again.
pub const MAX_CONSECUTIVE_REJECTED: usize = 100;

/// Maximum number of trial inserts (probes) before the whole batch fails. This is enough for a batch of the default
/// size in which every third row is bad. A larger batch may hit the limit, but the flow then sends smaller batches, as
/// it does whenever its writes are slow.
pub const MAX_PROBES: u32 = 2_500;

/// If the search finds more than this many bad rows, it retries one of them at the end. The cause, such as a constraint
/// or a missing partition, may have been fixed during the search.
const RECHECK_THRESHOLD: usize = 10;

/// A row that the table rejects, with the error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RejectedRow {
    /// The row's index in the flow's batch.
    pub row: usize,
    /// The sink's error message.
    pub error: Box<str>,
}

/// The error with which the sink has rejected some rows.
pub(super) struct ProbeError {
    text: Box<str>,
    /// The row that the error names. It is only a hint for where to split.
    suspect: Option<usize>,
    lacks_partition: bool,
}

impl ProbeError {
    pub(super) fn of(load: &impl Payload, rejection: &RowRejection) -> ProbeError {
        let (suspect, lacks_partition) = (rejection.row.map(|(_, row)| row), rejection.fault == Fault::Partition);
        ProbeError { text: load.row_error(rejection), suspect, lacks_partition }
    }
}

/// Whether the rows without a partition may be rejected. That requires a partition for the batch's last row. Otherwise
/// the table may just lack its next partition, and all following records would be rejected too.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LastRow {
    /// No row has lacked a partition so far.
    Irrelevant,
    MustBeTried,
    IsBeingTried,
    HasPartition,
    LacksPartition,
}

/// The next step of a bisection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Next {
    /// Try these rows.
    Probe(Vec<Range<usize>>),
    /// All bad rows are known.
    Found(Vec<RejectedRow>),
    /// The batch's last row has no partition. Contains the error.
    AwaitPartition(Box<str>),
    /// There are too many bad rows. Contains the last error.
    GiveUp(Box<str>),
}

/// A search for the bad rows of one batch.
#[derive(Clone, Debug)]
pub(super) struct Bisection {
    good: Vec<Range<usize>>,
    trying: Option<Range<usize>>,
    /// The parts that remain to be tried. The last element is tried next.
    todo: Vec<Range<usize>>,
    found: Vec<RejectedRow>,
    probes: u32,
    last_error: Box<str>,
    /// Whether the recheck of a bad row has been started. There is at most one per search.
    rechecked: bool,
    /// Whether a bad row is currently being rechecked.
    rechecking: bool,
    /// Whether the batch replays rejected records, so that any of its rows may be rejected again.
    is_replay: bool,
    last_row: (usize, LastRow),
}

impl Bisection {
    /// Starts a search after the sink has rejected `rows` with `error`.
    pub(super) fn start(rows: Vec<Range<usize>>, error: &ProbeError, is_replay: bool) -> Bisection {
        let mut bisection = Bisection {
            last_row: (rows.last().map_or(0, |last| last.end - 1), LastRow::Irrelevant),
            good: Vec::new(),
            trying: None,
            todo: rows.into_iter().rev().collect(),
            found: Vec::new(),
            probes: 0,
            last_error: Box::default(),
            rechecked: false,
            rechecking: false,
            is_replay,
        };
        // If there is only one range of rows, the sink has just rejected exactly that range. Split it without trying it
        // again.
        if bisection.todo.len() == 1 {
            bisection.trying = bisection.todo.pop();
        }
        bisection.rejected(error);
        bisection
    }

    /// Records that the sink accepted the current part.
    pub(super) fn passed(&mut self) {
        if self.last_row.1 == LastRow::IsBeingTried {
            self.last_row.1 = LastRow::HasPartition;
            return;
        }
        self.good.extend(self.trying.take());
        if std::mem::take(&mut self.rechecking) {
            // A row that was rejected earlier is now accepted. The cause may have been fixed, so try the other rejected
            // rows again too.
            let others = std::mem::take(&mut self.found).into_iter().map(|bad| bad.row..bad.row + 1);
            self.todo.extend(merge_ranges(others.collect()));
        }
    }

    /// Records that the sink rejected the part of the batch that is being tried. A part with one row is marked as bad,
    /// and a larger part is split.
    pub(super) fn rejected(&mut self, ProbeError { text, suspect, lacks_partition }: &ProbeError) {
        self.last_error = text.clone();
        let (last, known) = &mut self.last_row;
        match (*known, lacks_partition) {
            (LastRow::IsBeingTried, true) => return *known = LastRow::LacksPartition,
            // The table may refuse a row before it looks for its partition, so the previous row must decide.
            (LastRow::IsBeingTried, false) => return *last = last.saturating_sub(1),
            (LastRow::Irrelevant, true) if self.is_replay => (),
            (LastRow::Irrelevant, true) if self.trying == Some(*last..*last + 1) => *known = LastRow::LacksPartition,
            (LastRow::Irrelevant, true) => *known = LastRow::MustBeTried,
            _ => (),
        }
        self.rechecking = false;
        let Some(part) = self.trying.take() else { return };
        if part.len() == 1 {
            self.found.push(RejectedRow { row: part.start, error: text.clone() });
            return;
        }
        let pieces = split(part, *suspect);
        self.todo.extend(pieces.into_iter().rev());
    }

    /// Records that the probe had no result, so the current part will be tried again.
    pub(super) fn undecided(&mut self) {
        self.todo.extend(self.trying.take());
    }

    /// Returns the next step of the search.
    pub(super) fn next(&mut self) -> Next {
        match self.last_row {
            (_, LastRow::LacksPartition) => return Next::AwaitPartition(self.last_error.clone()),
            (_, LastRow::IsBeingTried) if self.probes >= MAX_PROBES => return Next::GiveUp(self.last_error.clone()),
            (row, LastRow::MustBeTried | LastRow::IsBeingTried) => {
                self.probes += u32::from(self.last_row.1 == LastRow::IsBeingTried);
                self.last_row.1 = LastRow::IsBeingTried;
                return Next::Probe(std::iter::once(row..row + 1).collect());
            }
            (_, LastRow::Irrelevant | LastRow::HasPartition) => (),
        }
        if self.todo.is_empty() && !self.rechecked && self.found.len() > RECHECK_THRESHOLD && !self.good.is_empty() {
            (self.rechecked, self.rechecking) = (true, true);
            self.todo.extend(self.found.pop().map(|bad| bad.row..bad.row + 1));
        }
        let Some(part) = self.todo.pop() else { return Next::Found(std::mem::take(&mut self.found)) };
        // If the table has rejected many rows and accepted none, assume that the whole flow is at fault, and stop
        // searching for individual bad rows.
        let rejects_all = self.good.is_empty() && self.found.len() >= MAX_CONSECUTIVE_REJECTED;
        let may_reject_all = self.is_replay || self.last_row.1 == LastRow::HasPartition;
        if rejects_all && !may_reject_all || self.probes >= MAX_PROBES {
            return Next::GiveUp(self.last_error.clone());
        }
        self.probes += 1;
        let mut rows = self.good.clone();
        rows.push(part.clone());
        self.trying = Some(part);
        Next::Probe(merge_ranges(rows))
    }
}

fn split(part: Range<usize>, suspect: Option<usize>) -> Vec<Range<usize>> {
    let pieces = match suspect.filter(|row| part.contains(row)) {
        Some(row) => vec![part.start..row, row..row + 1, row + 1..part.end],
        None => {
            let middle = part.start + part.len() / 2;
            vec![part.start..middle, middle..part.end]
        }
    };
    pieces.into_iter().filter(|piece| !piece.is_empty()).collect()
}

/// Sorts the ranges and merges adjacent ones.
fn merge_ranges(mut rows: Vec<Range<usize>>) -> Vec<Range<usize>> {
    rows.sort_by_key(|range| range.start);
    let mut out: Vec<Range<usize>> = Vec::with_capacity(rows.len());
    for range in rows {
        match out.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => out.push(range),
        }
    }
    out
}

/// Returns the ranges that cover all rows of a batch except the rejected ones.
pub(super) fn all_but(rows: usize, rejected: &[RejectedRow]) -> Vec<Range<usize>> {
    let mut bad: Vec<usize> = rejected.iter().map(|r| r.row).collect();
    bad.sort_unstable();
    let starts = std::iter::once(0).chain(bad.iter().map(|row| row + 1));
    let ends = bad.iter().copied().chain(std::iter::once(rows));
    starts.zip(ends).map(|(start, end)| start..end).filter(|range| !range.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Runs a search in which `judge` decides whether a set of rows passes. Returns the outcome and the number of
    /// probes.
    fn run(rows: usize, judge: impl Fn(&[usize]) -> bool, named: impl Fn(&[usize]) -> Option<usize>) -> (Next, u32) {
        search(rows, judge, |rows| ProbeError { text: "bad".into(), suspect: named(rows), lacks_partition: false })
    }

    fn search(rows: usize, judge: impl Fn(&[usize]) -> bool, error: impl Fn(&[usize]) -> ProbeError) -> (Next, u32) {
        let all: Vec<usize> = (0..rows).collect();
        let mut bisection = Bisection::start(std::iter::once(0..rows).collect(), &error(&all), false);
        loop {
            match bisection.next() {
                Next::Probe(parts) => {
                    let parts: Vec<usize> = parts.into_iter().flatten().collect();
                    if judge(&parts) { bisection.passed() } else { bisection.rejected(&error(&parts)) }
                }
                end => return (end, bisection.probes),
            }
        }
    }

    fn rows_of(next: Next) -> Vec<usize> {
        match next {
            Next::Found(rows) => rows.into_iter().map(|r| r.row).collect(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn bisection_finds_one_bad_row_in_a_thousand_within_twenty_attempts() {
        let (next, probes) = run(1000, |rows| !rows.contains(&617), |_| None);
        assert_eq!(rows_of(next), [617]);
        assert!(probes <= 20, "{probes}");
    }

    #[test]
    fn bisection_takes_three_attempts_if_the_sink_identifies_the_bad_row() {
        let (next, probes) = run(1000, |rows| !rows.contains(&617), |rows| rows.contains(&617).then_some(617));
        assert_eq!((rows_of(next), probes), (vec![617], 3));
    }

    #[test]
    fn the_second_of_two_rows_with_the_same_key_is_rejected() {
        let (next, _) = run(64, |rows| !(rows.contains(&10) && rows.contains(&50)), |_| None);
        assert_eq!(rows_of(next), [50]);
    }

    #[test]
    fn no_row_is_rejected_if_the_error_disappears_during_the_search() {
        let probe_count = std::cell::Cell::new(0);
        let judge = |_: &[usize]| probe_count.replace(probe_count.get() + 1) > 20;
        let (next, _) = run(100, judge, |rows| rows.last().copied());
        assert_eq!(rows_of(next), [0; 0]);
    }

    #[test]
    fn a_failed_batch_of_one_row_is_rejected_without_bisection() {
        let (next, probes) = run(1, |_| false, |_| None);
        assert_eq!((rows_of(next), probes), (vec![0], 0));
    }

    #[test]
    fn the_search_gives_up_if_the_sink_rejects_every_row() {
        let (next, probes) = run(10_000, |_| false, |_| None);
        assert!(next == Next::GiveUp("bad".into()) && probes < 250, "{probes}: {next:?}");
    }

    #[test]
    fn all_bad_rows_are_found_when_every_tenth_row_is_bad() {
        let good = |rows: &[usize]| rows.iter().all(|row| row % 10 != 3);
        let bad: Vec<usize> = (0..2048).filter(|row| row % 10 == 3).collect();
        assert_eq!(rows_of(run(2048, good, |_| None).0), bad);
        assert_eq!(rows_of(run(2048, good, |rows| rows.iter().copied().find(|row| row % 10 == 3)).0), bad);
    }

    #[test]
    fn a_row_without_a_partition_is_rejected_only_if_the_last_row_has_one() {
        let run = |rows, lacking: Range<usize>| {
            let error = |_: &[usize]| ProbeError { text: "none".into(), suspect: None, lacks_partition: true };
            search(rows, |part| !part.iter().any(|row| lacking.contains(row)), error)
        };
        assert_eq!(rows_of(run(300, 32..33).0), [32]);
        assert_eq!(rows_of(run(300, 0..299).0), Vec::from_iter(0..299));
        for (rows, lacking) in [(1, 0..1), (300, 299..300), (2048, 1000..2048)] {
            assert_eq!(run(rows, lacking), (Next::AwaitPartition("none".into()), 0));
        }
    }

    #[test]
    fn a_last_row_that_is_invalid_does_not_show_that_it_has_a_partition() {
        let run = |lacking: Range<usize>| {
            let lacks = |part: &[usize]| part.iter().any(|row| lacking.contains(row));
            let error = |part: &[usize]| ProbeError { text: "no".into(), suspect: None, lacks_partition: lacks(part) };
            search(10, |part| !lacks(part) && !part.contains(&9), error).0
        };
        assert_eq!(run(5..9), Next::AwaitPartition("no".into()));
        assert_eq!(rows_of(run(5..6)), [5, 9]);
    }

    proptest! {
        #[test]
        fn exactly_the_bad_rows_are_found(rows in 1usize..300, bad in prop::collection::btree_set(0usize..300, 1..8)) {
            let bad: std::collections::BTreeSet<usize> = bad.into_iter().map(|b| b % rows).collect();
            let bad: Vec<usize> = bad.into_iter().collect();
            let (next, _) = run(rows, |part| !part.iter().any(|row| bad.contains(row)), |_| None);
            let mut found = rows_of(next);
            found.sort_unstable();
            prop_assert_eq!(&found, &bad);
            let rejected: Vec<RejectedRow> = bad.iter().map(|row| RejectedRow { row: *row, error: "x".into() }).collect();
            let left: Vec<usize> = all_but(rows, &rejected).into_iter().flatten().collect();
            prop_assert_eq!(left, (0..rows).filter(|row| !bad.contains(row)).collect::<Vec<_>>());
        }
    }
}
