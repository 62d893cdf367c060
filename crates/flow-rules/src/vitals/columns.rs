//! Decides whether a column is empty because its field is optional, or because the field has disappeared.
//!
//! A column is reported if a long run of rows with a value is followed by a long run of rows without one. Suppose that
//! each record has an optional field with the same probability `p`. Then 30 values are followed by 30 NULLs with the
//! probability `p^30 * (1 - p)^30`, which is at most 2^-60. The few NULLs that the first run may contain raise that to
//! less than 10^-15.
//!
//! Records are not independent in a snapshot or a burst, so both runs must also last for some time, and a column that
//! has often been empty is not reported. Only the first run can be too short in time, if a field with a new name has
//! replaced the column's field.

use std::time::Duration;

use tenure_document::moment::Moment;

use super::ColumnSet;
use crate::symptom::{MAX_GREETING_RECORDS, STALL_REPORT_DELAY};

/// Minimum number of rows in a long run. See the module's documentation.
const MIN_RUN_ROWS: u64 = 30;
/// Minimum duration of a long run that has fewer than [`MIN_FAST_RUN_ROWS`] rows.
const SLOW_RUN_PERIOD: Duration = Duration::from_secs(60);
/// Minimum number of rows with which a run is long after only [`STALL_REPORT_DELAY`].
const MIN_FAST_RUN_ROWS: u64 = 200;
/// A column counts as always filled if at most one row in this many was empty, apart from a greeting.
const MIN_ROWS_PER_NULL: u64 = 50;
/// Number of rows for which a column must be empty from the start before its JSON pointer is suspected to be wrong. A
/// field that one record in a hundred has is missing from that many with a probability of 0.004%.
const MIN_NEVER_FILLED_ROWS: u64 = 1_000;
/// Maximum number of field names that are remembered. Some feeds use IDs as the keys of an object.
const MAX_FIELD_NAMES: usize = 1_024;

/// Tracks which columns of a flow's rows are empty.
#[derive(Debug, Default)]
pub struct ColumnFill {
    rows: u64,
    /// Whether `first_check` and `last_check` are set.
    is_checked: bool,
    first_check: Moment,
    last_check: Moment,
    /// Whether the rows so far are a long run.
    is_established: bool,
    /// The hashes of the names in the columns' pointers and in the first records, until `is_established` is set.
    known_names: Box<[u16]>,
    /// Empty until a row has had a NULL.
    columns: Box<[ColumnNulls]>,
}

#[derive(Clone, Debug, Default)]
struct ColumnNulls {
    /// The number of rows since the column last had a value.
    run: u64,
    /// When the first of those rows was checked.
    since: Option<Moment>,
    absence: Absence,
    /// The number of NULLs in the earlier runs that were not reported.
    earlier: u64,
    /// The length of the longest earlier run that was reported.
    longest_reported: u64,
    /// The number of rows that did not go to the column's table.
    bypassed: u64,
}

/// What a column's current run of NULLs suggests.
#[derive(Clone, Debug, Default)]
enum Absence {
    /// The field is optional, or too little is known about it.
    #[default]
    Normal,
    /// The column was filled for a long run.
    Unexpected,
    /// The column was filled only briefly, but every record since then has had fields with these new names.
    Replaced(Vec<u16>),
}

