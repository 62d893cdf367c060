//! Hands flows over between catalogs. When a row moves to another catalog, its flow is kept. The new catalog records
//! itself as the flow's owner. The previous catalog does not remove the flow while that handover is pending.

use tenure_document::{flow::Document, id::FlowId};

use super::{CatalogCase, reader::Reader};
use crate::catalog::survey::is_kept_by;

impl Reader {
    /// Updates the state of flows that are moving between catalogs. Accepts the flows that have been handed over to
    /// this catalog. Also marks each flow that this catalog still owns but whose row has moved to another catalog.
    pub(super) fn track_owners(&mut self, CatalogCase { known, others, .. }: CatalogCase<'_>) {
        let state = known.state;
        self.survey.accept_handed_over(&self.owner, state);
        self.removals.retain(|id| state.flows.get(id).is_some_and(|flow| is_kept_by(&flow.value, &self.owner)));
        let claims = |other: &Reader, id: &FlowId| other.is_current() && other.survey.claimed.contains_key(id);
        self.removals.mark_claimed(|id| others.values().any(|other| claims(other, id)));
    }

    /// Returns the stored documents of the flows that this catalog can take over. A flow qualifies if this catalog
    /// lists it and its current catalog has released it.
    pub(super) fn released<'a>(&'a self, case: CatalogCase<'a>) -> impl Iterator<Item = &'a Document> {
        let CatalogCase { known, others, .. } = case;
        self.survey.claimed.iter().filter(|(_, document)| document.is_some()).filter_map(move |(id, _)| {
            let flow = &*known.state.flows.get(id)?.value;
            let owner = others.get(&flow.owner.as_ref()?.catalog)?;
            let is_released = is_kept_by(flow, &owner.owner) && owner.is_current() && owner.removals.releases(id);
            is_released.then_some(&*flow.document)
        })
    }
}

/// Returns true while another catalog is being read for the first time. Until that read ends, it is unknown whether
/// flows missing from this catalog have moved to the other catalog. Reads have a timeout, so the wait is limited.
pub(super) fn are_claims_unknown(CatalogCase { others, .. }: CatalogCase<'_>) -> bool {
    others.values().any(Reader::is_in_first_read)
}
