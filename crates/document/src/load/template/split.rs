//! Validates a row whose list the catalog's `split` will divide among several flows.

use std::cmp::Reverse;

use crate::{
    catalog::{ListSplit, as_later_part, part_id},
    flow::{Document, spec::Param},
    list::MAX_LIST_ROWS,
};

/// Returns the largest flow that the row can have. If that flow is valid, all of them are, however the list is divided.
///
/// # Errors
/// Fails if the row's ID is not suitable for a catalog with `split`.
pub(super) fn largest_part(split: &ListSplit, row: &Document) -> Result<Document, String> {
    if as_later_part(&row.id).is_some() {
        return Err(format!("id: {} ends like the IDs that `split` creates; give the row another ID", row.id));
    }
    let mut part = row.clone();
    if let Some(Param::List(items)) = part.params.get_mut(&split.param) {
        items.sort_by_cached_key(|item| Reverse(serde_json::to_vec(item).map_or(0, |json| json.len())));
        items.truncate(split.max as usize);
        let too_long =
            |_| "id: is too long for the suffix that `split` adds, such as .part2; shorten the ID".to_owned();
        part.id = part_id(&row.id, MAX_LIST_ROWS as u32).map_err(too_long)?;
    }
    Ok(part)
}