impl ColumnFill {
    /// `mapped` are the names in the columns' pointers. Such a field belongs to another type of message if it appears
    /// late, so it is never taken for the new name of a field.
    pub fn new<'n>(mapped: impl Iterator<Item = &'n str>) -> ColumnFill {
        let mut fill = ColumnFill::default();
        fill.learn(mapped.map(hash));
        fill
    }

    /// Returns true if any row has been noted.
    pub fn has_rows(&self) -> bool {
        self.rows > 0
    }

    /// Notes a row. `nulls` has one item for each column, which is `None` if the row does not go to the column's table.
    /// `names` returns the names of the record's fields, and is called only for some of the first rows.
    #[inline]
    pub fn note_row<'n, N: IntoIterator<Item = &'n str>>(
        &mut self,
        nulls: impl Iterator<Item = impl Into<Option<bool>>> + Clone,
        names: impl Fn() -> N,
    ) {
        let hashes = || names().into_iter().take(MAX_FIELD_NAMES).map(hash);
        self.rows += 1;
        if self.rows <= MIN_RUN_ROWS {
            self.learn(hashes());
        }
        if self.columns.is_empty() {
            if nulls.clone().all(|is_null| is_null.into() == Some(false)) {
                return;
            }
            self.columns = vec![ColumnNulls::default(); nulls.clone().count()].into();
        }
        for (column, is_null) in self.columns.iter_mut().zip(nulls) {
            let Some(is_null) = is_null.into() else {
                column.bypassed += 1;
                continue;
            };
            if !is_null {
                column.end_run(self.last_check);
                continue;
            }
            column.run += 1;
            if column.run == 1 && column.was_always_filled(self.rows - column.bypassed - 1) {
                column.absence = if self.is_established {
                    Absence::Unexpected
                } else {
                    let is_new =
                        |name: &u16| self.known_names.len() < MAX_FIELD_NAMES && !self.known_names.contains(name);
                    Absence::Replaced(hashes().filter(is_new).collect())
                };
            } else if let Absence::Replaced(new) = &mut column.absence
                && column.run <= MIN_RUN_ROWS
            {
                let present = Vec::from_iter(hashes());
                new.retain(|name| present.contains(name));
            }
        }
    }

    fn learn(&mut self, names: impl Iterator<Item = u16>) {
        for name in names {
            if self.known_names.len() < MAX_FIELD_NAMES && !self.known_names.contains(&name) {
                self.known_names = [&self.known_names[..], &[name]].concat().into();
            }
        }
    }

    /// Dates the rows that were noted since the previous call. Call this only if there are such rows.
    pub fn check(&mut self, now: Moment) {
        self.last_check = now;
        if !self.is_checked {
            (self.is_checked, self.first_check) = (true, now);
        }
        let lasted = now.since(self.first_check);
        if !self.is_established && min_period(self.rows).is_some_and(|period| lasted >= period) {
            (self.is_established, self.known_names) = (true, Box::default());
        }
        for column in self.columns.iter_mut().filter(|column| column.run > 0) {
            column.since.get_or_insert(now);
        }
    }

    /// Returns the columns that have not had a value yet.
    pub fn unfilled(&self) -> ColumnSet {
        let unfilled = self.columns.iter().enumerate().filter(|(_, column)| column.run + column.bypassed == self.rows);
        if self.has_rows() { ColumnSet::of(unfilled.map(|(at, _)| at)) } else { ColumnSet::ALL }
    }

    /// Returns the columns that have been empty in more than 2% of the rows.
    pub fn sparse(&self) -> ColumnSet {
        let is_sparse =
            |column: &ColumnNulls| column.earlier + column.run + column.bypassed > self.rows / MIN_ROWS_PER_NULL;
        ColumnSet::of(self.columns.iter().enumerate().filter(|(_, column)| is_sparse(column)).map(|(at, _)| at))
    }

    /// Returns the index of each column that went empty, and the time from which it is to be reported.
    pub(super) fn emptied(&self) -> Vec<(usize, Moment)> {
        self.columns.iter().enumerate().filter_map(|(at, column)| Some((at, column.due()?))).collect()
    }

    /// Returns the first column that has been empty in every row, once there are enough rows.
    pub(super) fn never_filled(&self) -> Option<usize> {
        self.columns.iter().position(|it| it.run + it.bypassed == self.rows && it.run >= MIN_NEVER_FILLED_ROWS)
    }
}

impl ColumnNulls {
    fn was_always_filled(&self, rows: u64) -> bool {
        rows >= self.earlier + MIN_RUN_ROWS && self.earlier <= MAX_GREETING_RECORDS + rows / MIN_ROWS_PER_NULL
    }

    /// A field that has come back may come in bursts, so its next absence must be twice as long to be reported.
    fn due(&self) -> Option<Moment> {
        let is_suspicious = match &self.absence {
            Absence::Normal => false,
            Absence::Unexpected => true,
            Absence::Replaced(new) => !new.is_empty(),
        };
        if !is_suspicious || self.run <= 2 * self.longest_reported {
            return None;
        }
        Some(self.since?.after(min_period(self.run)?))
    }

    #[inline]
    fn end_run(&mut self, now: Moment) {
        if self.run == 0 {
            return;
        }
        if self.due().is_some_and(|due| due <= now) {
            self.longest_reported = self.run;
        } else {
            self.earlier += self.run;
        }
        (self.run, self.since, self.absence) = (0, None, Absence::Normal);
    }
}

/// Returns how long a run of this many rows must last to count as long, or `None` if it has too few rows.
fn min_period(rows: u64) -> Option<Duration> {
    (rows >= MIN_RUN_ROWS).then_some(if rows >= MIN_FAST_RUN_ROWS { STALL_REPORT_DELAY } else { SLOW_RUN_PERIOD })
}

/// Folds the FNV-1a hash of a name into 16 bits.
fn hash(name: &str) -> u16 {
    let hash = name.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    ((hash >> 16) ^ hash) as u16
}

#[cfg(test)]
mod tests {
    use tenure_document::moment::Rng;

    use super::*;

    /// A flow with the columns `price` and `size`.
    struct Feed {
        fill: ColumnFill,
        now: Moment,
    }

