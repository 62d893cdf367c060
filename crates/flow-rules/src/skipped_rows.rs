//! Notices that a table's unique key skips nearly all the rows of a flow with `continuity`, or that `newer_by` does.
//!
//! The counters are judged in intervals, so that the repeats of one takeover cannot outweigh the rows that follow them.

use std::time::Duration;

use tenure_document::{
    flow::{Document, Reason, reason::Code},
    moment::Moment,
};

/// Length of the intervals in which skipped and stored rows are compared.
const SKIP_INTERVAL: Duration = Duration::from_secs(10);
/// An interval counts if it has at least this many skipped rows for each stored row.
const MIN_SKIPPED_PER_STORED: u64 = 19;
/// The minimum number of such intervals that cause the warning. Intervals without any rows are ignored.
const MIN_SKIPPING_INTERVALS: u64 = 6;
/// Every takeover starts a run, so the repeats at the start of a run do not count.
const TAKEOVER_PERIOD: Duration = Duration::from_secs(3);
/// A standby's window is assumed to be written at least this many times faster than it was received.
const MIN_CATCH_UP_SPEED: u64 = 10;

/// Returns whether the rows that a flow's sink leaves out are counted as repeats. With `on_conflict: skip`, only flows
/// with `continuity` pay for that: PostgreSQL and MySQL report one row count for each statement, so such a flow cannot
/// share an `INSERT`.
pub fn counts_skipped(flow: &Document) -> bool {
    flow.continuity.is_some() && flow.sink.skips_conflicts() || flow.sink.skips_older()
}

/// Compares the rows that a flow stores with those that it skips, across the runs of its pipeline on one node.
#[derive(Debug, Default)]
pub struct SkipWatch {
    /// The number of intervals that cause the warning.
    threshold: u64,
    is_for_older_records: bool,
    run_started: Moment,
    /// The latest values of the current run's counters of committed and of repeated records.
    counters: (u64, u64),
    interval_started: Moment,
    /// The rows of the current interval.
    stored: u64,
    skipped: u64,
    /// The number of intervals in a row in which nearly all rows were skipped.
    streak: u64,
}

impl SkipWatch {
    /// Returns the watch of a flow that leaves its repeats to a unique key or has `newer_by`, and `None` otherwise.
    pub fn for_flow(document: &Document, known: Option<Box<SkipWatch>>) -> Option<Box<SkipWatch>> {
        let mut watch = counts_skipped(document).then(|| known.unwrap_or_default())?;
        let window = document.continuity.as_ref().and_then(|settings| settings.standby_window());
        let catch_up = window.unwrap_or_default().as_secs() / MIN_CATCH_UP_SPEED;
        watch.is_for_older_records = document.sink.skips_older();
        watch.threshold = MIN_SKIPPING_INTERVALS.max(catch_up / SKIP_INTERVAL.as_secs());
        Some(watch)
    }

    /// Notes that the flow has a new pipeline, whose counters start at zero.
    pub fn start_run(&mut self, now: Moment) {
        (self.run_started, self.counters) = (now, (0, 0));
    }

    /// Notes the current run's counters. Returns true if the warning has appeared or ended.
    pub fn observe(&mut self, now: Moment, committed: u64, repeated: u64) -> bool {
        let (was_warning, before) = (self.is_warning(), std::mem::replace(&mut self.counters, (committed, repeated)));
        self.stored += committed.saturating_sub(before.0);
        if now.since(self.run_started) > TAKEOVER_PERIOD {
            self.skipped += repeated.saturating_sub(before.1);
        }
        if now.since(self.interval_started) >= SKIP_INTERVAL {
            if self.skipped < self.stored.saturating_mul(MIN_SKIPPED_PER_STORED) {
                self.streak = 0;
            } else if self.skipped > 0 {
                self.streak += 1;
            }
            (self.interval_started, self.stored, self.skipped) = (now, 0, 0);
        }
        self.is_warning() != was_warning
    }

