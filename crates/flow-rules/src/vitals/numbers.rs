//! Finds the numbers that a feed with `order: consecutive` has skipped.
//!
//! A jump opens a hole, which late records can still fill. The hole counts as skipped only after a delay, and only if a
//! higher number is committed. A flow that fails before that commit reads the same records again.

use std::{collections::BTreeMap, fmt, time::Duration};

use tenure_document::moment::Moment;

use crate::gap::{LossCause, RecordLoss};

/// Minimum time for which a hole waits for late records. The holes of one such period are reported together.
const LATE_RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of holes that wait for late records. Beyond that, they are reported without a delay.
const MAX_OPEN_HOLES: usize = 4_096;

/// The index of a feed session, and a number within that session.
type Numbered = (u64, i128);

/// The numbers that one run of a flow has received. Their magnitude must be below 2^126.
#[derive(Debug, Default)]
pub struct NumberSequence {
    session: u64,
    /// The highest number of the current session.
    highest: Option<i128>,
    /// False until the first new number. The jump to that number belongs to the gap before this run, for which the gap
    /// ledger counts the missing records.
    is_continuous: bool,
    /// The start of the hole that this jump has opened.
    opening: Option<Numbered>,
    /// The number of records since `highest` whose numbers are unknown.
    unnumbered: u64,
    /// Maps the first number of each hole to its last.
    holes: BTreeMap<Numbered, i128>,
    /// The highest number that has passed the filter. Filtered records may have a numbering of their own, so a hole
    /// above this number proves nothing.
    kept: Option<Numbered>,
    /// The values of `kept` for the batch in flight and for the last committed batch.
    submitted: Option<Numbered>,
    committed: Option<Numbered>,
    /// When the holes below a number stop waiting.
    due: Option<(Moment, Numbered)>,
}

/// Some ranges of skipped numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SkippedNumbers {
    count: u64,
    ranges: u64,
    /// The first and the last number of the latest range.
    latest: (i128, i128),
}

impl NumberSequence {
    /// `stored` is the number after which the flow resumes.
    pub fn after(stored: Option<i128>) -> NumberSequence {
        NumberSequence { highest: stored, ..NumberSequence::default() }
    }

    /// Also counts the jump to the first new number, because the gap ledger does not.
    pub fn count_first_jump(&mut self) {
        self.is_continuous = true;
    }

    /// Notes records that were received, but whose numbers are unknown. They explain that much of the next jump.
    pub fn note_unnumbered(&mut self, records: u64) {
        self.unnumbered = self.unnumbered.saturating_add(records);
    }

    /// Starts a feed session, whose numbering may begin anywhere.
    pub fn start_session(&mut self) {
        (self.session, self.highest) = (self.session + 1, None);
    }

    /// Notes a record of the current session. `is_kept` is false if the record is filtered out.
    pub fn note(&mut self, number: i128, is_kept: bool) {
        if is_kept {
            self.kept = self.kept.max(Some((self.session, number)));
        }
        if self.highest.is_some_and(|highest| number <= highest) {
            return self.fill((self.session, number));
        }
        let unnumbered = i128::from(std::mem::take(&mut self.unnumbered));
        let is_continuous = std::mem::replace(&mut self.is_continuous, true);
        let first = self.highest.replace(number).map(|highest| highest + 1 + unnumbered);
        if let Some(first) = first.filter(|first| *first < number) {
            self.holes.insert((self.session, first), number - 1);
            if !is_continuous {
                self.opening = Some((self.session, first));
            }
        }
    }

    /// Notes a late record of the session before the current one.
    pub fn note_in_previous_session(&mut self, number: i128) {
        self.fill((self.session.saturating_sub(1), number));
    }

    fn fill(&mut self, (session, number): Numbered) {
        let Some((&start, &last)) = self.holes.range(..=(session, number)).next_back() else { return };
        if start.0 != session || last < number {
            return;
        }
        self.holes.remove(&start);
        for (first, last) in [(start.1, number - 1), (number + 1, last)] {
            if first <= last {
                self.holes.insert((session, first), last);
            }
        }
    }

    /// Notes that all records so far are in the batch that is about to be written.
    pub fn submit(&mut self) {
        self.submitted = self.kept;
    }

    /// Notes that this batch is committed, and that the gap ledger has received the run's lowest new number.
    pub fn commit(&mut self) {
        self.committed = self.submitted;
        if let Some(opening) = self.opening.take() {
            self.holes.remove(&opening);
        }
    }

    /// Removes the holes that have waited long enough. Call this after each commit, and at [`NumberSequence::deadline`].
    pub fn take_due(&mut self, now: Moment) -> Option<SkippedNumbers> {
        while self.holes.len() > MAX_OPEN_HOLES && self.holes.keys().next_back().copied() > self.kept {
            self.holes.pop_last();
        }
        let due = self.due.take_if(|(at, _)| *at <= now).map(|(_, end)| end);
        let end = if self.holes.len() > MAX_OPEN_HOLES { self.committed } else { due };
        let skipped = end.and_then(|end| self.take_below(end));
        let waiting = self.committed.filter(|end| self.holes.keys().next().is_some_and(|start| start < end));
        self.due = waiting.map(|end| self.due.unwrap_or((now.after(LATE_RECORD_TIMEOUT), end)));
        skipped
    }

    /// Returns the time at which [`NumberSequence::take_due`] may have a result without a further commit.
    pub fn deadline(&self) -> Option<Moment> {
        self.due.map(|(at, _)| at)
    }

