//! Reports missing numbers, apart from those that a rejected record or a seek explains.

use super::{RejectedRecords, Tally, count, number_set::NumberSet, seeks::Seeks, span};
use crate::finding::{Finding, first_of};

const REMEDY: &str =
    "check with the feed's provider: either the feed never sent them, or the rows were deleted or lost";
const REMEDY_AFTER_RESET: &str = "`tenure flow history` shows whether the position jumped over them; otherwise the \
    feed never sent them, or the rows were deleted or lost";
const UNPROVEN_REJECTION: &str =
    "their records may have been rejected, but the entries in tenure_rejected cannot be parsed or were deleted";
const UNPROVEN_SEEK: &str = "a seek may have skipped them, but tenure_gaps does not show where the flow resumed";

/// Missing numbers, divided by their cause.
pub(super) struct MissingNumbers {
    rejected: NumberSet,
    skipped: NumberSet,
    /// The numbers that have a possible cause, for each such cause.
    pub(super) possible: Vec<(NumberSet, &'static str)>,
    pub(super) unexplained: NumberSet,
}

impl MissingNumbers {
    pub(super) fn of(mut missing: NumberSet, records: &RejectedRecords, seeks: &Seeks) -> MissingNumbers {
        let rejected = records.take_explained(&mut missing);
        let skipped = missing.remove(&seeks.skipped);
        let mut possible = vec![
            (missing.remove(&seeks.maybe_skipped), UNPROVEN_SEEK),
            (records.take_possible(&mut missing), UNPROVEN_REJECTION),
        ];
        possible.retain(|(numbers, _)| !numbers.is_empty());
        MissingNumbers { rejected, skipped, possible, unexplained: missing }
    }
}

/// Returns a finding for each cause of holes. `excuse` is a possible cause of any hole in this flow.
pub(super) fn holes(
    place: &str,
    tally: &Tally,
    records: &RejectedRecords,
    seeks: &Seeks,
    excuse: Option<&str>,
) -> Vec<Finding> {
    let MissingNumbers { rejected, skipped, possible, unexplained } =
        MissingNumbers::of(tally.holes.iter().copied().collect(), records, seeks);
    let mut found = Vec::new();
    if !rejected.is_empty() {
        let verb = if rejected.count() == 1 { "is" } else { "are" };
        let what = format!("{} {verb} missing here", count(rejected.count(), "number"));
        let cause =
            "their records were rejected and are in tenure_rejected; `tenure flow rejected` lists and replays them";
        found.push(Finding::note("kept_aside", place, what, cause).at(rejected.ranges()));
    }
    if !skipped.is_empty() {
        found.push(Finding::note("hole", place, describe(&skipped, 0, 0), "a seek skipped them").at(skipped.ranges()));
    }
    for (numbers, cause) in possible {
        found.push(Finding::unchecked("hole", place, describe(&numbers, 0, 0), cause).at(numbers.ranges()));
    }
    if !unexplained.is_empty() || tally.more_holes > 0 {
        let what = describe(&unexplained, tally.more_holes, tally.more_missing);
        let remedy = if seeks.was_reset { REMEDY_AFTER_RESET } else { REMEDY };
        found.push(Finding::violation("hole", place, what, remedy).at(unexplained.ranges()).unless(excuse));
    }
    found
}

fn describe(numbers: &NumberSet, more_holes: usize, more_missing: i64) -> String {
    let shown: Vec<String> = numbers.ranges().iter().take(3).map(|&(first, last)| span(first, last)).collect();
    let more = numbers.ranges().len() - shown.len() + more_holes;
    let total = count(numbers.count().saturating_add(more_missing), "number");
    format!("missing: {} ({total})", first_of(shown, more, "hole"))
}
