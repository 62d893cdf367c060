//! How a listing differs from the flows that are there.

use std::collections::BTreeMap;

use super::{BadRow, FEW, Listing, Owner};
use crate::{cluster_state::ClusterState, flow::Document, id::FlowId, record::Flow};

/// With more than one bad row in so many, the template or the source is to blame and not the rows.
const BAD_ONE_IN: usize = 5;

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
}

impl Survey {
    /// Compares, for the catalog that is `owner`.
    pub fn of(mut listing: Listing, owner: &Owner, adopt: bool, state: &ClusterState) -> Survey {
        let is_own = |flow: &Flow| !flow.forget && foreign(flow, owner, adopt, state).is_none();
        listing.keep_former_readings(|id| Some(&state.flows.get(id).filter(|it| is_own(&it.value))?.value.document));
        let owned = || state.flows.iter().filter(|(_, flow)| is_kept_by(&flow.value, owner)).map(|(id, _)| id);
        // A row without a readable id may be any flow's.
        let are_all_named = listing.bad.iter().all(|row| row.flow.is_some());
        let mut survey = Survey {
            rows: listing.good.len() + listing.bad.len(),
            missing: owned().filter(|id| are_all_named && !listing.has(id)).cloned().collect(),
            owned: owned().count(),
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
                survey.bad.push(BadRow { flow: Some(id), why });
            } else if flow.document != *document || !is_kept_by(flow, owner) {
                survey.changed.insert(id, document);
            }
        }
        survey
    }

    /// Why the read does not count, if it does not.
    pub fn refusal(&self) -> Option<String> {
        let (bad, rows) = (self.bad.len(), self.rows);
        (bad > FEW && bad * BAD_ONE_IN > rows).then(|| format!("{bad} of {rows} rows are bad, more than a fifth"))
    }
}

/// True for a flow of that catalog that is not being removed.
pub(super) fn is_kept_by(flow: &Flow, owner: &Owner) -> bool {
    flow.owner.as_ref() == Some(owner) && !flow.forget
}

/// Why the catalog may not write that flow, if it may not.
pub(super) fn foreign(flow: &Flow, owner: &Owner, adopt: bool, state: &ClusterState) -> Option<String> {
    match state.owner_of(flow) {
        Some(other) if other != owner => Some(format!("the id belongs to the catalog {}", other.catalog)),
        None if flow.transfer.is_some() => Some("the id belongs to a transfer of a control plane".to_owned()),
        None if !adopt => Some("a flow of this id is there already; `adopt: true` takes it over".to_owned()),
        Some(_) | None => None,
    }
}
