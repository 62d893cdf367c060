//! Collects what is wrong with the data of a flow that is storing rows, and describes it.

use std::time::Duration;

use tenure_document::{
    flow::{Document, Reason, reason::Code},
    moment::Moment,
};

use super::{BatchTimes, ColumnFill, ColumnSet, Drift, DriftWatch, SkippedNumbers, lag::LagWatch};
use crate::broker::LOSS_WARNING_PERIOD;

/// Maximum number of columns that a reason names.
const MAX_LISTED_COLUMNS: usize = 10;

/// What a holder has learned about a flow's data. It is kept across reconnects, until the flow's pipeline or position
/// is changed.
#[derive(Debug, Default)]
pub struct DataMonitor {
    /// Receives every row.
    pub columns: ColumnFill,
    /// Receives samples of the rows, once the flow has any.
    pub drift: Option<Box<DriftWatch>>,
    /// The recently skipped numbers, and the time until which they are reported.
    skipped: Option<Box<(SkippedNumbers, Moment)>>,
    lag: Option<Box<LagWatch>>,
}

/// The state of a [`DataMonitor`], from which the reasons at any later time can be derived.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DataFindings {
    /// It causes no problem, but a catalog compares it across an edit.
    pub drift: Drift,
    emptied: Vec<(usize, Moment)>,
    never_filled: Option<usize>,
    skipped: Option<(SkippedNumbers, Moment)>,
    has_other_positions: bool,
    lag: Option<(Duration, Moment)>,
    timeless_from: Option<Moment>,
}

impl DataMonitor {
    /// Adds skipped numbers to the current warning, or starts a new one.
    pub fn note_skipped(&mut self, now: Moment, skipped: SkippedNumbers) {
        let earlier = self.skipped.take().filter(|earlier| now < earlier.1);
        let all = earlier.map_or(skipped, |earlier| earlier.0.and(skipped));
        self.skipped = Some(Box::new((all, now.after(LOSS_WARNING_PERIOD))));
    }

    /// Notes a batch that was committed at `now`, which is `unix_millis` on the wall clock. `max` is the allowed lag.
    pub fn note_times(&mut self, now: Moment, unix_millis: i64, max: Duration, times: BatchTimes) {
        self.lag.get_or_insert_default().note(now, unix_millis, max, times);
    }

    /// Returns `None` if there is nothing to report until further records arrive. `has_other_positions` is true if the
    /// flow declares consecutive numbers, but its positions are not integers.
    pub fn findings(&self, has_other_positions: bool) -> Option<DataFindings> {
        let findings = DataFindings {
            drift: self.drift.as_ref().map_or(Drift::NONE, |watch| watch.drift()),
            emptied: self.columns.emptied(),
            never_filled: self.columns.never_filled(),
            skipped: self.skipped.as_deref().copied(),
            has_other_positions,
            lag: self.lag.as_deref().and_then(LagWatch::lag),
            timeless_from: self.lag.as_deref().and_then(LagWatch::timeless_from),
        };
        (findings != DataFindings::default()).then_some(findings)
    }
}

impl DataFindings {
    /// Returns the data problems and the notices that apply at `now`.
    pub fn problems(&self, now: Moment, document: &Document) -> Vec<Reason> {
        let never_filled = self.never_filled.and_then(|at| column_name(document, at));
        let never_filled = never_filled
            .map(|column| format!("column {column} was empty in every record so far; check its JSON pointer"));
        let skipped = self.skipped.filter(|(_, until)| now < *until).map(|(skipped, _)| skipped.to_string());
        let position = document.codec.position().filter(|_| self.has_other_positions).map(|position| {
            format!(
                "the positions at {:?} are not integers, so skipped numbers cannot be detected; correct the pointer, \
                 or use `order: increasing`",
                position.pointer()
            )
        });
        let is_timeless = self.timeless_from.is_some_and(|from| from <= now);
        let time = document.supervision.lag.as_ref().filter(|_| is_timeless).map(|limit| {
            format!(
                "records have no readable time at {:?}, so their lag is unknown; correct `supervision.lag.at`, or \
                 store the field in a column that has its `format`",
                limit.at
            )
        });
        let details = [
            (Code::ColumnEmpty, self.describe_emptied(now, document).or_else(|| never_filled.clone())),
            (Code::NumbersSkipped, skipped),
            (Code::Lagging, self.describe_lag(now, document)),
            (Code::ColumnNeverFilled, never_filled),
            (Code::PositionsNotIntegers, position),
            (Code::NoRecordTime, time),
        ];
        details.into_iter().filter_map(|(kind, detail)| Some(Reason::new(kind, detail?))).collect()
    }

