//! Reports duplicate rows, apart from the copies that a seek explains.

use super::{
    Tally, count,
    number_set::{NumberSet, size},
    seeks::Seeks,
    span,
    tally::RepeatedRange,
};
use crate::finding::{Finding, some_of};

const REMEDY: &str = "the feed sent a record twice or gave two records the same number, a writer bypassed the fence, \
    or another application writes to this table";
const REMEDY_AFTER_RESET: &str = "no seek explains them; a change of the flow's table or position field made the flow \
    read its feed again (see `tenure flow history`), or something else wrote the rows";
const UNPROVEN_SEEK: &str = "a seek or a change of the flow's document may have stored them again, but tenure_gaps \
    cannot be read or does not show a seek over these numbers";

#[derive(Default)]
struct DuplicateRows {
    rows: i64,
    ranges: Vec<(i64, i64)>,
}

impl DuplicateRows {
    fn include(&mut self, first: i64, last: i64, copies: i64) {
        if copies > 0 {
            self.rows += size(first, last) * copies;
            self.ranges.push((first, last));
        }
    }

    fn violation(self, place: &str, remedy: &str) -> Option<Finding> {
        let numbers = NumberSet::from_iter(self.ranges);
        let first = numbers.ranges().first().map(|range| format!(", the first at {}", range.0)).unwrap_or_default();
        let what = format!("{}{first}", count(self.rows, "duplicate row"));
        (self.rows > 0).then(|| Finding::violation("duplicate", place, what, remedy).at(numbers.ranges()))
    }
}

/// Returns up to three findings: for the duplicates that no seek explains, that a seek may explain, and that a seek
/// explains. `excuse` is a possible cause of any duplicate in this flow.
pub(super) fn duplicates(place: &str, tally: &Tally, seeks: &Seeks, excuse: Option<&str>) -> Vec<Finding> {
    let [mut explained, mut possible, mut unexplained] = <[DuplicateRows; 3]>::default();
    let boundaries = seeks.boundaries();
    for &RepeatedRange { first, last, extra } in &tally.repeats {
        let mut start = first;
        for end in boundaries.range(first..last).copied().chain([last]) {
            let (proven, unproven) = seeks.extra_copies(start);
            let left = (extra - proven).max(0);
            explained.include(start, end, extra.min(proven));
            possible.include(start, end, left.min(unproven));
            unexplained.include(start, end, left - left.min(unproven));
            start = end.saturating_add(1);
        }
    }
    // The numbers of these rows are unknown, so any seek may explain them.
    if boundaries.is_empty() {
        unexplained.rows += tally.more_duplicates;
    } else {
        possible.rows += tally.more_duplicates;
    }
    let remedy = if seeks.was_reset { REMEDY_AFTER_RESET } else { REMEDY };
    let explain = |it: Finding| {
        let ranges = some_of(it.ranges.iter().map(|&(first, last)| span(first, last)), "range");
        let cause = format!("a seek or a restart from the start made the flow read {ranges} again");
        Finding::note(it.code, place, it.what, &cause).at(&it.ranges)
    };
    let found = [
        unexplained.violation(place, remedy).map(|it| it.unless(excuse)),
        possible.violation(place, remedy).map(|it| it.unless(Some(UNPROVEN_SEEK))),
        explained.violation(place, remedy).map(explain),
    ];
    found.into_iter().flatten().collect()
}
