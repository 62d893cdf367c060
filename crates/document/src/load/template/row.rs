//! One row read from a catalog's source, and access to the values of its columns.

use std::{cell, collections::BTreeMap};

use serde_json::value::RawValue;

use crate::{
    flow::spec::MAX_DOCUMENT_BYTES,
    list::{at_pointer, folded, members},
};

/// The result of [`Row::find`] for each column that a catalog reads from the enclosing row, such as `^/slug`.
pub(super) type EnclosingValues<'r> = BTreeMap<&'r str, Result<Option<&'r RawValue>, String>>;

/// The columns of a row, as unparsed JSON.
#[derive(Default)]
pub(super) struct Row<'r> {
    columns: BTreeMap<String, &'r RawValue>,
    enclosing: Option<&'r EnclosingValues<'r>>,
    /// Total bytes of the values read so far. The total is limited, because a template that repeats one long value
    /// could otherwise produce a huge document.
    used: cell::Cell<usize>,
}

/// The value of a column.
pub(super) struct Cell {
    /// The value as written, except that a trailing `.0` is removed from an integer.
    pub(super) text: String,
    /// Whether the value is an integer that was written with `.0`.
    pub(super) had_point_zero: bool,
    /// Whether the value is a number with an exponent, such as `1e21`. Such a number has probably been rounded.
    pub(super) has_exponent: bool,
}

impl Cell {
    /// Reads a single value, or returns `None` if it is null. `column` is its name, for errors.
    pub(super) fn of(column: &str, json: &RawValue) -> Result<Option<Cell>, String> {
        let json = json.get();
        let plain = |text| Cell { text, had_point_zero: false, has_exponent: false };
        let cell = match json.as_bytes().first() {
            Some(b'n') | None => return Ok(None),
            Some(b'{' | b'[') => {
                let slash = if in_enclosing_row(column).unwrap_or(column).starts_with('/') { "" } else { "/" };
                return Err(format!(
                    "{column} is a list or an object; point to a single value in it, as in ${{{slash}{column}/0}}"
                ));
            }
            Some(b'"') => {
                let text = serde_json::from_str(json)
                    .map_err(|_| format!("{column} contains an unpaired UTF-16 surrogate"))?;
                plain(text)
            }
            Some(b't' | b'f') => plain(json.to_owned()),
            Some(_) => {
                // Remove a trailing `.0`, because exported data often writes integers that way, such as 9001.0 for a
                // port. Keep the `.0` if the number has more than fifteen digits, because it may be a rounded
                // floating-point value.
                let number = json.strip_suffix(".0").filter(|whole| whole.len() <= 15).unwrap_or(json);
                Cell {
                    text: number.to_owned(),
                    had_point_zero: number != json,
                    has_exponent: number.contains(['e', 'E']),
                }
            }
        };
        Ok(Some(cell))
    }
}

impl<'r> Row<'r> {
    /// Creates a row from a JSON object. Returns `None` for any other JSON value.
    pub(super) fn of(json: &'r RawValue) -> Option<Row<'r>> {
        members(json).map(|columns| Row { columns, ..Row::default() })
    }

    /// Gives the row access to the columns of its enclosing row.
    pub(super) fn within(self, enclosing: &'r EnclosingValues<'r>) -> Row<'r> {
        Row { enclosing: Some(enclosing), ..self }
    }

    /// Returns the JSON at `name`, `/name/pointer` or `^/name/pointer`.
    pub(super) fn find(&self, column: &str) -> Result<Option<&'r RawValue>, String> {
        if let Some(found) = self.enclosing.and_then(|values| values.get(column)) {
            return found.clone();
        }
        let (name, pointer) = split(column);
        Ok(self.column(&name)?.and_then(|value| at_pointer(value, pointer)))
    }

    /// Returns the value at `name` or `/name/pointer`, or `None` if it is missing or null.
    pub(super) fn get(&self, column: &str) -> Result<Option<Cell>, String> {
        let cell = self.get_unchecked(column)?;
        // A line break would let a row inject its own commands into the messages sent upstream.
        if cell.as_ref().is_some_and(|cell| cell.text.contains(char::is_control)) {
            return Err(format!("{column} contains a control character, such as a line break"));
        }
        Ok(cell)
    }

    /// Returns a column's value without checking it for control characters, which [`Row::get`] rejects. Do not put the
    /// result into a document.
    pub(super) fn get_unchecked(&self, column: &str) -> Result<Option<Cell>, String> {
        self.read(column)?.map_or(Ok(None), |json| Cell::of(column, json))
    }

    /// Like [`Row::find`], but counts the value towards the size of the document.
    pub(super) fn read(&self, column: &str) -> Result<Option<&'r RawValue>, String> {
        let Some(json) = self.find(column)? else { return Ok(None) };
        self.used.set(self.used.get() + json.get().len());
        if self.used.get() > 8 * MAX_DOCUMENT_BYTES {
            return Err(format!("{column} makes the document longer than {} KiB", MAX_DOCUMENT_BYTES >> 10));
        }
        Ok(Some(json))
    }

    /// Looks a column up by name, ignoring case if there is no exact match, because databases and spreadsheets change
    /// the case of names.
    fn column(&self, name: &str) -> Result<Option<&'r RawValue>, String> {
        if let Some(value) = self.columns.get(name) {
            return Ok(Some(value));
        }
        let mut alike = self.columns.iter().filter(|(known, _)| is_same_name(known, name));
        match (alike.next(), alike.next()) {
            (Some((one, _)), Some((other, _))) => {
                Err(format!("{name} is ambiguous: it matches both the columns {one} and {other}"))
            }
            (found, _) => Ok(found.map(|(_, value)| *value)),
        }
    }
}

fn is_same_name(one: &str, other: &str) -> bool {
    if one.is_ascii() && other.is_ascii() { one.eq_ignore_ascii_case(other) } else { folded(one) == folded(other) }
}

/// Splits a column reference into the column's name and a JSON pointer into its value.
fn split(column: &str) -> (String, &str) {
    let Some(path) = column.strip_prefix('/') else { return (column.to_owned(), "") };
    let (name, pointer) = path.split_at(path.find('/').unwrap_or(path.len()));
    (name.replace("~1", "/").replace("~0", "~"), pointer)
}

/// If `column` has the form `^/name`, which refers to the enclosing row in a catalog with `each`, returns `/name`.
pub(super) fn in_enclosing_row(column: &str) -> Option<&str> {
    column.strip_prefix('^').filter(|pointer| pointer.starts_with('/'))
}

/// Returns whether `column` refers to `parent` or to a value inside it.
pub(super) fn is_within(column: &str, parent: &str) -> bool {
    let (column, parent) = in_enclosing_row(column).zip(in_enclosing_row(parent)).unwrap_or((column, parent));
    let ((name, pointer), (parent_name, parent_pointer)) = (split(column), split(parent));
    is_same_name(&name, &parent_name) && format!("{pointer}/").starts_with(&format!("{parent_pointer}/"))
}