    /// Returns the columns that the problem `column_empty` refers to.
    pub fn empty_columns(&self, now: Moment) -> ColumnSet {
        ColumnSet::of(self.emptied_by(now).chain(self.never_filled))
    }

    fn emptied_by(&self, now: Moment) -> impl Iterator<Item = usize> {
        self.emptied.iter().filter(move |(_, due)| *due <= now).map(|(at, _)| *at)
    }

    fn describe_lag(&self, now: Moment, document: &Document) -> Option<String> {
        let (lag, _) = self.lag.filter(|(_, until)| now < *until)?;
        let limit = document.supervision.lag.as_ref()?;
        Some(format!(
            "the newest records were {} s old when they were stored (expected at most {}), according to {:?}",
            lag.as_secs(),
            limit.max,
            limit.at
        ))
    }

    fn describe_emptied(&self, now: Moment, document: &Document) -> Option<String> {
        let names: Vec<String> = self.emptied_by(now).filter_map(|at| column_name(document, at)).collect();
        let (subject, fields) = match names.len() {
            0 => return None,
            1 => (format!("column {} was always filled, but is", names[0]), "its field"),
            count => {
                let listed = names[..count.min(MAX_LISTED_COLUMNS)].join(", ");
                let more = if count > MAX_LISTED_COLUMNS { " and others" } else { "" };
                (format!("columns {listed}{more} were always filled, but are"), "their fields")
            }
        };
        Some(format!("{subject} now empty in every record; check whether the upstream has renamed or removed {fields}"))
    }
}

fn column_name(document: &Document, at: usize) -> Option<String> {
    Some(document.sink.columns().nth(at)?.label())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn document() -> Document {
        serde_json::from_value(json!({
            "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": { "ndjson": { "position": "/seq" } },
            "sink": { "sqlite": { "path": "x", "table": "t", "columns": { "price": "/price", "size": "/size" } } },
            "supervision": { "lag": { "at": "/ts", "max": "1m" } },
        }))
        .unwrap()
    }

    fn problems(findings: &DataFindings, now: u64) -> Vec<String> {
        findings.problems(Moment(now), &document()).iter().map(Reason::to_string).collect()
    }

    #[test]
    fn the_empty_column_warning_lists_more_columns_as_they_become_empty() {
        let findings = DataFindings { emptied: vec![(0, Moment(10)), (1, Moment(20))], ..DataFindings::default() };
        assert!(problems(&findings, 9).is_empty());
        assert_eq!(
            problems(&findings, 10),
            ["column_empty: column price was always filled, but is now empty in every record; check whether the \
              upstream has renamed or removed its field"]
        );
        assert!(problems(&findings, 20)[0].starts_with("column_empty: columns price, size were always filled"));
    }

    #[test]
    fn skipped_sequence_numbers_accumulate_in_one_warning_until_it_expires() {
        let mut monitor = DataMonitor::default();
        monitor.note_skipped(Moment(0), SkippedNumbers::range(3, 4));
        monitor.note_skipped(Moment(1_000), SkippedNumbers::range(7, 7));
        let findings = monitor.findings(false).unwrap();
        assert_eq!(
            problems(&findings, 600_999),
            ["numbers_skipped: the feed skipped 3 numbers in 2 places, most recently 7"]
        );
        assert!(problems(&findings, 601_000).is_empty());
        monitor.note_skipped(Moment(601_000), SkippedNumbers::range(9, 9));
        let findings = monitor.findings(false).unwrap();
        assert_eq!(problems(&findings, 601_000), ["numbers_skipped: the feed skipped the number 9"]);
    }

    #[test]
    fn a_lag_warning_expires_when_the_feed_stops_sending_records() {
        let findings = DataFindings { lag: Some((Duration::from_secs(360), Moment(70))), ..DataFindings::default() };
        assert!(problems(&findings, 69)[0].starts_with("lagging: the newest records were 360 s old"));
        assert!(problems(&findings, 70).is_empty());
    }

    #[test]
    fn a_column_that_was_never_filled_is_reported_as_a_data_problem() {
        let findings = DataFindings { never_filled: Some(1), ..DataFindings::default() };
        let detail = "column size was empty in every record so far; check its JSON pointer";
        assert_eq!(
            problems(&findings, 0),
            [format!("column_empty: {detail}"), format!("column_never_filled: {detail}")]
        );
        assert_eq!(findings.empty_columns(Moment(0)), ColumnSet::of([1]));
    }
}
