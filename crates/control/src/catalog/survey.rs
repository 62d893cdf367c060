//! Compares a catalog's listing with the existing flows.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::{
    catalog::{BadRow, as_later_part},
    flow::Document,
    id::FlowId,
};

use super::{CatalogSync, ChangedFields, Listing, MIN_TOLERATED, Owner, split, waves::interrupts};
use crate::{cluster_state::ClusterState, store_entry::Flow};

/// If more than one in this many catalog rows is bad, the fault probably lies in the catalog's template or source
/// rather than in individual rows.
const BAD_ONE_IN: usize = 5;
/// A catalog's template and source are assumed to be correct if at most one in this many existing flows lacks a valid
/// catalog row.
const LOST_ONE_IN: usize = 10;
/// Maximum number of flows in [`CatalogSync::keeps_positions_of`].
const MAX_UNREACHED_FLOWS: usize = 256;

/// The changes needed to make the flows match one read of a catalog. Rows whose flows are already up to date are
/// counted but not listed.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Survey {
    /// How many rows there are, bad ones included. A row that `split` divides counts once for each of its flows.
    pub rows: usize,
    /// The rows that need a new flow, because their flow does not exist or is being removed.
    pub new: BTreeMap<FlowId, Box<Document>>,
    /// The rows whose existing flow must be updated. Either the flow's document has changed, or the catalog is taking
    /// ownership of the flow.
    pub changed: BTreeMap<FlowId, Box<Document>>,
    /// The catalog's invalid rows. Their flows are left unchanged.
    pub bad: Vec<BadRow>,
    /// The catalog's flows that no longer have a row in the catalog.
    pub missing: Vec<FlowId>,
    /// How many flows the catalog has.
    pub owned: usize,
    /// Notices for the user that concern the whole catalog rather than one row.
    pub notices: Vec<String>,
    /// For each change that would interrupt a running flow, the document fields that it changes.
    pub(super) fields: BTreeMap<FlowId, ChangedFields>,
    /// The rows whose flows belong to another catalog. These rows count as bad until the flow is handed over. The value
    /// is the row's flow document, or `None` if the row is also invalid.
    pub(super) claimed: BTreeMap<FlowId, Option<Box<Document>>>,
    /// The catalog's existing flows that have no valid row.
    lost: Vec<FlowId>,
    /// Whether the catalog has `split`.
    is_split: bool,
    /// The rows with a part that cannot be written. Until the next read, their parts are neither changed nor removed,
    /// because they may have items that were meant for that part.
    held_rows: BTreeSet<FlowId>,
    /// See [`Listing::may_be_misread`].
    pub(super) may_be_misread: bool,
}

impl Survey {
    /// Returns the new documents of the flows whose change may concern one of `fields`.
    pub fn changed_in<'s>(&'s self, fields: &'s ChangedFields) -> impl Iterator<Item = &'s Document> {
        let is_concerned = |id: &FlowId| self.fields.get(id).is_none_or(|own| own.overlaps(fields));
        self.changed.iter().filter(move |(id, _)| is_concerned(id)).map(|(_, document)| &**document)
    }

    /// Compares a listing of the catalog `owner` with the flows in `state`.
    pub fn of(mut listing: Listing, owner: &Owner, adopt: bool, state: &ClusterState) -> Survey {
        let is_split = listing.split.is_some();
        listing.divide(state);
        let owned = || state.flows.iter().filter(|(_, flow)| is_kept_by(&flow.value, owner)).map(|(id, _)| id);
        let is_listed = |id: &FlowId| listing.has(id) || listing.resembled.contains(id);
        let is_of_another = |id: &FlowId| {
            let flow = state.flows.get(id).filter(|flow| !flow.value.forget);
            flow.and_then(|flow| state.owner_of(&flow.value)).is_some_and(|other| other != owner)
        };
        let mut survey = Survey {
            rows: listing.good.len() + listing.bad.len(),
            missing: owned().filter(|id| !is_listed(id)).cloned().collect(),
            owned: owned().count(),
            lost: owned().filter(|id| !listing.good.contains_key(*id)).cloned().collect(),
            claimed: listing.bad_ids.into_iter().filter(is_of_another).map(|id| (id, None)).collect(),
            bad: listing.bad,
            notices: listing.notices,
            is_split,
            may_be_misread: listing.may_be_misread,
            ..Survey::default()
        };
        for (id, document) in listing.good {
            let Some(flow) = state.flows.get(&id).map(|flow| &*flow.value).filter(|flow| !flow.forget) else {
                survey.new.insert(id, document);
                continue;
            };
            if let Some(why) = ownership_conflict(flow, owner, adopt, state) {
                survey.claimed.extend(is_of_another(&id).then(|| (id.clone(), Some(document))));
                survey.bad.push(BadRow::of(id, why));
            } else if flow.document != *document || !is_kept_by(flow, owner) {
                survey.add_change(&flow.document, document);
            }
        }
        if is_split {
            survey.hold_rows_with_conflicts(owner, adopt, state);
        }
        survey
    }

