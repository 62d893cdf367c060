//! The statement that checks and advances the fences of a transaction's flows.
//!
//! The statement is a single `UPDATE`, which needs no function in the database. It joins a list of the flows to their
//! fence rows, with a nested loop that walks the list and finds each row through the primary key. The list is sorted by
//! flow ID, so the rows are locked in the same order as by a claim.
//!
//! The statement leaves the planner no other plan, whatever the table's statistics are:
//!
//! - Sequential and bitmap scans are disabled. Index scans and nested loops are enabled, whatever the role's default is.
//! - The join uses `= ANY (ARRAY[..])` instead of `=`. With `=`, the planner may scan the whole index, and compare each
//!   fence row with every flow in the list.
//! - `IS TRUE` hides the other conditions, so that they cannot be used for a join or for another index.

use std::time::Duration;

use tenure_connector::committer::{Nonce, Submission};
use tokio_postgres::SimpleQueryMessage;

use super::{array, encoded::Encoded, sql};

/// The prefix of the error text that reports a fence with unexpected values. Like the check in [`shape`](super::shape),
/// the statement raises the error by casting this text to an integer. The error aborts the transaction on the server,
/// so the `COMMIT` in the same message is not run.
const FENCED: &str = "tenure: a fence has moved on; matching fences: ";

/// Wait at most one second for a lock. That is enough if a stalled Tenure writer holds the lock, because such a writer
/// is terminated after half a second. If another client holds the lock for longer, give up.
///
/// The deferred constraint checks run first, so that they hold no fence lock and use the normal planner settings.
const SETTINGS: &str = "SET CONSTRAINTS ALL IMMEDIATE; SET LOCAL lock_timeout = '1s'; SET LOCAL enable_seqscan = off; \
    SET LOCAL enable_bitmapscan = off; SET LOCAL enable_indexscan = on; SET LOCAL enable_nestloop = on; ";

const CLOCK: &str = "(extract(epoch FROM clock_timestamp()) * 1000000)::bigint AS clock_us";

/// Returns the settings for the statements that lock fences. `timeout_ms` limits each of those statements.
pub(super) fn settings(timeout_ms: Option<u64>) -> String {
    let timeout = timeout_ms.map_or(String::new(), |ms| format!("SET LOCAL statement_timeout = {}; ", ms.max(1)));
    format!("{SETTINGS}{timeout}")
}

/// Returns the statements that check and advance the fences of `batches`, which must be sorted by flow ID.
pub(super) fn statements<'b>(batches: impl Iterator<Item = &'b Submission<Encoded>> + Clone, nonce: Nonce) -> String {
    let all = || batches.clone();
    let count = all().count();
    if count == 0 {
        return String::new();
    }
    let mut list = List::default();
    // Tokens and sequence numbers are stored as `bigint`, because PostgreSQL has no unsigned integers.
    let flow = list.texts(all().map(|it| Some(it.flow.as_str())));
    let seq = list.numbers(all().map(|it| it.seq as i64));
    let position = list.texts(all().map(|it| it.load.position()));
    let lineage = list.numbers(all().map(|it| it.token.lineage as i64));
    let epoch = list.numbers(all().map(|it| it.token.epoch as i64));
    let attempt = list.numbers(all().map(|it| it.token.attempt.into()));
    let holder = match shared(all().map(|it| it.holder)) {
        Some(holder) => format!("{}::text", sql::literal(&holder.to_string())),
        None => list.texts(all().map(|it| Some(it.holder.to_string()))),
    };
    let nonce = list.numbers(all().map(|it| it.stored_nonce(nonce).0 as i64));
    let List { arrays, .. } = list;
    format!(
        "SELECT {CLOCK}; WITH advanced AS (UPDATE tenure_flow_fence f
            SET seq = {seq}, nonce = {nonce}, position = coalesce({position}, f.position), at = clock_timestamp()
           FROM (SELECT {arrays} OFFSET 0) w
          WHERE f.flow = ANY (ARRAY[{flow}]) AND (f.lineage = {lineage} AND f.epoch = {epoch} AND f.attempt = {attempt}
            AND f.holder = {holder} AND f.seq = {seq} - 1) IS TRUE RETURNING 1)
         SELECT CASE WHEN count(*) <> {count} THEN ('{FENCED}' || count(*))::int END, {CLOCK} FROM advanced; "
    )
}

/// Returns how long the server needed for the fences, given its response to [`statements`]. Unlike a time that
/// the client measures, this excludes the network and the disk.
pub(super) fn duration(response: &[SimpleQueryMessage]) -> Duration {
    let mut times = response.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.try_get("clock_us").ok()??.parse::<u64>().ok(),
        _ => None,
    });
    times
        .next()
        .zip(times.next())
        .map_or(Duration::ZERO, |(start, end)| Duration::from_micros(end.saturating_sub(start)))
}

/// Returns whether an error message reports that a fence did not have the expected values.
pub(super) fn is_fenced(message: &str) -> bool {
    message.contains(FENCED)
}

/// The select list of the subquery `w`, which has one row per flow.
#[derive(Default)]
struct List {
    arrays: String,
    columns: usize,
}

impl List {
    /// Adds a column, and returns an SQL expression for it.
    fn texts(&mut self, values: impl Iterator<Item = Option<impl AsRef<str>>>) -> String {
        self.column("text", |sql| array::push(sql, values))
    }

    /// Like [`List::texts`], but returns a constant if all flows have the same number.
    fn numbers(&mut self, values: impl Iterator<Item = i64> + Clone) -> String {
        match shared(values.clone()) {
            Some(number) => format!("'{number}'::bigint"),
            None => self.column("bigint", |sql| array::push_numbers(sql, values)),
        }
    }

    fn column(&mut self, sql_type: &str, push_array: impl FnOnce(&mut String)) -> String {
        let name = format!("c{}", self.columns);
        self.arrays.push_str(if self.columns == 0 { "unnest(" } else { ", unnest(" });
        self.columns += 1;
        push_array(&mut self.arrays);
        self.arrays.push_str(&format!("::{sql_type}[]) AS {name}"));
        format!("w.{name}")
    }
}

/// Returns the value if all values are the same.
fn shared<T: PartialEq>(mut values: impl Iterator<Item = T>) -> Option<T> {
    values.next().filter(|first| values.all(|other| other == *first))
}
