//! The format and the retention of rejected records.

use std::{
    borrow::Cow,
    collections::HashMap,
    fmt::Write as _,
    sync::{Mutex, PoisonError},
};

use super::committer::RejectedRow;
use crate::record::{Cell, Rejected, Rows, tap::Tap};

/// Number of records that a flow rejects between two cleanups. A cleanup deletes the flow's oldest rejected records.
const RECORDS_PER_CLEANUP: u32 = 1_000;

/// For each flow, the number of records rejected since the last cleanup of its old rejected records.
#[derive(Default)]
pub(super) struct CleanupCounters(Mutex<HashMap<Box<str>, u32>>);

impl CleanupCounters {
    /// Counts one rejected record, and returns true if the flow's oldest rejected records should be deleted now. This
    /// happens once every `RECORDS_PER_CLEANUP` records. It also happens for the flow's first record, because this
    /// process does not know how many are already stored.
    pub(super) fn count_and_check(&self, flow: &str) -> bool {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match kept.get_mut(flow) {
            Some(count) => {
                *count = (*count + 1) % RECORDS_PER_CLEANUP;
                *count == 0
            }
            None => kept.insert(flow.into(), 0).is_none(),
        }
    }
}

/// Converts a row that the table rejected into a rejected record. If the row's only cell is the entire feed record,
/// that record is stored. Otherwise the cells are stored as a JSON object. The record is also reported to `tap`.
pub(super) fn rejected_record(columns: &[Box<str>], rows: &Rows, rejected: &RejectedRow, tap: &Tap) -> Rejected {
    let record = Rejected::valid(rejected.error.clone(), readable(columns, rows.row(rejected.row).iter()).as_bytes());
    if let Some(listener) = tap.listener() {
        listener.rejected_row(rejected.row, &record);
    }
    record
}

/// Formats a row as text. If the row's only cell is the entire feed record, returns that record. Otherwise returns the
/// cells as a JSON object.
pub fn readable<'a>(columns: &[Box<str>], row: impl ExactSizeIterator<Item = Cell<'a>>) -> String {
    let whole_record = columns.is_empty() || matches!(columns, [only] if only.as_ref() == "record");
    let alone = row.len() == 1;
    let mut row = row.peekable();
    match row.peek() {
        Some(Cell::Json(json)) if alone => return (*json).into(),
        Some(Cell::Text(text)) if alone && whole_record => return (*text).into(),
        _ => {}
    }
    let mut out = String::from("{");
    for (i, (column, cell)) in columns.iter().zip(row).enumerate() {
        let comma = if i > 0 { "," } else { "" };
        // Writing to a `String` cannot fail.
        let _infallible = write!(out, "{comma}{}:{}", quoted(column), json(cell));
    }
    out.push('}');
    out
}

/// Formats a cell as JSON.
pub(super) fn json(cell: Cell<'_>) -> Cow<'_, str> {
    match cell {
        Cell::Null => "null".into(),
        Cell::Bool(b) => if b { "true" } else { "false" }.into(),
        Cell::Text(text) => quoted(text).into(),
        Cell::Number(json) | Cell::Json(json) => json.into(),
    }
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_row_is_kept_readable() {
        let columns: Vec<Box<str>> = ["seq", "na\"me", "raw"].map(Into::into).to_vec();
        let row = [Cell::Number("1"), Cell::Text("a\nb"), Cell::Json("[1]")];
        assert_eq!(readable(&columns, row.into_iter()), r#"{"seq":1,"na\"me":"a\nb","raw":[1]}"#);
        assert_eq!(readable(&columns[..1], [Cell::Json("{ }")].into_iter()), "{ }");
    }
}
