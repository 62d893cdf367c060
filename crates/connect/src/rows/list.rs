//! Rows as JSON text: a fraction of the memory of parsed ones, and numbers stay as they were written.

use std::collections::HashMap;

use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

/// A list has so many rows at most ...
pub const ROWS_MAX: usize = 100_000;
/// ... and so many bytes of JSON.
pub const BYTES_MAX: usize = 64 * 1024 * 1024;

/// The rows of one read.
#[derive(Default)]
pub struct RowList {
    rows: Vec<Box<RawValue>>,
    bytes: usize,
}

impl RowList {
    /// The rows, in their order.
    pub fn rows(&self) -> &[Box<RawValue>] {
        &self.rows
    }

    /// Adds a row.
    ///
    /// # Errors
    /// The list is too long now.
    pub fn push(&mut self, row: &(impl Serialize + ?Sized)) -> Result<(), String> {
        let row = to_raw_value(row).map_err(|error| error.to_string())?;
        self.bytes += row.get().len();
        self.rows.push(row);
        if self.rows.len() > ROWS_MAX {
            return Err(format!("the list has more than {ROWS_MAX} rows; split it into several catalogs"));
        }
        check_length(self.bytes)
    }
}

impl IntoIterator for RowList {
    type Item = Box<RawValue>;
    type IntoIter = std::vec::IntoIter<Box<RawValue>>;

    fn into_iter(self) -> Self::IntoIter {
        self.rows.into_iter()
    }
}

pub(super) fn check_length(bytes: usize) -> Result<(), String> {
    if bytes > BYTES_MAX {
        return Err(format!("the list is longer than {} MiB; leave out columns, or split it", BYTES_MAX >> 20));
    }
    Ok(())
}

/// What a JSON pointer (RFC 6901) finds in a value.
pub fn within<'v>(value: &'v RawValue, pointer: &str) -> Option<&'v RawValue> {
    pointer.split('/').skip(1).try_fold(value, |value, part| {
        if value.get().starts_with('[') {
            return serde_json::from_str::<Vec<&RawValue>>(value.get()).ok()?.get(part.parse::<usize>().ok()?).copied();
        }
        let mut members: HashMap<String, &RawValue> = serde_json::from_str(value.get()).ok()?;
        members.remove(&part.replace("~1", "/").replace("~0", "~"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_ends_at_its_limits() {
        let mut many = RowList::default();
        assert_eq!((0..).find(|row| many.push(row).is_err()), Some(ROWS_MAX));
        let mut long = RowList { rows: Vec::new(), bytes: BYTES_MAX - 1 };
        assert!(long.push(&1).is_ok() && long.push(&1).unwrap_err().contains("64 MiB"));
    }
}
