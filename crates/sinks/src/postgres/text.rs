//! Encodes cells as text whose meaning does not depend on the PostgreSQL session's settings. Text is used if a table
//! has a column that only the database server can parse. It is also used for rows that are written with `INSERT`
//! instead of `COPY`.
//!
//! Values are validated and interpreted as in the binary format, so a column behaves the same in either format. For
//! example, a time without a zone is UTC regardless of the server's setting. Time formats that only the server
//! understands are passed through for it to parse.

use std::borrow::Cow;

use serde_json::value::RawValue;
use tenure_codec::{
    dates,
    dates::Reading,
    record::{Cell, text::json},
};

use super::{
    encode::{check_cell, uuid},
    kind::{ColumnKind, Kind},
    timestamp::{self, format_timestamp, timestamp},
};
use crate::convert::{boolean, digits, float, number::whole, shown, trimmed_text};

/// Appends one row in COPY's text format: tab-separated cells followed by a newline. On failure, leaves `out` unchanged
/// and returns the column's index and the error.
pub(super) fn text_row<'a>(
    row: impl Iterator<Item = Cell<'a>>,
    columns: &[ColumnKind],
    out: &mut Vec<u8>,
) -> Result<(), (usize, String)> {
    let start = out.len();
    for (i, (cell, takes)) in row.zip(columns).enumerate() {
        if i > 0 {
            out.push(b'\t');
        }
        match text_cell(cell, *takes) {
            Ok(None) => out.extend_from_slice(b"\\N"),
            Ok(Some(text)) => escaped(&text, out),
            Err(error) => {
                out.truncate(start);
                return Err((i, error));
            }
        }
    }
    out.push(b'\n');
    Ok(())
}

fn escaped(text: &str, out: &mut Vec<u8>) {
    for byte in text.bytes() {
        match byte {
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            other => out.push(other),
        }
    }
}

