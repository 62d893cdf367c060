//! The table `tenure_usage` in SQLite. See [`crate::usage_log`].

use rusqlite::{Connection, Params, ffi, params};
use tenure_connector::sink::archive::DailyUsage;

use super::fault::sqlite_error;
use crate::usage_log::{MALFORMED, MIN_FOLD_COMMITS, add_row, folded};

const CREATE_TABLE: &str =
    "CREATE TABLE IF NOT EXISTS tenure_usage (id INTEGER PRIMARY KEY, day TEXT NOT NULL, counts TEXT NOT NULL)";
const UNFOLDED: &str = "FROM tenure_usage WHERE day IN (SELECT day FROM tenure_usage GROUP BY day HAVING count(*) > 1)";

/// Adds the counts of the current transaction, and folds the table from time to time.
pub(super) fn append(db: &Connection, counts: &str) -> rusqlite::Result<()> {
    let insert = || db.prepare_cached("INSERT INTO tenure_usage (day, counts) VALUES (date(), ?)")?.execute([counts]);
    // A file from release 0.4.0 lacks the table. An error that has ended the transaction has another cause.
    insert().or_else(|error| {
        if db.is_autocommit() { Err(error) } else { db.execute_batch(CREATE_TABLE).and_then(|()| insert()) }
    })?;
    if db.last_insert_rowid() % i64::from(MIN_FOLD_COMMITS) != 0 {
        return Ok(());
    }
    // A malformed row is reported by reads, and must not stop the flows.
    let Ok(usage) = sum(db, UNFOLDED, []) else { return Ok(()) };
    db.execute(&format!("DELETE {UNFOLDED}"), [])?;
    let mut insert = db.prepare("INSERT INTO tenure_usage (day, counts) VALUES (?, ?)")?;
    folded(&usage).try_for_each(|(day, counts)| insert.execute(params![day, counts]).map(drop))
}

pub(super) fn read(db: &Connection, from: &str, to: &str) -> rusqlite::Result<DailyUsage> {
    sum(db, "FROM tenure_usage WHERE day BETWEEN ? AND ?", [from, to])
}

fn sum(db: &Connection, source: &str, values: impl Params) -> rusqlite::Result<DailyUsage> {
    let (mut usage, mut query) = (DailyUsage::new(), db.prepare(&format!("SELECT day, counts {source}"))?);
    let mut rows = query.query(values)?;
    while let Some(row) = rows.next()? {
        add_row(&mut usage, row).ok_or_else(|| sqlite_error(ffi::SQLITE_ERROR, MALFORMED.to_owned()))?;
    }
    Ok(usage)
}
