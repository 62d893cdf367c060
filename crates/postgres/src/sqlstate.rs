//! Classifies PostgreSQL errors by SQLSTATE, to decide what happens to the batch.

use tokio_postgres::error::{DbError, Severity};

/// The class of an error, which decides how it is handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorClass {
    /// One row caused the error, and is rejected.
    Row,
    /// One flow caused the error, or the cause is unknown. The flow fails, and no row is rejected or skipped.
    Flow,
    /// The problem is with the table or with our privileges on it, so every row would fail.
    Table,
    /// A transient problem with the table: a lock, a deadlock or a timeout.
    Blocked,
    /// The whole server is temporarily unavailable: it is full, read-only or shutting down.
    Server,
    /// The connection is lost or unusable, and the outcome is unknown.
    Lost,
}

/// Maps SQLSTATEs and their prefixes to error classes. The first match wins. An unlisted code fails the flow instead of
/// rejecting a record. The record may be valid, and rejecting it would lose data.
const ERROR_CLASSES: &[(&str, ErrorClass)] = &[
    // A proxy or a PostgreSQL-compatible database returns these two codes when it does not know whether the transaction
    // committed.
    ("08007", ErrorClass::Lost),
    ("40003", ErrorClass::Lost),
    // A missing prepared statement or transaction means that a connection pooler has switched this client to another
    // PostgreSQL backend.
    ("26", ErrorClass::Lost),
    ("42P05", ErrorClass::Lost),
    ("25P", ErrorClass::Lost),
    // The number of columns does not match the table.
    //
    // The related code 22P03 (invalid binary value) is a row error, because the sink first checks that the table has
    // not changed. For example, PostgreSQL 13 returns 22P03 for an infinite `numeric`.
    ("08P01", ErrorClass::Table),
    ("22P04", ErrorClass::Table),
    // A value that the column's type cannot hold.
    ("22", ErrorClass::Row),
    // A constraint violation: a duplicate key, a NULL in a NOT NULL column, or a failed check.
    ("23", ErrorClass::Row),
    // A violation of a view's `WITH CHECK OPTION`.
    ("44", ErrorClass::Row),
    // Errors from a trigger: `RAISE`, or a query that found no rows or too many.
    ("P0", ErrorClass::Row),
    // A value that is too large for an index.
    ("54", ErrorClass::Row),
    // A lock was not available, or the statement timed out or was cancelled.
    ("55P03", ErrorClass::Blocked),
    ("55006", ErrorClass::Blocked),
    ("57014", ErrorClass::Blocked),
    // Deadlocks and serialisation failures.
    ("40", ErrorClass::Blocked),
    // Connection errors, a full disk or memory, shutdown and startup, and I/O errors.
    ("08", ErrorClass::Server),
    ("53", ErrorClass::Server),
    ("57", ErrorClass::Server),
    ("58", ErrorClass::Server),
    // Operations that are unsupported or not permitted on this table: a missing table or column, missing privileges, or
    // a view.
    ("0A", ErrorClass::Table),
    ("28", ErrorClass::Table),
    ("3D", ErrorClass::Table),
    ("3F", ErrorClass::Table),
    ("42", ErrorClass::Table),
    ("55", ErrorClass::Table),
    // Corrupt files and internal server errors.
    ("F0", ErrorClass::Table),
    ("XX", ErrorClass::Table),
];

/// Returns the class of an error.
pub fn error_class(error: &tokio_postgres::Error) -> ErrorClass {
    let Some(db) = error.as_db_error() else { return ErrorClass::Lost };
    if is_fatal(db) {
        return ErrorClass::Lost;
    }
    match db.code().code() {
        _ if lacks_partition(db) => ErrorClass::Flow,
        _ if is_read_only(db) => ErrorClass::Server,
        code => class_of_code(code),
    }
}

/// Returns whether the server is a standby, or has been made read-only.
pub fn is_read_only(db: &DbError) -> bool {
    match db.code().code() {
        // A standby returns this error when a read-write transaction is started.
        "0A000" => db.routine().is_some_and(|at| at.contains("read_only") || at.contains("ReadOnly")),
        code => code == "25006",
    }
}

/// Returns whether a transaction has run out of memory or reached a configured limit, such as TimescaleDB's limit on
/// decompressed rows.
pub fn is_too_large(db: &DbError) -> bool {
    matches!(db.code().code(), "53200" | "53400")
}