/// Converts a cell to the text input format of its column's type. `None` is NULL.
pub(super) fn text_cell(cell: Cell<'_>, takes: ColumnKind) -> Result<Option<Cow<'_, str>>, String> {
    if cell == Cell::Null {
        return Ok(None);
    }
    match takes {
        ColumnKind::One(kind) => one(cell, kind).map(Some),
        ColumnKind::Array(kind) => array(cell, kind).map(Some),
        ColumnKind::TimeRange => with_dates(cell).map(Some),
        ColumnKind::Any => any(cell).map(Some),
    }
}

/// Passes through a value that only the server can parse.
fn any(cell: Cell<'_>) -> Result<Cow<'_, str>, String> {
    let text = plain(cell);
    // The server rejects NUL in any text input, and in COPY it would cut the line short.
    if text.contains('\0') { Err(format!("{} contains a NUL character", shown(cell))) } else { Ok(text) }
}

/// Rewrites the dates in a cell's text to ISO format, and leaves the rest for the server to parse. Ambiguous dates are
/// left unchanged.
fn with_dates(cell: Cell<'_>) -> Result<Cow<'_, str>, String> {
    match trimmed_text(cell).and_then(|text| dates::read(text, None)) {
        Some(Reading::Iso(iso)) => any(Cell::Text(&iso)).map(|text| text.into_owned().into()),
        Some(Reading::Impossible) => {
            Err(format!("{} is not a date; a date with dots is read day first, as DD.MM.YYYY", shown(cell)))
        }
        Some(Reading::Ambiguous) | None => any(cell),
    }
}

fn is_time(kind: Kind) -> bool {
    matches!(kind, Kind::Timestamp | Kind::TimestampTz | Kind::Date)
}

/// Returns whether the cell may be a time in a format that only the server can parse.
pub(super) fn needs_server_parsing(cell: Cell<'_>, kind: Kind) -> bool {
    is_time(kind) && trimmed_text(cell).is_some_and(timestamp::may_be_timestamp)
}

/// Returns the cell's text if it contains a date whose day and month depend on the server's `DateStyle`.
pub(super) fn ambiguous_date(cell: Cell<'_>, takes: ColumnKind) -> Option<&str> {
    let has_dates = match takes {
        ColumnKind::One(kind) | ColumnKind::Array(Some(kind)) => is_time(kind),
        ColumnKind::TimeRange => true,
        ColumnKind::Array(None) | ColumnKind::Any => false,
    };
    let (Cell::Text(text) | Cell::Json(text)) = cell else { return None };
    (has_dates && dates::read(text, None) == Some(Reading::Ambiguous)).then_some(text)
}

/// Returns a string's contents without quotes, and any other cell as JSON.
fn plain(cell: Cell<'_>) -> Cow<'_, str> {
    if let Cell::Text(text) = cell { text.into() } else { json(cell) }
}

fn one(cell: Cell<'_>, kind: Kind) -> Result<Cow<'_, str>, String> {
    if let Err(error) = check_cell(cell, kind) {
        return if needs_server_parsing(cell, kind) { with_dates(cell) } else { Err(error) };
    }
    // The value has been validated, so none of these conversions fails.
    let text = match kind {
        Kind::Bool => boolean(cell).map(|b| b.to_string().into()),
        Kind::Int2 | Kind::Int4 | Kind::Int8 => whole(cell).map(|i| i.to_string().into()),
        Kind::Float4 => float(cell).map(|f| format!("{:e}", f as f32).into()),
        Kind::Float8 => float(cell).map(|f| format!("{f:e}").into()),
        Kind::Numeric => digits(cell).map(Cow::from),
        Kind::Text { .. } => Some(plain(cell)),
        Kind::Json | Kind::Jsonb => Some(json(cell)),
        Kind::Timestamp => {
            trimmed_text(cell).and_then(|text| timestamp(text, false)).map(|at| format_timestamp(at, "").into())
        }
        Kind::TimestampTz => {
            trimmed_text(cell).and_then(|text| timestamp(text, true)).map(|at| format_timestamp(at, "+00").into())
        }
        // Send only the day, because the server does not accept every spelling of the time that may follow it.
        Kind::Date => trimmed_text(cell).map(|text| text.get(..10).unwrap_or(text).into()),
        Kind::Uuid => trimmed_text(cell).and_then(uuid).map(|uuid| format!("{uuid:032x}").into()),
    };
    text.ok_or_else(|| format!("{} is not {}", shown(cell), kind.expected()))
}

/// Converts a JSON array to PostgreSQL's array syntax, such as `{1,NULL,"a b"}`. A string is assumed to be in that
/// syntax already.
fn array(cell: Cell<'_>, kind: Option<Kind>) -> Result<Cow<'_, str>, String> {
    match cell {
        Cell::Text(text) if kind.is_some_and(is_time) && text.trim_ascii_start().starts_with('{') => with_dates(cell),
        Cell::Text(text) if kind.is_none() || text.trim_ascii_start().starts_with(['{', '[']) => any(cell),
        Cell::Json(json) if json.starts_with('[') => {
            let mut out = String::with_capacity(json.len() + 2);
            items(json, kind, &mut out)?;
            Ok(out.into())
        }
        _ => Err(format!("{} is not an array", shown(cell))),
    }
}

fn items(json: &str, kind: Option<Kind>, out: &mut String) -> Result<(), String> {
    let all: Vec<&RawValue> = serde_json::from_str(json).map_err(|error| format!("not an array: {error}"))?;
    // In an array of JSON values, a nested array is one value. For any other element type it is another dimension.
    let nests = !matches!(kind, Some(Kind::Json | Kind::Jsonb));
    let takes = kind.map_or(ColumnKind::Any, ColumnKind::One);
    out.push('{');
    for (i, item) in all.into_iter().map(RawValue::get).enumerate() {
        if i > 0 {
            out.push(',');
        }
        let text: Cow<'_, str>;
        let cell = match item.as_bytes().first() {
            Some(b'[') if nests => {
                items(item, kind, out)?;
                continue;
            }
            Some(b'"') => {
                text = serde_json::from_str::<String>(item).map_err(|error| error.to_string())?.into();
                Cell::Text(&text)
            }
            Some(b'n') => Cell::Null,
            Some(b't') => Cell::Bool(true),
            Some(b'f') => Cell::Bool(false),
            Some(b'[' | b'{') => Cell::Json(item),
            _ => Cell::Number(item),
        };
        match text_cell(cell, takes)? {
            Some(value) => quoted(&value, out),
            None => out.push_str("NULL"),
        }
    }
    out.push('}');
    Ok(())
}

fn quoted(text: &str, out: &mut String) {
    out.push('"');
    for c in text.chars() {
        if matches!(c, '"' | '\\') {
            out.push('\\');
        }
        out.push(c);
    }
    out.push('"');
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn tabs_newlines_and_backslashes_are_escaped_in_a_text_row() {
        let mut out = Vec::new();
        let row = [Cell::Text("a\tb\\c\nd\r"), Cell::Null, Cell::Json("{\"a\":\"\\n\"}"), Cell::Text("x")];
        let json = ColumnKind::One(Kind::Json);
        text_row(row.into_iter(), &[ColumnKind::Any, ColumnKind::Any, json, json], &mut out).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), "a\\tb\\\\c\\nd\\r\t\\N\t{\"a\":\"\\\\n\"}\t\"x\"\n");
    }

    #[test]
    fn a_json_array_is_encoded_as_a_postgres_array_literal() {
        let array = |json, kind| text_cell(Cell::Json(json), ColumnKind::Array(Some(kind))).map(Option::unwrap);
        let text = Kind::Text { max: None };
        assert_eq!(array(r#"["a \"b\\", null, 1.50, true]"#, text).unwrap(), r#"{"a \"b\\",NULL,"1.50","true"}"#);
        assert_eq!(array("[[1,2],[3,4.0]]", Kind::Int4).unwrap(), r#"{{"1","2"},{"3","4"}}"#);
        assert_eq!(array(r#"[[1],{"a":2}]"#, Kind::Jsonb).unwrap(), r#"{"[1]","{\"a\":2}"}"#);
        assert_eq!(array("[]", text).unwrap(), "{}");
        let noon = text_cell(Cell::Json(r#"["2026-07-01 12:00"]"#), ColumnKind::Array(Some(Kind::TimestampTz)));
        assert_eq!(noon.unwrap().unwrap(), r#"{"2026-07-01 12:00:00+00"}"#);
        assert!(array(r#"[1,"x"]"#, Kind::Int4).unwrap_err().contains("\"x\" is not a 32-bit integer"));
        let integers = ColumnKind::Array(Some(Kind::Int4));
        assert_eq!(text_cell(Cell::Text("{1,2}"), integers).unwrap().unwrap(), "{1,2}");
        assert!(text_cell(Cell::Number("1"), integers).is_err());
        assert_eq!(text_cell(Cell::Json(r#"["::1"]"#), ColumnKind::Array(None)).unwrap().unwrap(), r#"{"::1"}"#);
    }

    #[test]
    fn a_timestamp_in_an_unrecognised_but_plausible_format_is_passed_to_the_server() {
        let time = |text| text_cell(Cell::Text(text), ColumnKind::One(Kind::TimestampTz)).map(Option::unwrap);
        for known in ["2026/07/01 12:00", "Wed, 01 Jul 2026 12:00:00 GMT", "20260701T120000Z", "2026-07-01 2:00 PM"] {
            assert_eq!(time(known).unwrap(), known);
        }
        // Feeds commonly send invalid strings like these, for example for a missing value. They are rejected locally,
        // because that is cheaper than an error from the database server.
        for unfit in ["", "n/a", "0000-00-00 00:00:00", "2026-02-30", "1782907200", "1\0"] {
            assert!(time(unfit).is_err(), "{unfit:?}");
        }
    }

    #[test]
    fn only_an_ambiguous_date_is_left_for_the_server_to_interpret() {
        let takes = ColumnKind::One(Kind::Date);
        let date = |text| text_cell(Cell::Text(text), takes).map(Option::unwrap);
        for (text, sent) in [("05.01.2026", "2026-01-05"), ("13/01/2026", "2026-01-13"), ("05/01/2026", "05/01/2026")] {
            assert_eq!(date(text).unwrap(), sent);
            assert_eq!(ambiguous_date(Cell::Text(text), takes).is_some(), text == sent);
        }
        assert!(date("01.13.2026").unwrap_err().contains("day first"));
    }

    fn any_cell() -> impl Strategy<Value = (u8, String)> {
        prop_oneof![Just((0, String::new())), (Just(1), "\\PC{0,9}"), (Just(2), "[a\t\n\r\\\\]{0,9}")]
    }

    proptest! {
        #[test]
        fn a_text_row_is_one_line_with_one_field_per_cell(row in proptest::collection::vec(any_cell(), 1..6)) {
            let cell = |(kind, text): &(u8, String)| if *kind == 0 { Cell::Null } else { Cell::Text(text.clone().leak()) };
            let row: Vec<Cell<'_>> = row.iter().map(cell).collect();
            let mut out = Vec::new();
            text_row(row.iter().copied(), &vec![ColumnKind::Any; row.len()], &mut out).unwrap();
            prop_assert_eq!(out.iter().position(|b| *b == b'\n'), Some(out.len() - 1));
            let cells: Vec<&[u8]> = out[..out.len() - 1].split(|b| *b == b'\t').collect();
            prop_assert_eq!(cells.len(), row.len());
            for (cell, written) in row.iter().zip(cells) {
                prop_assert_eq!(written == &b"\\N"[..], *cell == Cell::Null, "only NULL is written as the NULL marker");
            }
        }
    }
}
