//! Inserts a flow's rows in an open transaction.

use std::ffi::c_int;

use rusqlite::{Connection, OptionalExtension, Params, Statement, ffi, params_from_iter, types::Value};
use tenure_codec::record::Cell;
use tenure_connector::committer::RejectedRow;

use super::{
    TableRows,
    column::Affinity,
    fault::{ErrorClass, sqlite_error},
    table::Layout,
};
use crate::convert::{is_null, round::round, version::Version};

/// The error that stopped a flow's rows from being inserted.
#[derive(Debug)]
pub(super) enum InsertError {
    /// This row is bad, and its error rolled back the whole transaction.
    Row(RejectedRow),
    /// Inserting this row failed, but the row itself may not be the cause. The flow fails instead of rejecting the row.
    Flow(RejectedRow),
    /// The table accepts no rows.
    Table(rusqlite::Error),
    /// The error concerns the whole file.
    File(rusqlite::Error),
}

impl InsertError {
    /// Classifies an error that occurred before any row was inserted.
    pub(super) fn of_table(error: rusqlite::Error) -> InsertError {
        match ErrorClass::of(&error) {
            ErrorClass::Transient | ErrorClass::Ambiguous => InsertError::File(error),
            ErrorClass::Row | ErrorClass::Table | ErrorClass::Other => InsertError::Table(error),
        }
    }
}

/// The rows of one flow that were not inserted.
#[derive(Default)]
pub(super) struct LeftOut {
    pub(super) rejected: Vec<RejectedRow>,
    /// The number of rows that changed nothing, as with `on_conflict: skip` or `newer_by`.
    pub(super) skipped: u64,
}

/// Inserts one flow's rows. A row that violates a constraint aborts only its own statement, so the other rows are kept.
pub(super) fn insert(db: &Connection, layout: &Layout, rows: &TableRows<'_>) -> Result<LeftOut, InsertError> {
    if !layout.has_foreign_keys {
        return insert_rows(db, layout, rows, false);
    }
    // Insert all rows first, because a row may refer to a later row of the batch. Check the rows one by one only if a
    // foreign key is still violated at the end.
    let execute = |sql: &str| {
        db.prepare_cached(sql).and_then(|mut execute| execute.execute([])).map(drop).map_err(InsertError::File)
    };
    execute("SAVEPOINT tenure_rows")?;
    let left_out = insert_rows(db, layout, rows, false)?;
    let broken = has_foreign_key_violation(db);
    if broken {
        execute("ROLLBACK TO tenure_rows")?;
    }
    execute("RELEASE tenure_rows")?;
    if broken { insert_rows(db, layout, rows, true) } else { Ok(left_out) }
}