/// Returns whether a row fits no partition that the flow can write to.
pub fn lacks_partition(db: &DbError) -> bool {
    db.code().code() == "23514" && (has_no_partition(db) || is_of_another_partition(db))
}

/// Returns whether the error means that the table has no partition for a row. The SQLSTATE does not show this, because
/// check constraints and triggers raise the same code.
pub(crate) fn has_no_partition(db: &DbError) -> bool {
    db.routine() == Some("ExecFindPartition")
}

/// Returns whether the error means that a row belongs in a different partition. This happens when the flow writes
/// directly to one partition of a table.
fn is_of_another_partition(db: &DbError) -> bool {
    db.routine() == Some("ExecPartitionCheckEmitError")
}

/// Returns whether a row-level security policy does not allow a row. The SQLSTATE does not show this, because a missing
/// privilege has the same code.
pub fn violates_policy(db: &DbError) -> bool {
    db.code().code() == "42501" && db.routine() == Some("ExecWithCheckOptions")
}

fn class_of_code(code: &str) -> ErrorClass {
    let line = ERROR_CLASSES.iter().find(|(prefix, _)| code.starts_with(prefix));
    line.map_or(ErrorClass::Flow, |(_, error_class)| *error_class)
}

/// Returns whether the error is a lock timeout.
pub fn is_locked(error: &tokio_postgres::Error) -> bool {
    error.code().is_some_and(|code| code.code() == "55P03")
}

/// Returns whether the severity is FATAL or PANIC. The server then closes the connection without reporting the outcome
/// of a commit in progress.
fn is_fatal(db: &DbError) -> bool {
    match db.parsed_severity() {
        Some(severity) => matches!(severity, Severity::Fatal | Severity::Panic),
        None => matches!(db.severity(), "FATAL" | "PANIC"),
    }
}

/// Returns a remedy for errors that have no hint from the server.
pub(crate) fn remedy(db: &DbError) -> Option<&'static str> {
    Some(match db.code().code() {
        "23505" => {
            "if the feed repeats records that are already in the table, set `on_conflict: skip` (or \
             `update`) and this `key` in the sink; if the database fills this key, advance its sequence"
        }
        "23514" if has_no_partition(db) => "if the row is valid, add its partition, or a default one",
        "23514" if is_of_another_partition(db) => {
            "set the sink's table to the partitioned table, not to one of its partitions"
        }
        "42501" if violates_policy(db) => "if the row is valid, add a policy that lets the sink's role write it",
        "42501" => {
            "grant the sink's role INSERT on its table (with `on_conflict: update`, also SELECT and UPDATE), and \
             SELECT, INSERT, UPDATE, DELETE on tenure_flow_fence and tenure_rejected"
        }
        _ => return None,
    })
}

/// Returns the one-based line number from the error context of a COPY (`COPY trades, line 17, column x`).
pub fn named_line(error: &tokio_postgres::Error) -> Option<usize> {
    let context = error.as_db_error()?.where_()?;
    let copy = context.lines().find(|line| line.starts_with("COPY "))?;
    let (_, after) = copy.split_once(", line ")?;
    let digits = after.find(|c: char| !c.is_ascii_digit()).map_or(after, |end| &after[..end]);
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_commit_outcome_is_classified_as_a_lost_connection_not_a_rejection() {
        assert_eq!(["08007", "40003"].map(class_of_code), [ErrorClass::Lost; 2]);
        assert_eq!(["08006", "40001"].map(class_of_code), [ErrorClass::Server, ErrorClass::Blocked]);
    }

    #[test]
    fn only_errors_caused_by_a_row_are_classified_as_row_errors() {
        assert_eq!(["22003", "23502", "P0001", "54000"].map(class_of_code), [ErrorClass::Row; 4]);
        assert_eq!(["26000", "42P05", "25P02"].map(class_of_code), [ErrorClass::Lost; 3]);
        assert_eq!(["42501", "22P04", "XX000"].map(class_of_code), [ErrorClass::Table; 3]);
        assert_eq!(
            ["ZZ123", "21000", "2F005"].map(class_of_code),
            [ErrorClass::Flow; 3],
            "unknown codes fail the flow"
        );
    }
}
