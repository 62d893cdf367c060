//! Classifies errors by SQLite's extended result code. A row is rejected only if the error is known to be caused by
//! that row. Any other error fails the flow, which loses no data.

use rusqlite::{Connection, Error, ffi};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ErrorClass {
    /// The row violates a constraint of its table. Other rows may still succeed.
    Row,
    /// No row can be written to the table: it is missing or has changed, its trigger is broken, or access is denied.
    Table,
    /// The file is locked by another connection, or cannot be opened or used at the moment. Nothing was committed.
    Transient,
    /// The disk failed or is full. The commit may already have been written.
    Ambiguous,
    /// Any other error, such as a corrupt or read-only file, or a bug in Tenure.
    Other,
}

impl ErrorClass {
    /// Classifies the error of a statement.
    pub(super) fn of(error: &Error) -> ErrorClass {
        let Some(code) = error.sqlite_extended_error_code() else { return ErrorClass::Other };
        match code {
            ffi::SQLITE_CONSTRAINT_CHECK
            | ffi::SQLITE_CONSTRAINT_DATATYPE
            | ffi::SQLITE_CONSTRAINT_FOREIGNKEY
            | ffi::SQLITE_CONSTRAINT_NOTNULL
            | ffi::SQLITE_CONSTRAINT_PRIMARYKEY
            | ffi::SQLITE_CONSTRAINT_ROWID
            | ffi::SQLITE_CONSTRAINT_UNIQUE => ErrorClass::Row,
            // These come from the table's own rules: a trigger's `RAISE`, a virtual table or a function.
            ffi::SQLITE_CONSTRAINT_TRIGGER | ffi::SQLITE_CONSTRAINT_VTAB | ffi::SQLITE_CONSTRAINT_FUNCTION => {
                ErrorClass::Row
            }
            // The value for an `INTEGER PRIMARY KEY` is not an integer.
            ffi::SQLITE_MISMATCH => ErrorClass::Row,
            // A value is larger than one billion bytes.
            ffi::SQLITE_TOOBIG => ErrorClass::Row,
            // This covers missing tables and columns, and values that an expression cannot handle (see `of_row`).
            ffi::SQLITE_ERROR | ffi::SQLITE_ERROR_MISSING_COLLSEQ | ffi::SQLITE_AUTH => ErrorClass::Table,
            // The database file was moved or replaced. SQLite reports this when it uses a rollback journal.
            ffi::SQLITE_READONLY_DBMOVED => ErrorClass::Transient,
            _ => match code & 0xff {
                ffi::SQLITE_BUSY
                | ffi::SQLITE_CANTOPEN
                | ffi::SQLITE_LOCKED
                | ffi::SQLITE_NOMEM
                | ffi::SQLITE_PROTOCOL
                | ffi::SQLITE_SCHEMA => ErrorClass::Transient,
                ffi::SQLITE_FULL | ffi::SQLITE_IOERR => ErrorClass::Ambiguous,
                _ => ErrorClass::Other,
            },
        }
    }

    /// Classifies an error from inserting one row with the statement `insert`.
    ///
    /// A generated column, an index or a check may fail for just this row, for example with "malformed JSON". SQLite
    /// has no specific code for such errors. The row is considered to be at fault if the statement can still be
    /// prepared.
    pub(super) fn of_row(error: &Error, db: &Connection, insert: &str) -> ErrorClass {
        let is_right = || db.prepare(insert).is_ok();
        match ErrorClass::of(error) {
            ErrorClass::Table if error.sqlite_extended_error_code() == Some(ffi::SQLITE_ERROR) && is_right() => {
                ErrorClass::Row
            }
            fault => fault,
        }
    }
}

/// Builds an SQLite error with our own message.
pub(super) fn sqlite_error(code: std::ffi::c_int, message: String) -> Error {
    Error::SqliteFailure(ffi::Error::new(code), Some(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_result_codes_known_to_be_caused_by_a_row_are_classified_as_row_errors() {
        let of = |code| ErrorClass::of(&sqlite_error(code, String::new()));
        let rows = (1..=0xffff).filter(|code| of(*code) == ErrorClass::Row).count();
        assert_eq!(rows, 12);
        assert_eq!([ffi::SQLITE_CONSTRAINT, ffi::SQLITE_CONSTRAINT_COMMITHOOK].map(of), [ErrorClass::Other; 2]);
        assert_eq!([ffi::SQLITE_CORRUPT, ffi::SQLITE_READONLY, ffi::SQLITE_MISUSE].map(of), [ErrorClass::Other; 3]);
        assert_eq!([ffi::SQLITE_IOERR_FSYNC, ffi::SQLITE_FULL].map(of), [ErrorClass::Ambiguous; 2]);
        assert_eq!([ffi::SQLITE_BUSY_SNAPSHOT, ffi::SQLITE_CANTOPEN_ISDIR].map(of), [ErrorClass::Transient; 2]);
        assert_eq!(ErrorClass::of(&Error::InvalidQuery), ErrorClass::Other);
    }
}
