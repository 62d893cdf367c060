//! Converts a cell to the value of a column, so that all sinks accept the same spellings. A sink only encodes the result.

#![cfg_attr(not(all(feature = "mysql", feature = "s3")), allow(dead_code, reason = "optional sinks use the rest"))]

pub(crate) mod number;
pub(crate) mod round;
pub(crate) mod time;
pub(crate) mod version;

use std::fmt::Display;

use tenure_codec::{
    numbers::settings_for_number,
    record::{Cell, text::json},
};

/// The remedy for a value that is more precise than its column.
pub(crate) const ALLOW_ROUNDING: &str = "set `round: true` on the column to allow that";

/// Returns the error for a cell that is not the `expected` kind of value.
pub(crate) fn is_not(cell: Cell<'_>, expected: &dyn Display) -> String {
    let remedy = if is_empty(cell) { "; set `empty_as_null: true` in the sink to store NULL instead" } else { "" };
    let settings = trimmed_text(cell).and_then(settings_for_number);
    let notation = settings.map(|it| format!("; to read it as a number, give the column {it}")).unwrap_or_default();
    format!("{} is not {expected}{remedy}{notation}", shown(cell))
}

/// Returns whether the cell is stored as NULL. `is_empty_null` is true if the sink has `empty_as_null`, and the column
/// does not hold text.
#[inline]
pub(crate) fn is_null(cell: Cell<'_>, is_empty_null: bool) -> bool {
    matches!(cell, Cell::Null) || is_empty_null && is_empty(cell)
}

/// Returns whether the cell is a string that is empty or only whitespace.
fn is_empty(cell: Cell<'_>) -> bool {
    matches!(cell, Cell::Text(text) if text.trim_ascii().is_empty())
}

/// Formats the start of a cell for an error message.
pub(crate) fn shown(cell: Cell<'_>) -> String {
    let all = json(cell);
    match all.char_indices().nth(60) {
        Some((end, _)) => format!("{}...", &all[..end]),
        None => all.into(),
    }
}

/// Returns the text that a column of a string type stores for the cell.
#[inline]
pub(crate) fn text(cell: Cell<'_>) -> &str {
    match cell {
        Cell::Text(text) | Cell::Number(text) | Cell::Json(text) => text,
        Cell::Bool(true) => "true",
        Cell::Bool(false) => "false",
        Cell::Null => "",
    }
}

/// Like [`str::trim`], but quicker for text that needs no trimming.
#[inline(always)]
fn trim(text: &str) -> &str {
    match text.as_bytes() {
        [b'!'..=b'~', .., b'!'..=b'~'] => text,
        _ => text.trim(),
    }
}

#[inline]
pub(crate) fn trimmed_text(cell: Cell<'_>) -> Option<&str> {
    if let Cell::Text(text) = cell { Some(trim(text)) } else { None }
}

/// Returns the cell's text if it could be a number.
#[inline]
pub(crate) fn digits(cell: Cell<'_>) -> Option<&str> {
    match cell {
        Cell::Number(text) => Some(text),
        Cell::Text(text) => Some(trim(text)),
        Cell::Null | Cell::Bool(_) | Cell::Json(_) => None,
    }
}

pub(crate) fn float(cell: Cell<'_>) -> Option<f64> {
    digits(cell).and_then(double)
}

pub(crate) fn boolean(cell: Cell<'_>) -> Option<bool> {
    if let Cell::Bool(b) = cell {
        return Some(b);
    }
    match digits(cell)?.to_ascii_lowercase().as_str() {
        "true" | "tru" | "tr" | "t" | "yes" | "ye" | "y" | "on" | "1" => Some(true),
        "false" | "fals" | "fal" | "fa" | "f" | "no" | "n" | "off" | "of" | "0" => Some(false),
        _ => None,
    }
}

/// Parses a `double precision` value. A number that is out of range is rejected, as in PostgreSQL. (Rust's parser would
/// return infinity or zero.) Infinity is accepted only if it is spelled out.
pub(crate) fn double(text: &str) -> Option<f64> {
    let number: f64 = text.parse().ok()?;
    if number.is_normal() {
        return Some(number);
    }
    let mantissa = text.split(['e', 'E']).next().unwrap_or_default();
    let is_word = !text.contains(|c: char| c.is_ascii_digit());
    let is_zero = !mantissa.contains(|c: char| matches!(c, '1'..='9'));
    let kept = if number == 0.0 { is_zero } else { number.is_finite() || is_word };
    kept.then_some(number)
}
