//! Per-flow statistics on the rows in a sink: the range of their sequence numbers, duplicates and gaps.

use std::collections::BTreeMap;

use tenure_codec::record::MAX_REJECTED_PER_FLOW;
use tenure_flow_rules::gap::MAX_GAPS_PER_FLOW;

use super::number_set::size;

/// Maximum number of holes, and of ranges of duplicates, that are tracked individually. Further ones are only counted.
///
/// Each hole needs a rejected record or a seek of its own, and a sink keeps a limited number of both. With more holes
/// than that, at least one hole is unexplained.
const MAX_TRACKED_RANGES: usize = MAX_REJECTED_PER_FLOW + MAX_GAPS_PER_FLOW + 1;

/// Some of one flow's rows: either those without a number, or a run of numbers that all occur equally often.
///
/// The numbers of a run are consecutive. The exception is a sequence that is not declared gapless, in which a single
/// run may hold all numbers that occur once.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Run {
    /// The value of the column that identifies the flow.
    pub group: Option<String>,
    /// The first and last sequence number, or `None` for rows without a number.
    pub span: Option<(i64, i64)>,
    /// The number of rows.
    pub rows: i64,
    /// The number of rows that have each sequence number.
    pub copies: i64,
}

/// Consecutive sequence numbers, each of which has `extra` rows besides its first one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RepeatedRange {
    pub(super) first: i64,
    pub(super) last: i64,
    pub(super) extra: i64,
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
    pub(super) repeats: Vec<RepeatedRange>,
    /// The number of duplicate rows that `repeats` has no room for.
    pub(super) more_duplicates: i64,
    pub(super) holes: Vec<(i64, i64)>,
    /// The number of holes that `holes` has no room for.
    pub(super) more_holes: usize,
    /// How many numbers are missing in those further holes.
    pub(super) more_missing: i64,
}

/// The row statistics of each flow in a table, keyed by the value of the column that identifies the flow.
pub type Tallies = BTreeMap<Option<String>, Tally>;

impl Tally {
    /// Adds a run to the tally. Runs must be added in ascending order of their first numbers. If `gapless` is true, any
    /// numbers between two runs count as missing.
    pub fn add(&mut self, run: &Run, gapless: bool) {
        self.rows += run.rows;
        let Some((first, last)) = run.span else {
            self.unnumbered += run.rows;
            return;
        };
        if run.copies > 1 {
            self.add_repeats(RepeatedRange { first, last, extra: run.copies - 1 });
        }
        let (lowest, highest) = self.span.unwrap_or((first, last));
        if gapless && highest.saturating_add(1) < first {
            self.add_hole(highest + 1, first - 1);
        }
        self.span = Some((lowest, highest.max(last)));
    }

    fn add_repeats(&mut self, range: RepeatedRange) {
        let has_room = self.repeats.len() < MAX_TRACKED_RANGES;
        match self.repeats.last_mut() {
            Some(previous) if previous.extra == range.extra && previous.last.checked_add(1) == Some(range.first) => {
                previous.last = range.last;
            }
            _ if has_room => self.repeats.push(range),
            _ => self.more_duplicates += size(range.first, range.last) * range.extra,
        }
    }

    fn add_hole(&mut self, first: i64, last: i64) {
        if self.holes.len() < MAX_TRACKED_RANGES {
            self.holes.push((first, last));
        } else {
            self.more_holes += 1;
            self.more_missing = self.more_missing.saturating_add(size(first, last));
        }
    }
}