    /// Creates no new parts for a row if the catalog may not change one of the row's existing parts. That flow would
    /// keep its items, so they would be read twice.
    fn hold_rows_with_conflicts(&mut self, owner: &Owner, adopt: bool, state: &ClusterState) {
        let reported: BTreeSet<FlowId> = self.bad.iter().filter_map(|row| row.flow.clone()).collect();
        for row in BTreeSet::from_iter(self.new.keys().map(split::row_of)) {
            let mut parts = split::stored_parts(state, &row).into_values().filter(|flow| !flow.forget);
            let conflict = parts.find_map(|flow| Some((flow, ownership_conflict(flow, owner, adopt, state)?)));
            let Some((flow, why)) = conflict else { continue };
            if !reported.contains(&flow.document.id) {
                self.bad.push(BadRow::of(flow.document.id.clone(), why));
                self.rows += 1;
            }
            self.rows -= split::remove_parts(&mut self.new, &row);
            self.hold_row_of(&flow.document.id);
        }
    }

    /// Makes a row bad because its flow cannot be written.
    pub(super) fn reject_row(&mut self, row: BadRow) {
        if let Some(id) = &row.flow {
            self.new.remove(id);
            self.changed.remove(id);
            self.hold_row_of(id);
            if let Some(document) = self.claimed.get_mut(id) {
                *document = None;
                self.bad.retain(|known| known.flow != row.flow);
            }
        }
        self.bad.push(row);
    }

    /// Holds the changes and removals of all parts of the row that the flow `id` belongs to.
    fn hold_row_of(&mut self, id: &FlowId) {
        if self.is_split {
            let row = split::row_of(id);
            split::remove_parts(&mut self.changed, &row);
            self.held_rows.insert(row);
        } else {
            // The row may still have later parts from the time when the catalog had `split`.
            self.held_rows.insert(id.clone());
        }
    }

    /// True if the flow is a part of a row whose changes and removals are held.
    pub(super) fn is_held(&self, id: &FlowId) -> bool {
        self.held_rows.contains(&split::row_of(id))
    }

    /// Returns the documents of the flows that must be created or changed.
    pub fn documents(&self) -> impl Iterator<Item = &Document> {
        self.new.values().chain(self.changed.values()).map(|document| &**document)
    }

    /// Returns an error message if so many catalog rows are bad that none should be applied. This detects a wrong
    /// template or a wrong list of rows. A few bad rows do not trigger it. Rows whose flows belong to another
    /// catalog do not count as bad here.
    pub fn rejection(&self) -> Option<String> {
        let is_claimed = |row: &BadRow| row.flow.as_ref().is_some_and(|id| self.claimed.contains_key(id));
        let (bad, rows) = (self.bad.iter().filter(|row| !is_claimed(row)).count(), self.rows);
        let (lost, intact) = (self.lost.len(), self.owned - self.lost.len());
        let are_flows_intact = lost < intact && lost <= MIN_TOLERATED.max(self.owned / LOST_ONE_IN);
        let are_too_many = bad > MIN_TOLERATED && bad * BAD_ONE_IN > rows;
        (are_too_many && !are_flows_intact).then(|| format!("{bad} of {rows} rows are bad, more than a fifth"))
    }

    /// Limits a request to carry positions over to the flows that may not match the catalog's template yet, because their
    /// change is pending, or because their row is bad or missing. If those are too many to list, it applies to all flows.
    pub(super) fn narrow_kept_positions(
        &self,
        sync: &mut CatalogSync,
        owner: &Owner,
        adopt: bool,
        state: &ClusterState,
    ) {
        if !sync.keeps_any_position() {
            return;
        }
        let may_change = |id: &FlowId| {
            let flow = state.flows.get(id).filter(|flow| !flow.value.forget);
            flow.is_some_and(|flow| ownership_conflict(&flow.value, owner, adopt, state).is_none())
        };
        let outdated = self.changed.keys().chain(&self.lost).chain(self.bad.iter().filter_map(|row| row.flow.as_ref()));
        let held = self.held_rows.iter().flat_map(|row| split::stored_parts(state, row).into_values());
        let outdated = outdated.chain(held.map(|flow| &flow.document.id));
        let mut unreached = BTreeSet::new();
        for id in outdated.filter(|id| sync.keeps_position(id) && may_change(id)) {
            unreached.insert(id);
            if unreached.len() > MAX_UNREACHED_FLOWS {
                return;
            }
        }
        sync.keeps_positions = false;
        sync.keeps_positions_of = unreached.into_iter().cloned().collect();
    }

