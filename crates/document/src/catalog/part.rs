//! The IDs of the flows among which `split` divides a row.

use crate::id::{BadName, FlowId};

/// The text between a row's ID and the number of a part. The first part has just the row's ID, so that a flow keeps its
/// position when its catalog starts to use `split`.
pub const PART_MARK: &str = ".part";

/// Returns the ID of a row's part. Numbers start at 1.
///
/// # Errors
/// Fails if the ID is too long.
pub fn part_id(row: &FlowId, number: u32) -> Result<FlowId, BadName> {
    if number == 1 { Ok(row.clone()) } else { FlowId::new(&format!("{row}{PART_MARK}{number}")) }
}

/// Returns the row's ID and the part's number, if `id` has the form of any part but the first.
pub fn as_later_part(id: &FlowId) -> Option<(FlowId, u32)> {
    let (row, digits) = id.as_str().rsplit_once(PART_MARK)?;
    let number = digits.parse().ok().filter(|number| *number > 1 && !digits.starts_with('0'))?;
    Some((FlowId::new(row).ok()?, number))
}
