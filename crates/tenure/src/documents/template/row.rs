//! One row of a list, and the values of its columns.

use std::collections::BTreeMap;

use serde_json::value::RawValue;
use tenure_connect::rows::within;

/// The columns of a row, not yet parsed.
pub(super) struct Row<'r>(BTreeMap<String, &'r RawValue>);

/// The value of a column.
pub(super) struct Cell {
    /// A number is as it was written, so that no digit is lost.
    pub(super) text: String,
    /// A number that other programs write in other ways, such as `7.50` or `1e21`.
    pub(super) is_float: bool,
}

impl<'r> Row<'r> {
    /// None if it is no object.
    pub(super) fn of(json: &'r RawValue) -> Option<Row<'r>> {
        serde_json::from_str(json.get()).ok().map(Row)
    }

    /// The value at `name` or `/name/pointer`; none if there is nothing, or null.
    pub(super) fn get(&self, column: &str) -> Result<Option<Cell>, String> {
        let (name, pointer) = split(column);
        let Some(json) = self.column(&name)?.and_then(|value| within(value, pointer)) else { return Ok(None) };
        let json = json.get();
        let cell = match json.as_bytes().first() {
            Some(b'n') | None => return Ok(None),
            Some(b'{' | b'[') => {
                return Err(format!("{column} holds several values; point to one, as in ${{/{name}/0}}"));
            }
            Some(b'"') => {
                let text = serde_json::from_str(json).map_err(|_| format!("{column} holds half a character"))?;
                Cell { text, is_float: false }
            }
            Some(b't' | b'f') => Cell { text: json.to_owned(), is_float: false },
            Some(_) => {
                // Exports write a port as 9001.0. A double holds fifteen digits exactly.
                let number = json.strip_suffix(".0").filter(|whole| whole.len() <= 15).unwrap_or(json);
                Cell { text: number.to_owned(), is_float: number.contains(['.', 'e', 'E']) }
            }
        };
        // With a line break a row could speak to the upstream in our name.
        if cell.text.contains(char::is_control) {
            return Err(format!("{column} holds a control character, such as a line break"));
        }
        Ok(Some(cell))
    }

    /// Databases and spreadsheets change the case of names.
    fn column(&self, name: &str) -> Result<Option<&'r RawValue>, String> {
        if let Some(value) = self.0.get(name) {
            return Ok(Some(value));
        }
        let mut alike = self.0.iter().filter(|(known, _)| known.eq_ignore_ascii_case(name));
        match (alike.next(), alike.next()) {
            (Some((one, _)), Some((other, _))) => Err(format!("{name} may be the column {one} or {other}")),
            (found, _) => Ok(found.map(|(_, value)| *value)),
        }
    }
}

/// The column's name, and the pointer within its value.
fn split(column: &str) -> (String, &str) {
    let Some(path) = column.strip_prefix('/') else { return (column.to_owned(), "") };
    let (name, pointer) = path.split_at(path.find('/').unwrap_or(path.len()));
    (name.replace("~1", "/").replace("~0", "~"), pointer)
}

/// True if `column` is `whole`, or lies within it.
pub(super) fn is_within(column: &str, whole: &str) -> bool {
    let ((name, pointer), (whole_name, whole_pointer)) = (split(column), split(whole));
    name.eq_ignore_ascii_case(&whole_name) && format!("{pointer}/").starts_with(&format!("{whole_pointer}/"))
}
