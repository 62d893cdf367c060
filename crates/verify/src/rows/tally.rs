//! Per-flow statistics on the rows in a sink: the range of their sequence numbers, duplicates and gaps.

use std::{collections::BTreeMap, ops::RangeInclusive};

use tenure_codec::record::MAX_REJECTED_PER_FLOW;

/// Maximum number of holes (gaps in the sequence numbers) that are tracked individually. Further holes are only
/// counted.
///
/// Tracking more would not change the result. A hole is acceptable only if its records were rejected, and a sink keeps
/// at most `MAX_REJECTED_PER_FLOW` rejected records per flow. With more holes than that, at least one hole is
/// unexplained.
const MAX_TRACKED_HOLES: usize = MAX_REJECTED_PER_FLOW + 1;

/// A run of consecutive sequence numbers in one flow's rows, or that flow's rows without a number.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Run {
    /// The value of the column that identifies the flow.
    pub group: Option<String>,
    /// The first and last sequence number, or `None` for rows without a number.
    pub span: Option<(i64, i64)>,
    /// The number of rows.
    pub rows: i64,
    /// The number of rows that duplicate an earlier sequence number.
    pub repeated: i64,
    /// The first sequence number that occurs more than once.
    pub first_repeated: Option<i64>,
}

/// A summary of one flow's rows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Tally {
    /// The number of rows.
    pub rows: i64,
    /// The number of rows without a sequence number.
    pub unnumbered: i64,
    /// The first and last sequence number.
    pub span: Option<(i64, i64)>,
    pub(super) repeated: i64,
    pub(super) first_repeated: Option<i64>,
    pub(super) holes: Vec<RangeInclusive<i64>>,
    pub(super) more_holes: usize,
    pub(super) missing: i64,
}

/// The row statistics of each flow in a table, keyed by the value of the column that identifies the flow.
pub type Tallies = BTreeMap<Option<String>, Tally>;

impl Tally {
    /// Adds a run of consecutive sequence numbers to the tally. Runs must be added in ascending order. If `gapless` is
    /// true, any numbers between two runs count as missing.
    pub fn add(&mut self, run: &Run, gapless: bool) {
        self.rows += run.rows;
        let Some((first, last)) = run.span else {
            self.unnumbered += run.rows;
            return;
        };
        self.repeated += run.repeated;
        self.first_repeated = self.first_repeated.or(run.first_repeated);
        if let Some((_, before)) = self.span.filter(|_| gapless) {
            self.hole(before + 1..=first - 1);
        }
        self.span = Some((self.span.map_or(first, |(first, _)| first), last));
    }

    pub(super) fn hole(&mut self, hole: RangeInclusive<i64>) {
        self.missing = self.missing.saturating_add(size(&hole));
        if self.holes.len() < MAX_TRACKED_HOLES {
            self.holes.push(hole);
        } else {
            self.more_holes += 1;
        }
    }

    /// Returns a copy of this tally in which `numbers` no longer count as missing. They are the sequence numbers of
    /// rejected records.
    pub(super) fn explained_by(&self, numbers: &[i64]) -> Tally {
        let mut left = Tally { holes: Vec::new(), missing: 0, ..self.clone() };
        let mut numbers: Vec<i64> = numbers.to_vec();
        numbers.sort_unstable();
        for hole in &self.holes {
            let mut start = *hole.start();
            let from = numbers.partition_point(|n| n < hole.start());
            for n in numbers[from..].iter().take_while(|n| *n <= hole.end()) {
                if start < *n {
                    left.hole(start..=n - 1);
                }
                start = n + 1;
            }
            if start <= *hole.end() {
                left.hole(start..=*hole.end());
            }
        }
        // Gaps beyond `MAX_TRACKED_HOLES` were only counted, so they cannot be matched with rejected records. They
        // still count as missing.
        left.missing =
            left.missing.saturating_add(self.missing - self.holes.iter().map(size).fold(0, i64::saturating_add));
        left
    }
}

/// Returns how many numbers a hole covers. The arithmetic saturates, because a column may hold `i64::MIN` and
/// `i64::MAX`.
pub(super) fn size(hole: &RangeInclusive<i64>) -> i64 {
    hole.end().saturating_sub(*hole.start()).saturating_add(1).max(0)
}
