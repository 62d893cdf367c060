//! Decides whether a row meets the conditions of a `where`.

use super::row::Row;
use crate::{flow::spec::Values, load::diagnosis};

/// Returns whether the row has an accepted value in every column of `conditions`.
///
/// # Errors
/// Fails if a column cannot be read, or must be a boolean and is not.
pub(super) fn selects<'c>(
    conditions: impl IntoIterator<Item = (&'c String, &'c Values)>,
    row: &Row<'_>,
) -> Result<bool, String> {
    let mut unclear = None;
    for (column, values) in conditions {
        let cell = row.get(column)?;
        if cell.as_ref().is_some_and(|cell| cell.had_point_zero && values.include(Some(&format!("{}.0", cell.text)))) {
            continue;
        }
        let text = cell.map(|cell| cell.text);
        let truth = text.as_deref().and_then(diagnosis::parse_bool).map(|truth| truth.to_string());
        if values.include(text.as_deref()) || truth.as_ref().is_some_and(|truth| values.include(Some(truth))) {
            continue;
        }
        if truth.is_some() || text.is_none_or(|text| text.is_empty()) || !values.are_booleans() {
            return Ok(false);
        }
        unclear = Some(column);
    }
    if let Some(column) = unclear {
        return Err(format!("{column} is neither true (t, yes, y, 1) nor false (f, no, n, 0)"));
    }
    Ok(true)
}
