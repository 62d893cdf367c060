//! Reads an array from a row's column.

use std::borrow::Cow;

use serde_json::value::RawValue;

use crate::list::elements;

/// Maximum number of elements in an array, so that one row cannot use up the limits of the entire list.
const MAX_ELEMENTS: usize = 10_000;

/// Returns the elements of the array in `column`, or `None` if `json` is not an array. The array may be written as JSON
/// inside a string, because CSV and some databases have no other way to hold one.
///
/// # Errors
/// Fails if the array is too long, or if a string starts like an array but is not valid JSON.
pub(super) fn parse<'j>(column: &str, json: &'j RawValue) -> Result<Option<Vec<Cow<'j, RawValue>>>, String> {
    let text = serde_json::from_str::<String>(json.get()).ok().filter(|text| text.trim_start().starts_with('['));
    let found: Option<Vec<Cow<'j, RawValue>>> = match text {
        Some(text) => {
            let array: &RawValue = serde_json::from_str(&text)
                .map_err(|error| format!("{column} starts like a JSON array, but is not valid JSON: {error}"))?;
            elements(array.get(), MAX_ELEMENTS).map(|all| all.into_iter().map(|it| Cow::Owned(it.to_owned())).collect())
        }
        None => elements(json.get(), MAX_ELEMENTS).map(|all| all.into_iter().map(Cow::Borrowed).collect()),
    };
    if found.as_ref().is_some_and(|all| all.len() > MAX_ELEMENTS) {
        return Err(format!("{column} has more than {MAX_ELEMENTS} elements; divide them between several rows"));
    }
    Ok(found)
}
