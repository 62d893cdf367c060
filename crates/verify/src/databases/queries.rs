//! The SQL queries of `tenure verify`, written to work in both PostgreSQL and SQLite where possible.

use crate::{broker::OffsetColumns, fence::TABLE, rows::RecordedGap, target::CheckedTable};

/// The columns of a fence row after `flow`, in the order in which they are read.
pub(super) const FENCE_COLUMNS: [&str; 8] =
    ["lineage", "epoch", "attempt", "holder", "seq", "nonce", "position", "origin"];

/// The expression that identifies a run in [`runs`], if the sequence is not declared gapless.
pub(super) const DUPLICATE_NUMBER: &str = "CASE WHEN c > 1 THEN s END";

/// Returns the query for all fence rows. The result includes the table and the record field that each flow's position
/// applies to. `age` is the database-specific SQL expression for the seconds since a row last changed.
pub(super) fn fences(age: &str) -> String {
    fences_in(TABLE, age)
}

/// Like [`fences`], for a view that has the columns of the fence table.
pub(super) fn fences_in(view: &str, age: &str) -> String {
    format!("SELECT flow, {}, {age}, about FROM {view} WHERE {}", FENCE_COLUMNS.join(", "), is_fence())
}

/// Returns the condition that a row is a flow's fence, rather than a note about former positions.
fn is_fence() -> String {
    let prefix = tenure_flow_rules::scope::NOTE_PREFIX;
    format!("substr(flow, 1, {}) <> '{prefix}'", prefix.len())
}

/// Query for the flow and the start of the `context` of each rejected record that has repeats.
pub(super) const REPEATS: &str =
    r#"SELECT flow, substr(context, 1, 32) FROM tenure_rejected WHERE context LIKE '{"repeats":%'"#;

/// Query that counts each flow's rejected records, and those of them that record a loss at a broker.
pub(super) const COUNT_REJECTED: &str =
    "SELECT flow, count(*), count(*) FILTER (WHERE substr(error, 1, 5) = 'gap: ') FROM tenure_rejected GROUP BY flow";

/// Returns the query for one flow's gaps, oldest first. `flow` is the SQL expression for the flow's ID.
pub(super) fn gaps(flow: &str) -> String {
    let columns = RecordedGap::COLUMNS.join(", ");
    format!("SELECT {columns} FROM tenure_gaps WHERE flow = {flow} ORDER BY lineage, epoch, attempt, seq, part")
}

/// Returns the query for the entire audit trail of fence changes. Each result row has the column `flow`, then the fence
/// row's old values, then its new values.
pub(super) fn trail() -> String {
    let was = FENCE_COLUMNS.map(|column| format!("was_{column}"));
    let (was, columns) = (was.join(", "), FENCE_COLUMNS.join(", "));
    format!("SELECT id, op, flow, {was}, {columns} FROM tenure_fence_audit WHERE {} ORDER BY id", is_fence())
}

/// Quotes an arbitrary name as a SQL identifier.
pub(super) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns the query whose rows have the fields of a [`Run`](crate::rows::Run). `group` is the SQL expression that
/// identifies a row's flow, as text. `number` is the SQL expression for the row's sequence number, which may be NULL.
///
/// Among the numbers that have equally many rows, the sequence number minus the row number is constant within a run.
/// Grouping by that difference therefore yields the runs. If the sequence is not declared gapless, each duplicate
/// number is a run, and all other numbers form one run. The database does the sorting, and the size of the result
/// depends only on the gaps and duplicates.
pub(super) fn runs(table: &CheckedTable, from: &str, group: &str, number: &str) -> String {
    let gapless = table.sequence.as_ref().is_some_and(|sequence| sequence.gapless);
    let island = if gapless { "s - row_number() OVER (PARTITION BY g, c ORDER BY s)" } else { DUPLICATE_NUMBER };
    format!(
        "SELECT g, min(s), max(s), CAST(sum(c) AS bigint), c
         FROM (SELECT g, s, c, {island} AS island
               FROM (SELECT g, s, count(*) AS c FROM (SELECT {group} AS g, {number} AS s FROM {from}) AS r GROUP BY g, s) AS n
              ) AS p
         GROUP BY g, c, island, s IS NULL ORDER BY g, min(s)"
    )
}

/// Returns the query whose rows have the fields of a [`PartitionTally`](crate::broker::PartitionTally). `number`
/// returns the SQL expression for a named column as an integer.
pub(super) fn partitions(
    table: &CheckedTable,
    columns: &OffsetColumns,
    from: &str,
    number: impl Fn(&str) -> String,
) -> String {
    let [group, arrival] =
        [table.per.as_ref(), columns.arrival()].map(|it| it.map_or_else(|| "NULL".to_owned(), |it| quoted(it)));
    let partition = columns.partition.as_deref().map_or_else(|| "CAST(0 AS bigint)".to_owned(), &number);
    let (offset, copies) = (number(&columns.offset), if columns.arrival().is_some() { "DISTINCT a" } else { "*" });
    format!(
        "SELECT g, p, max(s), count(*) FILTER (WHERE c > 1), min(s) FILTER (WHERE c > 1)
         FROM (SELECT g, p, s, count({copies}) AS c
               FROM (SELECT CAST({group} AS text) AS g, {partition} AS p, {offset} AS s, {arrival} AS a FROM {from}) AS r
               GROUP BY g, p, s) AS n
         GROUP BY g, p, s IS NULL ORDER BY g, p"
    )
}