    /// Removes the holes that the flow has passed for good, when its run ends.
    pub fn take_committed(&mut self) -> Option<SkippedNumbers> {
        self.take_below(self.committed?)
    }

    fn take_below(&mut self, end: Numbered) -> Option<SkippedNumbers> {
        let above = self.holes.split_off(&end);
        let below = std::mem::replace(&mut self.holes, above);
        below.into_iter().map(|((_, first), last)| SkippedNumbers::range(first, last)).reduce(SkippedNumbers::and)
    }
}

impl SkippedNumbers {
    pub(super) fn range(first: i128, last: i128) -> SkippedNumbers {
        SkippedNumbers { count: u64::try_from(last - first + 1).unwrap_or(u64::MAX), ranges: 1, latest: (first, last) }
    }

    pub(super) fn and(self, later: SkippedNumbers) -> SkippedNumbers {
        SkippedNumbers { count: self.count.saturating_add(later.count), ranges: self.ranges + later.ranges, ..later }
    }

    /// Describes the numbers for the gap ledger. Positions are given only if all numbers between them are missing.
    pub fn loss(&self, has_sessions: bool) -> RecordLoss {
        let position = |number: i128| (self.ranges == 1 && !has_sessions).then(|| number.to_string());
        RecordLoss {
            cause: LossCause::SkippedNumbers,
            detail: self.to_string(),
            count: Some(self.count),
            position_before: position(self.latest.0 - 1),
            position_after: position(self.latest.1 + 1),
        }
    }
}

impl fmt::Display for SkippedNumbers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SkippedNumbers { count, ranges, latest: (first, last) } = *self;
        let latest = if first == last { first.to_string() } else { format!("{first} to {last}") };
        match (count, ranges) {
            (1, _) => write!(f, "the feed skipped the number {latest}"),
            (_, 1) => write!(f, "the feed skipped {count} numbers, {latest}"),
            _ => write!(f, "the feed skipped {count} numbers in {ranges} places, most recently {latest}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use tenure_document::moment::Rng;

    use super::*;

    fn store(sequence: &mut NumberSequence, numbers: impl IntoIterator<Item = i128>) {
        numbers.into_iter().for_each(|number| sequence.note(number, true));
        sequence.submit();
        sequence.commit();
    }

    fn skipped(sequence: &mut NumberSequence) -> String {
        sequence.take_committed().map(|skipped| skipped.to_string()).unwrap_or_default()
    }

    #[test]
    fn skipped_sequence_numbers_are_reported_only_after_waiting_for_late_records() {
        let mut sequence = NumberSequence::after(None);
        store(&mut sequence, [7, 8, 22]);
        assert_eq!((sequence.take_due(Moment(0)), sequence.deadline()), (None, Some(Moment(10_000))));
        store(&mut sequence, [9, 8, 22, 24]);
        assert_eq!(sequence.take_due(Moment(9_999)), None);
        let loss = sequence.take_due(Moment(10_000)).unwrap().loss(false);
        assert_eq!((&*loss.detail, loss.count), ("the feed skipped 12 numbers, 10 to 21", Some(12)));
        assert_eq!((loss.position_before.as_deref(), loss.position_after.as_deref()), (Some("9"), Some("22")));
        store(&mut sequence, [23]);
        assert_eq!((sequence.take_due(Moment(10_001)), sequence.deadline()), (None, None));
    }

    #[test]
    fn numbers_skipped_in_an_uncommitted_batch_are_not_reported() {
        let mut sequence = NumberSequence::after(None);
        store(&mut sequence, [1, 3]);
        sequence.note(9, true);
        sequence.submit();
        assert_eq!(skipped(&mut sequence), "the feed skipped the number 2");
    }

    #[test]
    fn sequence_numbers_skipped_during_a_restart_are_not_counted_by_default() {
        let mut sequence = NumberSequence::after(Some(10));
        store(&mut sequence, [5, 8, 24, 23, 20]);
        assert_eq!(skipped(&mut sequence), "the feed skipped 2 numbers, 21 to 22");

        let mut sequence = NumberSequence::after(Some(10));
        sequence.count_first_jump();
        store(&mut sequence, [20, 22]);
        assert_eq!(skipped(&mut sequence), "the feed skipped 10 numbers in 2 places, most recently 21");
    }

    #[test]
    fn a_huge_jump_saturates_the_count_of_skipped_numbers() {
        let mut sequence = NumberSequence::after(None);
        store(&mut sequence, [0, 1 << 100]);
        assert_eq!(sequence.take_committed().unwrap().count, u64::MAX);
    }

    #[test]
    fn skipped_numbers_are_counted_exactly_despite_late_and_repeated_records() {
        for seed in 0..20 {
            let (mut rng, mut sequence) = (Rng::from_seed(seed), NumberSequence::after(None));
            let (mut expected, mut found) = (0, 0);
            store(&mut sequence, [0]);
            for batch in 0..200_i128 {
                let mut numbers = Vec::from_iter(batch * 100 + 1..=batch * 100 + 100);
                numbers.retain(|number: &i128| number % 100 == 0 || rng.below(40) >= seed);
                expected += 100 - numbers.len() as u64;
                numbers.push(numbers[0]);
                numbers.sort_by_cached_key(|_| rng.next_u64());
                store(&mut sequence, numbers);
                found += sequence.take_due(Moment(batch as u64 * 50)).map_or(0, |skipped| skipped.count);
                assert!(sequence.holes.len() <= MAX_OPEN_HOLES);
            }
            assert_eq!(found + sequence.take_committed().map_or(0, |skipped| skipped.count), expected, "seed {seed}");
        }
    }
}
