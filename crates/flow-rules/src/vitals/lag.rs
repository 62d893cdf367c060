//! Decides whether a flow's records are older than `supervision.lag` allows when the sink stores them.
//!
//! Only commits are judged, so a quiet feed does not lag. A batch is late if even its newest record is too old.

use std::time::Duration;

use tenure_document::moment::Moment;

use crate::symptom::{MAX_GREETING_RECORDS, STALL_REPORT_DELAY};

/// Minimum number of late batches in a row. A slow feed has only one record in each batch.
const MIN_LATE_BATCHES: u64 = 3;
/// Minimum time for which the warning remains if no further batch is committed.
const MIN_LAG_WARNING_PERIOD: Duration = Duration::from_secs(60);
/// Minimum number of rows without a time that cause a notice, if earlier rows had a time.
const MIN_TIMELESS_ROWS: u64 = 200;

/// The times of the rows in one batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BatchTimes {
    /// The number of rows, with or without a time.
    pub rows: u64,
    /// The latest time, in milliseconds since 1970.
    pub newest: Option<i64>,
}

/// Tracks the age of a flow's records.
#[derive(Debug, Default)]
pub(super) struct LagWatch {
    late: Option<LateBatches>,
    /// When the batches began to lack times, and the number of their rows.
    timeless: Option<(Moment, u64)>,
    has_had_time: bool,
}

/// The late batches since the last one that was on time.
#[derive(Clone, Copy, Debug)]
struct LateBatches {
    count: u64,
    first: Moment,
    last: Moment,
    longest_interval: Duration,
    lag: Duration,
}

impl LagWatch {
    /// Notes a batch that was committed at `now`, which is `unix_millis` on the wall clock.
    pub(super) fn note(&mut self, now: Moment, unix_millis: i64, max: Duration, times: BatchTimes) {
        let Some(newest) = times.newest else {
            if times.rows > 0 {
                self.timeless.get_or_insert((now, 0)).1 += times.rows;
            }
            return;
        };
        (self.timeless, self.has_had_time) = (None, true);
        let lag = Duration::from_millis(unix_millis.saturating_sub(newest).max(0) as u64);
        let none = LateBatches { count: 0, first: now, last: now, longest_interval: Duration::ZERO, lag };
        let LateBatches { count, first, last, longest_interval, .. } = self.late.unwrap_or(none);
        let longest_interval = longest_interval.max(now.since(last));
        self.late = (lag > max).then_some(LateBatches { count: count + 1, first, last: now, longest_interval, lag });
    }

    /// Returns the lag, and the time until which it is reported unless another batch is committed. That time is late
    /// enough for the next batch of a slow or polled feed.
    pub(super) fn lag(&self) -> Option<(Duration, Moment)> {
        let late = self.late?;
        let is_lasting = late.count >= MIN_LATE_BATCHES && late.last.since(late.first) >= STALL_REPORT_DELAY;
        is_lasting.then(|| (late.lag, late.last.after(MIN_LAG_WARNING_PERIOD.max(late.longest_interval * 3))))
    }

    /// Returns the time from which the flow reports that its records have no readable time.
    pub(super) fn timeless_from(&self) -> Option<Moment> {
        let (since, rows) = self.timeless?;
        let min_rows = if self.has_had_time { MIN_TIMELESS_ROWS } else { MAX_GREETING_RECORDS + 1 };
        (rows >= min_rows).then(|| since.after(STALL_REPORT_DELAY))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Commits one row at each time, with an age or without a time. All values are in seconds, and `max` is 60.
    fn after(batches: &[(u64, Option<i64>)]) -> LagWatch {
        let mut watch = LagWatch::default();
        for (at, age) in batches {
            let times = BatchTimes { rows: 1, newest: age.map(|age| -age * 1_000) };
            watch.note(Moment(at * 1_000), 0, Duration::from_secs(60), times);
        }
        watch
    }

    fn lag(batches: &[(u64, i64)]) -> Option<(u64, u64)> {
        let watch = after(&Vec::from_iter(batches.iter().map(|(at, age)| (*at, Some(*age)))));
        watch.lag().map(|(lag, until)| (lag.as_secs(), until.0 / 1_000))
    }

    #[test]
    fn a_feed_is_reported_as_lagging_after_its_batches_are_late_for_ten_seconds() {
        assert_eq!(lag(&[(0, 61), (5, 61), (9, 61)]), None);
        assert_eq!(lag(&[(0, 61), (5, 61), (10, 90)]), Some((90, 70)));
        assert_eq!(lag(&[(0, 61), (5, 61), (10, 90), (11, 60)]), None);
    }

    #[test]
    fn isolated_old_records_and_future_timestamps_do_not_count_as_lag() {
        assert_eq!(lag(&[(0, 1), (100, 900), (200, 900), (300, 1), (400, 900)]), None);
        assert_eq!(lag(&[(0, -900), (100, -900), (200, -900)]), None);
    }

    #[test]
    fn the_lag_warning_of_a_polled_feed_does_not_expire_between_polls() {
        assert_eq!(lag(&[(0, 900), (600, 900), (601, 900)]), Some((900, 2_401)));
    }

    #[test]
    fn missing_timestamps_are_reported_unless_only_a_few_records_lack_them() {
        assert_eq!(after(&[(1, None); 3]).timeless_from(), None);
        assert_eq!(after(&[(1, None); 4]).timeless_from(), Some(Moment(11_000)));
        for (rows, expected) in [(199, None), (200, Some(Moment(12_000)))] {
            assert_eq!(after(&[vec![(1, Some(0))], vec![(2, None); rows]].concat()).timeless_from(), expected);
        }
    }
}
