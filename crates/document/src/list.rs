//! Holds a catalog's rows as JSON text. This takes a fraction of the memory of parsed values, and keeps numbers exactly
//! as they were written.

pub mod csv;
pub mod text;
mod yaml;

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserializer as _, Serialize,
    de::{Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor},
};
use serde_json::value::{RawValue, to_raw_value};

use crate::catalog::{ListError, RowFormat};

pub use self::yaml::{SyntaxCause, cause_of_error as cause_of_yaml_error};

/// Maximum number of rows in a catalog.
pub const MAX_LIST_ROWS: usize = 100_000;
/// Maximum total size of a catalog's rows, in bytes of JSON.
pub const MAX_LIST_BYTES: usize = 64 * 1024 * 1024;

/// Maximum number of columns in a row.
pub const MAX_LIST_COLUMNS: usize = 100_000;

/// The rows returned by one read of a catalog's source.
#[derive(Default)]
pub struct RowList {
    rows: Vec<Box<RawValue>>,
    bytes: usize,
    /// The format of the text that the rows were parsed from, if they came from text.
    pub format: Option<RowFormat>,
}

impl RowList {
    /// Returns the rows in order.
    pub fn rows(&self) -> &[Box<RawValue>] {
        &self.rows
    }

    /// Adds a row.
    ///
    /// # Errors
    /// Fails if the list now exceeds its row or size limit.
    pub fn push(&mut self, row: &(impl Serialize + ?Sized)) -> Result<(), ListError> {
        let row = to_raw_value(row).map_err(|error| error.to_string())?;
        self.bytes += row.get().len();
        self.rows.push(row);
        self.check_limits()
    }

    /// Adds the rows of another page.
    pub fn append(&mut self, page: RowList) -> Result<(), ListError> {
        self.bytes += page.bytes;
        self.rows.extend(page.rows);
        self.format = page.format;
        self.check_limits()
    }

    fn check_limits(&self) -> Result<(), ListError> {
        if self.rows.len() > MAX_LIST_ROWS {
            return Err(too_many_rows());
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

pub(crate) fn too_many_rows() -> ListError {
    ListError(format!("the list has more than {MAX_LIST_ROWS} rows; split it into several catalogs"))
}

/// Fails if a list of this size exceeds [`MAX_LIST_BYTES`].
pub fn check_length(bytes: usize) -> Result<(), ListError> {
    if bytes > MAX_LIST_BYTES {
        return Err(ListError(format!(
            "the list is larger than {} MiB; leave out columns, or split it into several catalogs",
            MAX_LIST_BYTES >> 20
        )));
    }
    Ok(())
}

/// Returns the part of `value` that a JSON pointer (RFC 6901) refers to.
pub fn at_pointer<'v>(value: &'v RawValue, pointer: &str) -> Option<&'v RawValue> {
    pointer.split('/').skip(1).try_fold(value, |value, part| {
        if value.get().starts_with('[') {
            return elements(value.get(), MAX_LIST_ROWS)?.get(part.parse::<usize>().ok()?).copied();
        }
        members(value)?.remove(&part.replace("~1", "/").replace("~0", "~"))
    })
}

/// Returns the elements of a JSON array, or `None` if `json` is not an array. At most `limit + 1` elements are
/// returned, so that the caller can detect that the limit was exceeded.
pub fn elements(json: &str, limit: usize) -> Option<Vec<&RawValue>> {
    struct First(usize);

    impl<'j> Visitor<'j> for First {
        type Value = Vec<&'j RawValue>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an array")
        }

        fn visit_seq<A: SeqAccess<'j>>(self, mut all: A) -> Result<Self::Value, A::Error> {
            let first = std::iter::from_fn(|| all.next_element().transpose())
                .take(self.0.saturating_add(1))
                .collect::<Result<Vec<_>, _>>()?;
            while first.len() > self.0 && all.next_element::<IgnoredAny>()?.is_some() {}
            Ok(first)
        }
    }

    serde_json::Deserializer::from_str(json).deserialize_seq(First(limit)).ok()
}

/// Returns the members of a JSON object. Returns `None` if `json` is not an object or has more than
/// [`MAX_LIST_COLUMNS`] members.
pub fn members(json: &RawValue) -> Option<BTreeMap<String, &RawValue>> {
    struct Members;

    impl<'j> Visitor<'j> for Members {
        type Value = BTreeMap<String, &'j RawValue>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'j>>(self, mut all: A) -> Result<Self::Value, A::Error> {
            let mut members = BTreeMap::new();
            while let Some((name, value)) = all.next_entry()? {
                if members.insert(name, value).is_none() && members.len() > MAX_LIST_COLUMNS {
                    return Err(A::Error::custom("too many members"));
                }
            }
            Ok(members)
        }
    }

    serde_json::Deserializer::from_str(json.get()).deserialize_map(Members).ok()
}

/// Case-folds a column name, because databases and spreadsheets often change the case of names.
pub fn folded(name: &str) -> String {
    name.to_uppercase().to_lowercase()
}

/// Converts an unquoted CSV or YAML value to JSON. An integer becomes a JSON number, and any other value becomes a
/// string, exactly as written.
///
/// Both `101` and `101.0` count as integers. Export tools write either form, and a row must produce the same flow
/// whichever tool or format was used.
fn unquoted_value(text: &str) -> String {
    let digits = text.strip_suffix(".0").unwrap_or(text);
    let digits = digits.strip_prefix('-').unwrap_or(digits);
    let is_integer =
        digits == "0" || !digits.is_empty() && !digits.starts_with('0') && digits.bytes().all(|b| b.is_ascii_digit());
    if is_integer { text.to_owned() } else { serde_json::Value::from(text).to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_exceeds_the_row_or_byte_limit_is_rejected() {
        let mut many = RowList::default();
        assert_eq!((0..).find(|row| many.push(row).is_err()), Some(MAX_LIST_ROWS));
        many.rows.truncate(MAX_LIST_ROWS);
        let mut pages = RowList::default();
        assert!(pages.push(&1).is_ok() && pages.append(many).unwrap_err().0.contains("100000 rows"));
        let mut long = RowList { rows: Vec::new(), bytes: MAX_LIST_BYTES - 1, format: None };
        assert!(long.push(&1).is_ok() && long.push(&1).unwrap_err().0.contains("64 MiB"));
    }
}