fn insert_rows(db: &Connection, layout: &Layout, rows: &TableRows<'_>, alone: bool) -> Result<LeftOut, InsertError> {
    let table = &rows.part.own;
    let mut insert = db.prepare_cached(&layout.insert).map_err(InsertError::of_table)?;
    let mut left_out = LeftOut::default();
    for row in rows.indexes() {
        let given = rows.row(row);
        let rounded =
            layout.rounded.iter().filter_map(|&(at, precision)| Some((at, round(given.cell(at), precision)?)));
        let rounded = Vec::from_iter(rounded);
        let cells = || {
            given.iter().zip(&layout.affinity).enumerate().map(|(at, (cell, keeps))| {
                let cell = rounded.iter().find(|it| it.0 == at).map_or(cell, |it| Cell::Text(&it.1));
                (if is_null(cell, table.empty_as_null && keeps.takes_numbers()) { Cell::Null } else { cell }, keeps)
            })
        };
        let lacks = |cell: usize| matches!(cells().nth(cell), Some((Cell::Null, _)));
        let has_key = table.repeat_key.as_ref().map_or(Ok(()), |key| key.check_row(|column| lacks(column.cell)));
        if let Err(error) = has_key.and_then(|()| table.wanted.required.check_cells(lacks)) {
            left_out.rejected.push(rows.reject(row, &error));
            continue;
        }
        let mut unconverted = None;
        for (at, (cell, keeps)) in cells().enumerate() {
            if keeps.changes(cell) {
                let error = numeric_affinity_error(&table.columns[at]).into();
                return Err(InsertError::Flow(RejectedRow { row, error }));
            }
            if let Some(value) = keeps.unconverted_number(cell) {
                unconverted = Some((at, value));
            }
        }
        if let Some((at, query)) = &layout.stored_version {
            let cells = Vec::from_iter(cells());
            let key = params_from_iter(layout.key.iter().map(|part| cells[*part].1.value(cells[*part].0)));
            match Version::of(&table.columns[*at], cells[*at].0) {
                Ok(version) if !is_older(db, query, key, &version).map_err(InsertError::of_table)? => {}
                Ok(_) => {
                    left_out.skipped += 1;
                    continue;
                }
                Err(error) => {
                    left_out.rejected.push(rows.reject(row, &error));
                    continue;
                }
            }
        }
        let flags = if table.wanted.merges() { layout.affinity.len() } else { 0 };
        let absences = (0..flags).map(|at| Affinity::Numbers.value(Cell::Bool(given.is_absent(at))));
        let values = params_from_iter(cells().map(|(cell, keeps)| keeps.value(cell)).chain(absences));
        let done = if alone { insert_checked(db, &mut insert, values) } else { insert.execute(values) };
        left_out.skipped += u64::from(matches!(done, Ok(0)));
        let Err(error) = done else {
            if let Some((at, value)) = unconverted {
                table.note_unconverted_number(at, value);
            }
            continue;
        };
        let rejected_row = RejectedRow { row, error: error.to_string().into() };
        match ErrorClass::of_row(&error, db, &layout.insert) {
            ErrorClass::Row if db.is_autocommit() => return Err(InsertError::Row(rejected_row)),
            ErrorClass::Row => left_out.rejected.push(rows.reject(row, &rejected_row.error)),
            ErrorClass::Table => return Err(InsertError::Table(error)),
            ErrorClass::Transient | ErrorClass::Ambiguous => return Err(InsertError::File(error)),
            ErrorClass::Other => return Err(InsertError::Flow(rejected_row)),
        }
    }
    Ok(left_out)
}

/// Returns whether the stored row, which `query` finds by `key`, is newer than a record with this version.
fn is_older(db: &Connection, query: &str, key: impl Params, version: &Version) -> rusqlite::Result<bool> {
    let stored = match db.prepare_cached(query)?.query_row(key, |row| row.get(0)).optional()? {
        Some(Value::Integer(number)) => number.to_string(),
        Some(Value::Real(number)) => number.to_string(),
        Some(Value::Text(text)) => text,
        Some(Value::Null | Value::Blob(_)) | None => return Ok(false),
    };
    Ok(version.is_older_than(Cell::Text(&stored)))
}

fn numeric_affinity_error(column: &str) -> String {
    format!(
        "SQLite treats the type of column {column} as numeric and would change this value (for example, 0012 \
         becomes 12); recreate the table with the type text for this column"
    )
}

/// Inserts one row, and undoes the insert if it violates a foreign key. SQLite may defer foreign key checks until the
/// commit, and a failure there does not identify the row. Checking immediately means that a referenced row must be
/// inserted before the rows that refer to it.
fn insert_checked(db: &Connection, insert: &mut Statement<'_>, values: impl Params) -> rusqlite::Result<usize> {
    let execute = |sql: &str| db.prepare_cached(sql)?.execute([]).map(drop);
    execute("SAVEPOINT tenure_row")?;
    let mut done = insert.execute(values);
    if done.is_ok() && has_foreign_key_violation(db) {
        done = Err(sqlite_error(ffi::SQLITE_CONSTRAINT_FOREIGNKEY, "FOREIGN KEY constraint failed".to_owned()));
    }
    // If the statement rolled back the whole transaction, the savepoint is gone too.
    if !db.is_autocommit() {
        if done.is_err() {
            execute("ROLLBACK TO tenure_row")?;
        }
        execute("RELEASE tenure_row")?;
    }
    done
}

/// Returns whether the open transaction has a foreign key violation.
#[allow(unsafe_code, reason = "rusqlite has no safe wrapper for sqlite3_db_status")]
fn has_foreign_key_violation(db: &Connection) -> bool {
    let (mut now, mut highest): (c_int, c_int) = (0, 0);
    // SAFETY: the connection stays open while it is borrowed, only this thread uses it, and both output pointers are
    // written before the call returns.
    let code =
        unsafe { ffi::sqlite3_db_status(db.handle(), ffi::SQLITE_DBSTATUS_DEFERRED_FKS, &mut now, &mut highest, 0) };
    code == ffi::SQLITE_OK && now != 0
}
