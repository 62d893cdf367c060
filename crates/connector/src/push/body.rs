//! Encodes records as the body of a request.

use bytes::Bytes;
use tenure_codec::record::{
    Cell, Row, Rows,
    text::{json, readable},
};

/// Encodes one record per line. Line breaks inside a record, which JSON allows between tokens, become spaces.
pub(super) fn lines(rows: &Rows) -> Bytes {
    let mut body = Vec::with_capacity(rows.weight());
    for record in rows.iter().map(|row| readable(&[], row.iter())) {
        body.extend(record.bytes().map(|byte| if byte == b'\n' { b' ' } else { byte }));
        body.push(b'\n');
    }
    body.into()
}

/// Encodes the records as a JSON array. The body is empty if there are no records.
pub(super) fn array(rows: &Rows) -> Bytes {
    let mut body = String::with_capacity(rows.weight());
    for row in rows.iter() {
        body.push(if body.is_empty() { '[' } else { ',' });
        body.push_str(&json(entire_record(row)));
    }
    if !body.is_empty() {
        body.push(']');
    }
    body.into()
}

/// Encodes one record as JSON.
pub(super) fn record(row: Row<'_>) -> Bytes {
    json(entire_record(row)).into_owned().into()
}

/// An `http` sink has no columns, so the only cell of a row is the entire record.
fn entire_record(row: Row<'_>) -> Cell<'_> {
    row.cell(0)
}