    /// Accepts the catalog rows whose flows another catalog has now handed over to the catalog `owner`. Removes those
    /// rows from `claimed` and from `bad`.
    pub(super) fn accept_handed_over(&mut self, owner: &Owner, state: &ClusterState) {
        let is_own = |id: &FlowId| state.flows.get(id).is_some_and(|flow| is_kept_by(&flow.value, owner));
        let good = self.claimed.iter().filter(|(id, document)| document.is_some() && is_own(id));
        let arrived: BTreeSet<FlowId> = good.map(|(id, _)| id.clone()).collect();
        if arrived.is_empty() {
            return;
        }
        self.bad.retain(|row| row.flow.as_ref().is_none_or(|id| !arrived.contains(id)));
        for id in &arrived {
            if let Some(document) = self.claimed.remove(id).flatten()
                && !self.is_held(id)
            {
                self.add_change(&state.flows[id].value.document, document);
            }
        }
    }

    /// True if `id` is a later part of a row whose first part has yet to be changed. If the row is no longer divided,
    /// that change gives the first part the items of this one.
    pub(super) fn awaits_first_part(&self, id: &FlowId) -> bool {
        as_later_part(id).is_some_and(|(row, _)| self.changed.contains_key(&row))
    }

    /// Returns the flows whose update would interrupt them, each with the document fields that change.
    pub(super) fn interruptions(&self) -> impl Iterator<Item = (&FlowId, &ChangedFields)> {
        self.changed.keys().filter_map(|id| self.fields.get_key_value(id))
    }

    fn add_change(&mut self, old: &Document, new: Box<Document>) {
        self.fields.extend(interrupts(old, &new).then(|| (new.id.clone(), ChangedFields::between(old, &new))));
        self.changed.insert(new.id.clone(), new);
    }
}

/// True if the flow belongs to `owner` and is not being removed.
pub(super) fn is_kept_by(flow: &Flow, owner: &Owner) -> bool {
    flow.owner.as_ref() == Some(owner) && !flow.forget
}

/// Returns the reason why the catalog is not allowed to modify this flow, or `None` if it is allowed.
pub(super) fn ownership_conflict(flow: &Flow, owner: &Owner, adopt: bool, state: &ClusterState) -> Option<String> {
    match state.owner_of(flow) {
        Some(other) if other != owner => Some(format!(
            "the ID belongs to the catalog {}; the flow is handed over once that catalog no longer lists it",
            other.catalog
        )),
        None if flow.transfer.is_some() => Some(
            "the ID belongs to a flow that was created by a transfer, so the catalog cannot take it over".to_owned(),
        ),
        None if !adopt => Some("a flow with this ID already exists; set `adopt: true` to take it over".to_owned()),
        Some(_) | None => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;
    use tenure_document::id::{CatalogName, Revision};

    use super::*;
    use crate::cluster_state::Stored;

    fn document(number: usize, port: u16) -> Document {
        let (id, source) = (format!("f{number}"), json!({ "tcp": { "address": format!("h:{port}") } }));
        let flow = json!({ "id": id, "source": source, "codec": { "lines": {} }, "sink": { "stdout": {} } });
        serde_json::from_value(flow).unwrap()
    }

    /// Narrows `sync` for a catalog of 300 flows, whose first `missing` rows are missing and whose row `changed` differs.
    fn narrow(sync: &mut CatalogSync, missing: usize, changed: Option<usize>) -> Vec<String> {
        let owner = Owner { catalog: CatalogName::new("c").unwrap(), created: Revision(1) };
        let (mut state, mut listing) = (ClusterState::default(), Listing::default());
        for number in 0..300 {
            let flow = Flow { owner: Some(owner.clone()), ..Flow::new(document(number, 1)) };
            state.flows.insert(flow.document.id.clone(), Stored::fresh(Arc::new(flow), Revision(1)));
            if number >= missing {
                listing.add(Ok(document(number, if changed == Some(number) { 2 } else { 1 })));
            }
        }
        Survey::of(listing, &owner, true, &state).narrow_kept_positions(sync, &owner, true, &state);
        sync.keeps_positions_of.iter().map(|id| id.as_str().to_owned()).collect()
    }

    #[test]
    fn a_request_to_keep_positions_does_not_apply_to_later_catalog_changes() {
        let mut sync = CatalogSync { keeps_positions: true, ..CatalogSync::default() };
        assert!(narrow(&mut sync, MAX_UNREACHED_FLOWS + 1, None).is_empty() && sync.keeps_positions);
        assert_eq!(narrow(&mut sync, 1, Some(5)), ["f0", "f5"]);
        assert_eq!(narrow(&mut sync, 1, Some(7)), ["f0"], "a later change of another row is not included");
        assert!(!sync.keeps_position(&FlowId::new("f7").unwrap()));
        assert_eq!(narrow(&mut sync, 0, Some(0)), ["f0"], "the row is back, and its change is pending");
        narrow(&mut sync, 0, None);
        assert_eq!(sync, CatalogSync::default());
    }
}
