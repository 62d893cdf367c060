//! The final data check: compares the records that the feed server produced with the rows in the database.

use std::{
    collections::{BTreeMap, HashMap},
    fmt, io,
    path::Path,
    time::Duration,
};

use rusqlite::{Connection, OpenFlags};

/// The result of comparing the records sent with the rows stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Balance {
    /// Number of distinct (feed, seq) pairs that the feed server produced.
    pub sent: u64,
    /// Number of produced (feed, seq) pairs that are in the database.
    pub stored: u64,
    /// Number of records that were sent but are not in the database.
    pub lost: u64,
    /// Number of rows that repeat an already counted (feed, seq) pair.
    pub duplicated: u64,
    /// Number of rows that match no sent record, because the feed or the sequence number does not exist.
    pub unexpected: u64,
}

impl Balance {
    /// Whether the database holds every sent record exactly once, and nothing else.
    pub fn is_even(&self) -> bool {
        self.lost == 0 && self.duplicated == 0 && self.unexpected == 0
    }
}

/// Formats the counts of sent, stored, lost and duplicated records, one per line. The demo's summary starts with these
/// lines.
impl fmt::Display for Balance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Balance { sent, stored, lost, duplicated, .. } = self;
        write!(f, "sent {sent}\nstored {stored}\nlost {lost}\nduplicated {duplicated}")
    }
}

/// Matches database rows against the records that were produced. Uses one bit per record, so millions of records fit in
/// memory.
#[derive(Debug)]
pub struct RowCounter {
    feeds: HashMap<String, SequenceSet>,
    unexpected: u64,
}

#[derive(Debug)]
struct SequenceSet {
    produced: u64,
    bits: Vec<u64>,
    stored: u64,
    duplicated: u64,
}

impl SequenceSet {
    /// Counts a row of record `seq`. Returns `None` if that record was never produced.
    fn mark(&mut self, seq: i64) -> Option<()> {
        let index = u64::try_from(seq).ok()?.checked_sub(1).filter(|index| *index < self.produced)?;
        let (word, bit) = (&mut self.bits[(index / 64) as usize], 1 << (index % 64));
        let count = if *word & bit == 0 { &mut self.stored } else { &mut self.duplicated };
        *count += 1;
        *word |= bit;
        Some(())
    }
}

impl RowCounter {
    /// Creates an empty counter. `produced` holds the number of records of each feed; records are numbered from 1.
    pub fn of(produced: &BTreeMap<String, u64>) -> RowCounter {
        let seen = |produced: u64| SequenceSet {
            produced,
            bits: vec![0; produced.div_ceil(64) as usize],
            stored: 0,
            duplicated: 0,
        };
        RowCounter {
            feeds: produced.iter().map(|(feed, produced)| (feed.clone(), seen(*produced))).collect(),
            unexpected: 0,
        }
    }

    /// Counts one row.
    pub fn row(&mut self, feed: &str, seq: i64) {
        if self.feeds.get_mut(feed).and_then(|seen| seen.mark(seq)).is_none() {
            self.unexpected += 1;
        }
    }

    /// Returns the totals for all rows counted.
    pub fn balance(&self) -> Balance {
        Balance { unexpected: self.unexpected, ..self.balance_of(|_| true) }
    }

    /// Returns the totals of the feeds whose names `includes` accepts. Unexpected rows count for no feed.
    pub fn balance_of(&self, includes: impl Fn(&str) -> bool) -> Balance {
        let mut balance = Balance::default();
        for (_, seen) in self.feeds.iter().filter(|(name, _)| includes(name.as_str())) {
            balance.sent += seen.produced;
            balance.stored += seen.stored;
            balance.lost += seen.produced - seen.stored;
            balance.duplicated += seen.duplicated;
        }
        balance
    }

