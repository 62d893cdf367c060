//! Divides a row's long list among several flows, called parts.
//!
//! Each part has its own position, and the parts of a row are not changed at the same moment. An item that moved between
//! two existing parts could therefore lose or repeat records. So the stored flows are the record of the assignment, and
//! these rules apply:
//!
//! - An item stays on the part that has it. If several have it, the first one keeps it.
//! - A new item goes to the first part with room, or else to a new part.
//! - An item that no longer fits, because `max` was lowered, goes to a new part. The reconciler creates flows before it
//!   changes any, so the new part has the item before the old part loses it.
//! - A new part does not get the number of a removed one, because the sink still has a position under that ID.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::{
    catalog::{BadRow, ListSplit, PART_MARK, as_later_part, part_id},
    flow::{
        Document,
        spec::{Param, ParamItem},
    },
    id::FlowId,
};

use super::CatalogSync;
use crate::{cluster_state::ClusterState, store_entry::Flow};

/// A higher number comes from an ID that a user has chosen. Counting on from it could use up all numbers.
const MAX_RETIRED_NUMBER: u32 = 1_000_000_000;

/// Returns the ID of the row that a part belongs to.
pub(super) fn row_of(part: &FlowId) -> FlowId {
    as_later_part(part).map_or_else(|| part.clone(), |(row, _)| row)
}

/// Removes all parts of a row from `flows`, and returns how many there were.
pub(super) fn remove_parts(flows: &mut BTreeMap<FlowId, Box<Document>>, row: &FlowId) -> usize {
    let prefix = format!("{row}{PART_MARK}");
    let from_prefix = FlowId::new(&prefix).into_iter().flat_map(|start| flows.range(start..)).map(|(id, _)| id);
    let later = from_prefix.take_while(|id| id.as_str().starts_with(&prefix)).filter(|id| row_of(id) == *row);
    let parts: Vec<FlowId> = later.chain([row]).cloned().collect();
    parts.iter().filter_map(|id| flows.remove(id)).count()
}

/// Returns the existing flows of a row by their numbers. Those of another catalog count too, because they keep their
/// items when they are handed over.
pub(super) fn stored_parts<'s>(state: &'s ClusterState, row: &FlowId) -> BTreeMap<u32, &'s Flow> {
    let prefix = format!("{row}{PART_MARK}");
    let from_prefix = FlowId::new(&prefix).into_iter().flat_map(|start| state.flows.range(start..));
    let later = from_prefix
        .take_while(|(id, _)| id.as_str().starts_with(&prefix))
        .filter_map(|(id, flow)| as_later_part(id).filter(|(owner, _)| owner == row).map(|(_, number)| (number, flow)));
    state.flows.get(row).map(|flow| (1, flow)).into_iter().chain(later).map(|(n, flow)| (n, &*flow.value)).collect()
}

/// Notes the numbers of the parts among the `removed` flows, so that no new part gets them.
pub(super) fn retire(sync: &mut CatalogSync, removed: &[FlowId], is_split: bool, state: &ClusterState) {
    // A catalog that no longer has `split` removes a row's later parts, and keeps the first.
    let parts = removed.iter().filter_map(as_later_part).filter(|(row, _)| is_split || state.flows.contains_key(row));
    let highest = parts.map(|(_, number)| number).filter(|number| *number <= MAX_RETIRED_NUMBER).max();
    sync.retired_part = sync.retired_part.max(highest);
}

/// Returns the flows for a row whose document has the complete list. An empty list has no flows, and a document without
/// the list stays as it is.
///
/// # Errors
/// Fails if the ID of a part is too long.
pub fn divide(split: &ListSplit, mut row: Document, state: &ClusterState) -> Result<Vec<Document>, BadRow> {
    let Some(Param::List(items)) = row.params.get_mut(&split.param) else { return Ok(vec![row]) };
    let items = std::mem::take(items);
    let document = |(number, items): (u32, Vec<ParamItem>)| -> Result<Document, BadRow> {
        let id = part_id(&row.id, number).map_err(|error| BadRow::of(row.id.clone(), error.to_string()))?;
        let mut part = Document { id, ..row.clone() };
        part.params.insert(split.param.clone(), Param::List(items));
        Ok(part)
    };
    // A row can move between catalogs, so the removals of all of them count.
    let retired = state.syncs.values().filter_map(|sync| sync.value.retired_part).max().unwrap_or(1);
    let parts = assign(split, &items, &stored_parts(state, &row.id), retired);
    parts.into_iter().filter(|(_, items)| !items.is_empty()).map(document).collect()
}

/// New parts get numbers above `retired`. Only a row that has no parts gets the first one.
fn assign(
    split: &ListSplit,
    items: &[ParamItem],
    stored: &BTreeMap<u32, &Flow>,
    retired: u32,
) -> BTreeMap<u32, Vec<ParamItem>> {
    let max = split.max.max(1) as usize;
    // Items are compared as text, so that an item stays where it is if the list changes 7 to "7".
    let mut unplaced = BTreeMap::from_iter(items.iter().map(|item| (item.to_string(), item)));
    let (mut parts, mut subscribed) = (BTreeMap::new(), BTreeSet::new());
    for (number, flow) in stored.iter().filter(|(_, flow)| !flow.forget) {
        let own = flow.document.params.get(&split.param).and_then(Param::items).unwrap_or_default();
        let own = Vec::from_iter(own.iter().map(ToString::to_string));
        parts.insert(*number, Vec::from_iter(own.iter().filter_map(|item| unplaced.remove(item)).take(max).cloned()));
        subscribed.extend(own);
    }
    let rest = items.iter().filter_map(|item| unplaced.remove(&item.to_string())).cloned();
    let (mut for_new_parts, added): (Vec<_>, Vec<_>) = rest.partition(|item| subscribed.contains(&item.to_string()));

    // A part that is still being removed cannot be created yet. Only new items may wait for that.
    let may_wait = for_new_parts.is_empty();
    let mut added = added.into_iter();
    for part in parts.values_mut() {
        part.extend(added.by_ref().take(max - part.len()));
    }
    for_new_parts.extend(added);
    let numbers = parts.is_empty().then_some(1).into_iter().chain(retired + 1..);
    let free = numbers.filter(|number| stored.get(number).is_none_or(|flow| flow.forget && may_wait));
    parts.extend(free.zip(for_new_parts.chunks(max).map(<[_]>::to_vec)));
    parts
}

#[cfg(test)]
mod tests;
