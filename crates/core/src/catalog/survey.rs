//! Compares a catalog's listing with the existing flows.

use std::collections::{BTreeMap, BTreeSet};

use super::{BadRow, ChangedFields, Listing, MIN_TOLERATED, Owner, waves::interrupts};
use crate::{cluster_state::ClusterState, flow::Document, id::FlowId, record::Flow};

/// If more than one row in this many is bad, the template or the source is probably at fault rather than the rows.
const BAD_ONE_IN: usize = 5;
/// The template and the source are considered correct as long as nearly all existing flows still have a good row. At
/// most one flow in this many may lack one.
const LOST_ONE_IN: usize = 10;

/// The changes that are needed as a result of one read. Rows whose flows are already up to date are only counted.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Survey {
    /// How many rows there are, bad ones included.
    pub rows: usize,
    /// Rows without a flow, or whose flow is being removed.
    pub new: BTreeMap<FlowId, Box<Document>>,
    /// Rows whose flow has a different document, or is to be adopted.
    pub changed: BTreeMap<FlowId, Box<Document>>,
    /// Bad rows, which leave their flows unchanged.
    pub bad: Vec<BadRow>,
    /// Flows of the catalog without a row.
    pub missing: Vec<FlowId>,
    /// How many flows the catalog has.
    pub owned: usize,
    /// Notices for the user about the list as a whole.
    pub notices: Vec<String>,
    /// For each change that would interrupt a running flow, the document fields that it changes.
    pub(super) fields: BTreeMap<FlowId, ChangedFields>,
    /// Rows whose flows belong to another catalog, with the document if the row is otherwise good. They count as bad
    /// rows until the flow is handed over.
    pub(super) claimed: BTreeMap<FlowId, Option<Box<Document>>>,
    /// How many of the catalog's flows have a good row.
    intact: usize,
}

impl Survey {
    /// Compares a listing of the catalog `owner` with the flows in `state`.
    pub fn of(mut listing: Listing, owner: &Owner, adopt: bool, state: &ClusterState) -> Survey {
        let is_own = |flow: &Flow| !flow.forget && ownership_conflict(flow, owner, adopt, state).is_none();
        listing.keep_former_readings(|id| Some(&state.flows.get(id).filter(|it| is_own(&it.value))?.value.document));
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
            intact: owned().filter(|id| listing.good.contains_key(*id)).count(),
            claimed: listing.bad_ids.into_iter().filter(is_of_another).map(|id| (id, None)).collect(),
            bad: listing.bad,
            notices: listing.notices,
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
        survey
    }

    /// Returns an error message if the whole read must be rejected. This guards against a wrong template or a wrong
    /// list of rows, not against errors in individual rows.
    pub fn rejection(&self) -> Option<String> {
        let is_claimed = |row: &BadRow| row.flow.as_ref().is_some_and(|id| self.claimed.contains_key(id));
        let (bad, rows) = (self.bad.iter().filter(|row| !is_claimed(row)).count(), self.rows);
        let lost = self.owned - self.intact;
        let are_flows_intact = lost < self.intact && lost <= MIN_TOLERATED.max(self.owned / LOST_ONE_IN);
        let are_too_many = bad > MIN_TOLERATED && bad * BAD_ONE_IN > rows;
        (are_too_many && !are_flows_intact).then(|| format!("{bad} of {rows} rows are bad, more than a fifth"))
    }

    /// Handles the rows in `claimed` whose flows have now been handed over to `owner`. They stop counting as bad rows
    /// and are treated like any other.
    pub(super) fn accept_handed_over(&mut self, owner: &Owner, state: &ClusterState) {
        let is_own = |id: &FlowId| state.flows.get(id).is_some_and(|flow| is_kept_by(&flow.value, owner));
        let good = self.claimed.iter().filter(|(id, document)| document.is_some() && is_own(id));
        let arrived: BTreeSet<FlowId> = good.map(|(id, _)| id.clone()).collect();
        if arrived.is_empty() {
            return;
        }
        self.bad.retain(|row| row.flow.as_ref().is_none_or(|id| !arrived.contains(id)));
        for id in &arrived {
            if let Some(document) = self.claimed.remove(id).flatten() {
                self.add_change(&state.flows[id].value.document, document);
            }
        }
    }

    /// The changes that would interrupt a running flow, with their fields.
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

/// Returns why the catalog may not write this flow, or `None` if it may.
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