    /// Returns up to `limit` records for which no row was counted, ordered by feed, for use in failure messages.
    pub fn missing(&self, limit: usize) -> Vec<(String, u64)> {
        let mut feeds: Vec<_> = self.feeds.iter().collect();
        feeds.sort_unstable_by_key(|(name, _)| *name);
        let missing = feeds.into_iter().flat_map(|(name, seen)| {
            let absent = |index: &u64| seen.bits[(index / 64) as usize] & (1 << (index % 64)) == 0;
            (0..seen.produced).filter(absent).map(|index| (name.clone(), index + 1))
        });
        missing.take(limit).collect()
    }
}

/// Counts the rows of an SQLite table with the columns `feed` and `seq`, without modifying the database. A table that
/// does not exist yet counts as empty. Any other failure returns an error that names the file.
pub fn count_sqlite(file: &Path, tables: &[&str], produced: &BTreeMap<String, u64>) -> io::Result<RowCounter> {
    let mut count = RowCounter::of(produced);
    for table in tables.iter().filter(|_| file.exists()) {
        rows(file, table, |feed, seq| count.row(feed, seq)).map_err(|error| file_error(file, &error))?;
    }
    Ok(count)
}

/// Estimates the number of rows in an SQLite table from its highest row ID. Use this to show progress, not for the
/// final check.
pub fn rows_sqlite(file: &Path, table: &str) -> Option<u64> {
    let connection = open(file).ok()?;
    let sql = format!("SELECT coalesce(max(rowid), 0) FROM {}", quoted(table));
    connection.query_row(&sql, [], |row| row.get::<_, i64>(0)).ok().map(|rows| rows as u64)
}

/// Returns the number of gaps that may lack records, and the number of those that are backfilled.
pub fn gaps_sqlite(file: &Path) -> Option<(u32, u32)> {
    let sql = "SELECT count(*) FILTER (WHERE records IN ('missing', 'unknown') OR ended_at IS NULL), \
        count(*) FILTER (WHERE records = 'backfilled') FROM tenure_gaps";
    open(file).ok()?.query_row(sql, [], |row| Ok((row.get(0)?, row.get(1)?))).ok()
}

fn rows(file: &Path, table: &str, mut each: impl FnMut(&str, i64)) -> rusqlite::Result<()> {
    let connection = open(file)?;
    let known = "SELECT count(*) FROM sqlite_master WHERE type = 'table' AND name = ?1";
    if connection.query_row(known, [table], |row| row.get::<_, i64>(0))? == 0 {
        return Ok(());
    }
    let sql = format!("SELECT CAST(feed AS TEXT), CAST(seq AS INTEGER) FROM {}", quoted(table));
    let mut statement = connection.prepare(&sql)?;
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        each(row.get_ref(0)?.as_str()?, row.get(1)?);
    }
    Ok(())
}