    impl Feed {
        fn new() -> Feed {
            Feed { fill: ColumnFill::new(["price", "size"].into_iter()), now: Moment(0) }
        }

        /// Sends `count` records with these fields, `interval` milliseconds apart. Returns whether `price` is reported.
        fn send(&mut self, count: u64, interval: u64, fields: &[&str]) -> bool {
            for _ in 0..count {
                self.now.0 += interval;
                let nulls = ["price", "size"].map(|name| !fields.contains(&name));
                self.fill.note_row(nulls.into_iter(), || fields.to_vec());
                self.fill.check(self.now);
            }
            self.fill.emptied().iter().any(|(column, due)| *column == 0 && *due <= self.now)
        }
    }

    #[test]
    fn a_field_that_disappears_from_the_feed_is_reported_as_missing_until_it_returns() {
        for (interval, rows) in [(10, 1_001), (100, 200), (1_000, 61), (60_000, 30)] {
            let mut feed = Feed::new();
            assert!(!feed.send(rows, interval, &["price", "size"]));
            assert!(!feed.send(rows - 1, interval, &["size"]), "{interval}");
            assert!(feed.send(1, interval, &["size"]), "{interval}");
            assert!(!feed.send(1, interval, &["price", "size"]));
        }
    }

    #[test]
    fn a_field_that_is_renamed_right_after_startup_is_reported_as_missing() {
        for (later, expected) in [(&["id", "px"][..], true), (&["id"][..], false), (&["id", "size"][..], false)] {
            let mut feed = Feed::new();
            feed.send(1_000, 0, &["id", "price"]);
            assert_eq!(feed.send(500, 100, later), expected, "{later:?}");
        }
        let mut feed = Feed::new();
        feed.send(1_000, 0, &["id", "price"]);
        feed.send(1, 60_000, &["id", "note"]);
        assert!(!feed.send(500, 100, &["id"]), "an optional field replaces nothing");
    }

    #[test]
    fn a_missing_field_is_detected_even_if_the_feed_has_occasional_heartbeats() {
        let mut feed = Feed::new();
        for _ in 0..10 {
            feed.send(1, 100, &["status"]);
            feed.send(100, 100, &["price"]);
        }
        assert!(feed.send(200, 100, &["size"]));
    }

    #[test]
    fn a_field_that_disappears_a_second_time_takes_longer_to_be_reported() {
        let mut feed = Feed::new();
        feed.send(300, 100, &["price"]);
        assert!(feed.send(300, 100, &["size"]));
        feed.send(300, 100, &["price"]);
        assert!(!feed.send(600, 100, &["size"]));
        assert!(feed.send(1, 100, &["size"]));
    }

    #[test]
    fn a_column_that_is_empty_in_the_first_thousand_rows_is_reported_as_never_filled() {
        let mut feed = Feed::new();
        assert!(!feed.send(999, 100, &["size"]));
        assert_eq!(feed.fill.never_filled(), None);
        assert!(!feed.send(1, 100, &["size"]));
        assert_eq!(feed.fill.never_filled(), Some(0));
        feed.send(1, 100, &["price"]);
        assert_eq!(feed.fill.never_filled(), None);
    }

    #[test]
    fn optional_fields_in_random_feeds_are_never_reported_as_missing() {
        const NAMES: [&str; 8] = ["id", "rare", "half", "usual", "burst", "snapshot", "trade", "quote"];
        for seed in 0..150 {
            let mut rng = Rng::from_seed(seed);
            let max_interval = [500, 2_000, 4_000, 10_000, 20_000, 120_000][seed as usize % 6];
            let (snapshot, pause, burst) = (rng.below(600), 40 + rng.below(360), 1 + rng.below(600));
            let (mut fill, mut now, mut is_trade) = (ColumnFill::new(NAMES.into_iter()), Moment(0), true);
            let mut row = 0_u64;
            while now < Moment(2 * 3_600_000) {
                now.0 += if row <= snapshot { 1 } else { rng.below(max_interval) };
                // Messages of one type tend to follow each other.
                is_trade ^= rng.below(5) == 0 || row % 25 == 10;
                let [rare, half, usual] = [1, 50, 99].map(|percent| rng.below(100) < percent);
                let is_burst = row % (pause + burst) >= pause;
                let present = [true, rare, half, usual, is_burst, row <= snapshot, is_trade, !is_trade];
                let names = || NAMES.into_iter().zip(present).filter(|it| it.1).map(|it| it.0);
                fill.note_row(present.into_iter().map(|it| !it), names);
                fill.check(now);
                assert!(fill.emptied().is_empty() && fill.never_filled().is_none(), "seed {seed}, row {row}");
                row += 1;
            }
        }
    }
}
