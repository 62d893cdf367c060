//! What a server's error means for a batch.

use tokio_postgres::error::{DbError, Severity};

use super::fence::FENCED;

/// Whose fault it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Consequence {
    /// A fence has moved on.
    Fenced,
    /// Some row's own: it is kept aside.
    Row,
    /// One flow's, or not known to be a row's: the flow fails, and nothing is kept aside or passed over.
    Flow,
    /// The table's, or our rights to it; every row would be refused.
    Table,
    /// Something is in the table's way and may go away: a lock, a deadlock, a timeout.
    InTheWay,
    /// The server as a whole cannot now: full, read-only, shutting down.
    Server,
    /// The connection is gone, or as good as gone; what happened is not known.
    Lost,
}

/// SQLSTATEs and classes of them; the first line that fits counts. What is in no line fails the flow: to keep
/// a record aside that was not at fault is to lose it.
const MEANINGS: &[(&str, Consequence)] = &[
    (FENCED, Consequence::Fenced),
    // Said by proxies and by databases that speak PostgreSQL's protocol: it may have been committed.
    ("08007", Consequence::Lost),
    ("40003", Consequence::Lost),
    // Prepared statements and transactions that are not there: a pooler has given us another server's process.
    ("26", Consequence::Lost),
    ("42P05", Consequence::Lost),
    ("25P", Consequence::Lost),
    // The number of columns does not match. (A value in a form that the type does not have, 22P03, is the value's
    // fault: whether the table has changed is looked at before. PostgreSQL 13 has no infinite `numeric`.)
    ("08P01", Consequence::Table),
    ("22P04", Consequence::Table),
    // A value that the column's type cannot hold.
    ("22", Consequence::Row),
    // A constraint: a key that is there, a NULL where none may be, a check.
    ("23", Consequence::Row),
    // A view's own check.
    ("44", Consequence::Row),
    // What a trigger says of a row: RAISE, and queries that find none or too many.
    ("P0", Consequence::Row),
    // A value that is too large for an index.
    ("54", Consequence::Row),
    // A lock was not to be had; a statement took too long, or somebody ended it.
    ("55P03", Consequence::InTheWay),
    ("55006", Consequence::InTheWay),
    ("57014", Consequence::InTheWay),
    // Deadlocks and serialisation failures.
    ("40", Consequence::InTheWay),
    // A standby, or a server whose administrator lets nobody write.
    ("25006", Consequence::Server),
    // Connections, disks, memory; shutting down and starting up; its files.
    ("08", Consequence::Server),
    ("53", Consequence::Server),
    ("57", Consequence::Server),
    ("58", Consequence::Server),
    // What it cannot do with this table, and what we may not: no such table or column, rights, a view.
    ("0A", Consequence::Table),
    ("28", Consequence::Table),
    ("3D", Consequence::Table),
    ("3F", Consequence::Table),
    ("42", Consequence::Table),
    ("55", Consequence::Table),
    // Damaged files and its own mistakes.
    ("F0", Consequence::Table),
    ("XX", Consequence::Table),
];

/// The meaning of an error.
pub(super) fn verdict(error: &tokio_postgres::Error) -> Consequence {
    let Some(db) = error.as_db_error() else { return Consequence::Lost };
    if is_final(db) {
        return Consequence::Lost;
    }
    match db.code().code() {
        "23514" if has_no_partition(db) || is_of_another_partition(db) => Consequence::Flow,
        // A standby refuses to begin a transaction that may write.
        "0A000" if db.routine().is_some_and(|at| at.contains("read_only") || at.contains("ReadOnly")) => {
            Consequence::Server
        }
        code => meaning(code),
    }
}

/// The table has no partition for a row. The error is that of a constraint, or of a trigger that raises the same.
fn has_no_partition(db: &DbError) -> bool {
    db.routine() == Some("ExecFindPartition")
}

/// The flow writes into one partition, and a row belongs to another.
fn is_of_another_partition(db: &DbError) -> bool {
    db.routine() == Some("ExecPartitionCheckEmitError")
}

fn meaning(code: &str) -> Consequence {
    let line = MEANINGS.iter().find(|(prefix, _)| code.starts_with(prefix));
    line.map_or(Consequence::Flow, |(_, verdict)| *verdict)
}

/// True if a lock was waited for in vain.
pub(super) fn is_locked(error: &tokio_postgres::Error) -> bool {
    error.code().is_some_and(|code| code.code() == "55P03")
}

/// After FATAL or PANIC the server closes the connection, and says nothing about a commit that was
/// under way.
fn is_final(db: &DbError) -> bool {
    match db.parsed_severity() {
        Some(severity) => matches!(severity, Severity::Fatal | Severity::Panic),
        None => matches!(db.severity(), "FATAL" | "PANIC"),
    }
}

/// What a person can do about it, where the server itself does not say.
pub(super) fn remedy(db: &DbError) -> Option<&'static str> {
    Some(match db.code().code() {
        "23505" => {
            "if the feed repeats records that the table has, `on_conflict: skip` (or `update`) in the sink leaves them out"
        }
        "23514" if has_no_partition(db) => "add the partition, or a default one; the flow goes on by itself",
        "23514" if is_of_another_partition(db) => "let the sink name the partitioned table, not one of its partitions",
        "42501" => {
            "grant the sink's role INSERT on its table, and SELECT, INSERT, UPDATE, DELETE on tenure_flow_fence and \
             tenure_rejected"
        }
        _ => return None,
    })
}

/// The line that the server names in a COPY's error context (`COPY trades, line 17, column x`),
/// counted from 1.
pub(super) fn named_line(error: &tokio_postgres::Error) -> Option<usize> {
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
    fn a_server_that_does_not_know_whether_it_was_committed_has_not_refused_it() {
        assert_eq!(["08007", "40003"].map(meaning), [Consequence::Lost; 2]);
        assert_eq!(["08006", "40001"].map(meaning), [Consequence::Server, Consequence::InTheWay]);
    }

    #[test]
    fn only_a_rows_own_fault_is_a_rows() {
        assert_eq!(["22003", "23502", "P0001", "54000"].map(meaning), [Consequence::Row; 4]);
        assert_eq!(["26000", "42P05", "25P02"].map(meaning), [Consequence::Lost; 3]);
        assert_eq!(["42501", "22P04", "XX000"].map(meaning), [Consequence::Table; 3]);
        assert_eq!(["ZZ123", "21000", "2F005"].map(meaning), [Consequence::Flow; 3], "what nobody knows");
    }
}