fn open(file: &Path) -> rusqlite::Result<Connection> {
    let connection = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    connection.busy_timeout(Duration::from_secs(5))?;
    Ok(connection)
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

fn file_error(file: &Path, error: &rusqlite::Error) -> io::Error {
    io::Error::other(format!("cannot count the rows of {}: {error}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn produced() -> BTreeMap<String, u64> {
        [("f000".to_owned(), 3), ("f001".to_owned(), 70)].into()
    }

    fn balance(rows: impl IntoIterator<Item = (&'static str, i64)>) -> Balance {
        let mut count = RowCounter::of(&produced());
        rows.into_iter().for_each(|(feed, seq)| count.row(feed, seq));
        count.balance()
    }

    fn all() -> Vec<(&'static str, i64)> {
        (1..=3).map(|seq| ("f000", seq)).chain((1..=70).map(|seq| ("f001", seq))).collect()
    }

    #[test]
    fn the_data_check_passes_if_every_record_is_stored_exactly_once() {
        assert_eq!(balance(all()), Balance { sent: 73, stored: 73, ..Balance::default() });
        assert!(balance(all()).is_even());
    }

    #[test]
    fn a_missing_row_is_counted_as_lost_and_listed() {
        let mut rows = all();
        rows.retain(|row| *row != ("f001", 65));
        assert_eq!(balance(rows.clone()), Balance { sent: 73, stored: 72, lost: 1, ..Balance::default() });
        let mut count = RowCounter::of(&produced());
        rows.into_iter().for_each(|(feed, seq)| count.row(feed, seq));
        assert_eq!(count.missing(10), [("f001".to_owned(), 65)]);
    }

    #[test]
    fn a_duplicate_row_does_not_hide_a_lost_row() {
        let mut rows = all();
        rows[0] = rows[1];
        let balance = balance(rows);
        assert_eq!((balance.stored, balance.lost, balance.duplicated), (72, 1, 1));
        assert!(!balance.is_even());
    }

    #[test]
    fn the_data_check_can_be_limited_to_selected_feeds() {
        let mut count = RowCounter::of(&produced());
        for (feed, seq) in [("f000", 1), ("f000", 1), ("f000", 3), ("f001", 2), ("f002", 1)] {
            count.row(feed, seq);
        }
        let of = |feed: &str| count.balance_of(|name| name == feed);
        assert_eq!(of("f000"), Balance { sent: 3, stored: 2, lost: 1, duplicated: 1, unexpected: 0 });
        assert_eq!(of("f001"), Balance { sent: 70, stored: 1, lost: 69, duplicated: 0, unexpected: 0 });
        assert_eq!(count.balance(), Balance { sent: 73, stored: 3, lost: 70, duplicated: 1, unexpected: 1 });
    }

    #[test]
    fn rows_that_were_never_sent_are_not_counted_as_stored() {
        let unexpected = [("f000", 0), ("f000", 4), ("f000", -1), ("f002", 1), ("f000", i64::MAX)];
        let balance = balance(all().into_iter().chain(unexpected));
        assert_eq!((balance.stored, balance.unexpected, balance.lost), (73, 5, 0));
        assert!(!balance.is_even());
    }

    #[test]
    fn the_result_of_the_data_check_is_printed_in_the_format_that_scripts_parse() {
        let balance = Balance { sent: 5, stored: 4, lost: 1, duplicated: 2, unexpected: 0 };
        assert_eq!(balance.to_string(), "sent 5\nstored 4\nlost 1\nduplicated 2");
    }

    #[test]
    fn only_committed_rows_are_counted_while_another_connection_writes_to_the_table() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("feeds.db");
        assert_eq!(count_sqlite(&file, &["trades"], &produced()).unwrap().balance().lost, 73);
        assert!(!file.exists());
        let writer = Connection::open(&file).unwrap();
        writer.pragma_update(None, "journal_mode", "wal").unwrap();
        assert_eq!(count_sqlite(&file, &["trades"], &produced()).unwrap().balance().lost, 73);
        writer.execute_batch("CREATE TABLE trades (feed, seq); BEGIN; INSERT INTO trades VALUES ('f000', 1)").unwrap();
        writer.execute_batch("COMMIT; BEGIN; INSERT INTO trades VALUES ('f000', '2')").unwrap();
        assert_eq!(rows_sqlite(&file, "trades"), Some(1));
        assert_eq!(
            count_sqlite(&file, &["trades"], &produced()).unwrap().balance().stored,
            1,
            "only what is committed"
        );
        writer.execute_batch("COMMIT").unwrap();
        drop(writer);
        assert_eq!(
            count_sqlite(&file, &["trades"], &produced()).unwrap().balance().stored,
            2,
            "after the writer is gone"
        );
    }

    #[test]
    fn the_error_for_a_file_that_is_not_a_database_includes_the_file_name() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("feeds.db");
        std::fs::write(&file, [7; 5000]).unwrap();
        let error = count_sqlite(&file, &["trades"], &produced()).unwrap_err();
        assert!(error.to_string().contains("feeds.db"), "{error}");
    }
}
