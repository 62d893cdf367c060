//! How a listing differs from the flows that are there.

use std::collections::{BTreeMap, BTreeSet};

use super::{BadRow, ChangedFields, FEW, Listing, Owner, waves::interrupts};
use crate::{cluster_state::ClusterState, flow::Document, id::FlowId, record::Flow};

/// With more than one bad row in so many, the template or the source is to blame and not the rows.
const BAD_ONE_IN: usize = 5;
/// Template and source are evidently right if at most one of the catalog's flows in so many has lost its good row.
const LOST_ONE_IN: usize = 10;

/// What a read asks for. Rows whose flows are as they should be are only counted.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Survey {
    /// How many rows there are, bad ones included.
    pub rows: usize,
    /// Rows without a flow, or whose flow is being removed.
    pub new: BTreeMap<FlowId, Box<Document>>,
    /// Rows whose flow has another document, or is to be adopted.
    pub changed: BTreeMap<FlowId, Box<Document>>,
    /// Rows that change nothing.
    pub bad: Vec<BadRow>,
    /// Flows of the catalog without a row.
    pub missing: Vec<FlowId>,
    /// How many flows the catalog has.
    pub owned: usize,
    /// What a person should know about the rows as a whole.
    pub notices: Vec<String>,
    /// The fields of each change that would interrupt a running flow.
    pub(super) fields: BTreeMap<FlowId, ChangedFields>,
    /// Rows whose flows belong to another catalog, with the document if the row is otherwise good. They are among the
    /// bad rows until the flow is handed over.
    pub(super) claimed: BTreeMap<FlowId, Option<Box<Document>>>,
    /// How many of the catalog's flows have a good row.
    intact: usize,
}

impl Survey {
    /// Compares, for the catalog that is `owner`.
    pub fn of(mut listing: Listing, owner: &Owner, adopt: bool, state: &ClusterState) -> Survey {
        let is_own = |flow: &Flow| !flow.forget && foreign(flow, owner, adopt, state).is_none();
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
            claimed: listing.spoiled.into_iter().filter(is_of_another).map(|id| (id, None)).collect(),
            bad: listing.bad,
            notices: listing.notices,
            ..Survey::default()
        };
        for (id, document) in listing.good {
            let Some(flow) = state.flows.get(&id).map(|flow| &*flow.value).filter(|flow| !flow.forget) else {
                survey.new.insert(id, document);
                continue;
            };
            if let Some(why) = foreign(flow, owner, adopt, state) {
                survey.claimed.extend(is_of_another(&id).then(|| (id.clone(), Some(document))));
                survey.bad.push(BadRow::of(id, why));
            } else if flow.document != *document || !is_kept_by(flow, owner) {
                survey.add_change(&flow.document, document);
            }
        }
        survey
    }

    /// Why the read does not count, if it does not. This guards against a wrong template or list, not against single
    /// customers' rows.
    pub fn refusal(&self) -> Option<String> {
        let is_claimed = |row: &BadRow| row.flow.as_ref().is_some_and(|id| self.claimed.contains_key(id));
        let (bad, rows) = (self.bad.iter().filter(|row| !is_claimed(row)).count(), self.rows);
        let lost = self.owned - self.intact;
        let are_flows_intact = lost < self.intact && lost <= FEW.max(self.owned / LOST_ONE_IN);
        let are_too_many = bad > FEW && bad * BAD_ONE_IN > rows;
        (are_too_many && !are_flows_intact).then(|| format!("{bad} of {rows} rows are bad, more than a fifth"))
    }

    /// Turns the claimed rows whose flows have been handed over to `owner` into ordinary rows.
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

/// True for a flow of that catalog that is not being removed.
pub(super) fn is_kept_by(flow: &Flow, owner: &Owner) -> bool {
    flow.owner.as_ref() == Some(owner) && !flow.forget
}

/// Why the catalog may not write that flow, if it may not.
pub(super) fn foreign(flow: &Flow, owner: &Owner, adopt: bool, state: &ClusterState) -> Option<String> {
    match state.owner_of(flow) {
        Some(other) if other != owner => Some(format!(
            "the id belongs to the catalog {}; the flow is handed over once that catalog no longer lists it",
            other.catalog
        )),
        None if flow.transfer.is_some() => Some("the id belongs to a transfer of a control plane".to_owned()),
        None if !adopt => Some("a flow of this id is there already; `adopt: true` takes it over".to_owned()),
        Some(_) | None => None,
    }
}
