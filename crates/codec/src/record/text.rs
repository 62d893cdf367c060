//! Formats rows, cells and records as text.

use std::{borrow::Cow, fmt::Write as _};

use super::Cell;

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
    object(columns.iter().map(|name| &**name).zip(row))
}

/// Formats named cells as a JSON object.
pub(super) fn object<'n, 'a>(cells: impl Iterator<Item = (&'n str, Cell<'a>)>) -> String {
    let mut out = String::from("{");
    for (i, (column, cell)) in cells.enumerate() {
        let comma = if i > 0 { "," } else { "" };
        // Writing to a `String` cannot fail.
        let _infallible = write!(out, "{comma}{}:{}", quoted(column), json(cell));
    }
    out.push('}');
    out
}

/// Formats a cell as JSON.
pub fn json(cell: Cell<'_>) -> Cow<'_, str> {
    match cell {
        Cell::Null => "null".into(),
        Cell::Bool(b) => if b { "true" } else { "false" }.into(),
        Cell::Text(text) => quoted(text).into(),
        Cell::Number(json) | Cell::Json(json) => json.into(),
    }
}

/// Decodes UTF-8, and writes each invalid byte as `\xNN`.
pub fn escape_invalid_utf8(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_bytes_are_escaped_and_other_text_is_unchanged() {
        assert_eq!(escape_invalid_utf8(b"K\xc3\xb6ln \"\xff\xc3\""), r#"Köln "\xff\xc3""#);
    }

    #[test]
    fn a_rejected_row_is_formatted_as_readable_json() {
        let columns: Vec<Box<str>> = ["seq", "na\"me", "raw"].map(Into::into).to_vec();
        let row = [Cell::Number("1"), Cell::Text("a\nb"), Cell::Json("[1]")];
        assert_eq!(readable(&columns, row.into_iter()), r#"{"seq":1,"na\"me":"a\nb","raw":[1]}"#);
        assert_eq!(readable(&columns[..1], [Cell::Json("{ }")].into_iter()), "{ }");
    }
}
