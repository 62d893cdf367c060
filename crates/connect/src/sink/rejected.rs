//! Records kept aside: in which form, and how many.

use std::{
    borrow::Cow,
    collections::HashMap,
    fmt::Write as _,
    sync::{Mutex, PoisonError},
};

use super::committer::RefusedRow;
use crate::record::{Cell, Rejected, Row};

/// Per flow, only so many of the newest stay in `tenure_rejected`: what a night of a feed brings that sends a
/// bad record each half second.
pub const ASIDE_KEPT: usize = 100_000;

/// After so many records that were kept aside the oldest are looked for.
const COUNTED_EVERY: u32 = 1_000;

/// How many records of each flow were kept aside since its oldest were looked for.
#[derive(Default)]
pub(super) struct AsideCounts(Mutex<HashMap<Box<str>, u32>>);

impl AsideCounts {
    /// True if it is time to look for the flow's oldest records: at the first one, because nobody knows what
    /// was there before, and then once in a while.
    pub(super) fn one_more(&self, flow: &str) -> bool {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match kept.get_mut(flow) {
            Some(count) => {
                *count = (*count + 1) % COUNTED_EVERY;
                *count == 0
            }
            None => kept.insert(flow.into(), 0).is_none(),
        }
    }
}

/// A row that the table refused, as a rejected record: the record itself where it is the only
/// cell, else the cells as a JSON object.
pub(super) fn refused_row(columns: &[Box<str>], row: Row<'_>, refused: &RefusedRow) -> Rejected {
    Rejected::valid(refused.error.clone(), readable(columns, row.iter()).as_bytes())
}

/// The row as text: a JSON object of its cells, or the record itself where that is the one cell.
pub(super) fn readable<'a>(columns: &[Box<str>], row: impl ExactSizeIterator<Item = Cell<'a>>) -> String {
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
        // Writing to a String cannot fail.
        let _infallible = write!(out, "{comma}{}:{}", quoted(column), json(cell));
    }
    out.push('}');
    out
}

/// A cell as JSON text.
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