    fn is_warning(&self) -> bool {
        self.streak >= self.threshold
    }

    /// Returns the warning `repeats_only`, if it applies.
    pub fn problem(&self) -> Option<Reason> {
        let detail = if self.is_for_older_records {
            "nearly all records are older than their stored rows, so `newer_by` skips them; unless the feed is repeating \
             old records, check whether its numbers have restarted, or whether a stored value is in the future"
        } else {
            "nearly all rows are skipped as repeats, probably because the table's unique key does not identify \
            a record; if several feeds share the table, the key must include the column that names the feed"
        };
        self.is_warning().then(|| Reason::new(Code::RepeatsOnly, detail))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn watch(continuity: &Value) -> Option<Box<SkipWatch>> {
        let document = json!({
            "id": "a", "source": {"tcp": {"address": "h:1"}}, "codec": {"lines": {}}, "continuity": continuity,
            "sink": {"sqlite": {"path": "f", "table": "t", "on_conflict": "skip"}},
        });
        SkipWatch::for_flow(&serde_json::from_value(document).unwrap(), None)
    }

    /// Returns the seconds at which the warning appears or ends. `rows` returns the stored and the skipped rows of each
    /// second, and a new run starts every `run` seconds.
    fn changes(continuity: &Value, run: u64, rows: impl Fn(u64) -> (u64, u64)) -> Vec<u64> {
        let (mut watch, mut counters, mut changes) = (watch(continuity).unwrap(), (0, 0), Vec::new());
        for second in 1..=900 {
            let (now, (stored, skipped)) = (Moment(second * 1000), rows(second));
            counters = (counters.0 + stored, counters.1 + skipped);
            changes.extend(watch.observe(now, counters.0, counters.1).then_some(second));
            if second.is_multiple_of(run) {
                counters = (0, 0);
                watch.start_run(now);
            }
        }
        changes
    }

    #[test]
    fn a_flow_is_warned_if_newer_by_skips_all_of_its_records() {
        let sink = r#"{"path": "f", "table": "t", "columns": {"n": "/n"}, "on_conflict": "merge", "newer_by": "n"}"#;
        let flow = format!(
            r#"{{"id": "f", "source": {{"tcp": {{"address": "h:1"}}}}, "codec": {{"ndjson": {{}}}}, "sink": {{"sqlite": {sink}}}}}"#
        );
        let mut watch = SkipWatch::for_flow(&serde_json::from_str(&flow).unwrap(), None).unwrap();
        let changes = (1..=MIN_SKIPPING_INTERVALS).filter(|n| watch.observe(Moment(n * 10_000), 0, *n)).count();
        assert!(changes == 1 && watch.problem().unwrap().detail.contains("`newer_by`"));
    }

    #[test]
    fn a_flow_gets_a_warning_if_the_unique_key_skips_nearly_all_its_rows_for_a_minute() {
        let (overlap, rows) =
            (json!({"mode": "overlap"}), |second: u64| if second <= 100 { (1, 99) } else { (100, 0) });
        assert_eq!(changes(&overlap, 1000, rows), [60, 110]);
        assert_eq!(changes(&overlap, 5, rows), [60, 110]);
        assert_eq!(changes(&overlap, 1000, |second| (0, u64::from(second.is_multiple_of(30)))), [180]);
        assert!(watch(&Value::Null).is_none());
    }

    #[test]
    fn repeated_rows_after_a_takeover_cause_no_warning() {
        let (overlap, standby) = (json!({"mode": "overlap"}), json!({"mode": "standby", "window": "2h"}));
        assert_eq!(changes(&overlap, 1000, |second| if second <= 20 { (0, 100_000) } else { (1, 0) }), [0; 0]);
        assert_eq!(changes(&overlap, 20, |second| (0, u64::from(second % 20 == 1))), [0; 0]);
        assert_eq!(changes(&standby, 1000, |second| if second <= 600 { (0, 10_000) } else { (1, 0) }), [0; 0]);
    }
}
