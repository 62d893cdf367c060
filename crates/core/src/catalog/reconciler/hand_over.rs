//! Hands flows over between catalogs. A row that moves to another catalog keeps its flow. The new catalog records
//! itself as the flow's owner, and the previous one does not remove the flow in the meantime.

use super::{CatalogCase, reader::Reader};
use crate::{catalog::survey::is_kept_by, flow::Document, id::FlowId};

impl Reader {
    /// Updates which flows are missing from this catalog, and which are listed by one catalog but owned by another. It
    /// uses the flows' current owners and the rows of the other catalogs.
    pub(super) fn track_owners(&mut self, CatalogCase { known, others, .. }: CatalogCase<'_>) {
        let state = known.state;
        self.survey.accept_handed_over(&self.owner, state);
        self.removals.retain(|id| state.flows.get(id).is_some_and(|flow| is_kept_by(&flow.value, &self.owner)));
        let claims = |other: &Reader, id: &FlowId| other.is_current() && other.survey.claimed.contains_key(id);
        self.removals.mark_claimed(|id| others.values().any(|other| claims(other, id)));
    }

    /// Returns the stored documents of the flows that this catalog lists and that their current owners have released.
    pub(super) fn released<'a>(&'a self, case: CatalogCase<'a>) -> impl Iterator<Item = &'a Document> {
        let CatalogCase { known, others, .. } = case;
        self.survey.claimed.iter().filter(|(_, document)| document.is_some()).filter_map(move |(id, _)| {
            let flow = &*known.state.flows.get(id)?.value;
            let owner = others.get(&flow.owner.as_ref()?.catalog)?;
            let is_released = is_kept_by(flow, &owner.owner) && owner.is_current() && owner.removals.releases(id);
            is_released.then_some(&flow.document)
        })
    }
}

/// True while another catalog's first read is in progress. That catalog may turn out to list any of the flows that are
/// missing from this one. Reads have a timeout, so this state does not last indefinitely.
pub(super) fn are_claims_unknown(CatalogCase { others, .. }: CatalogCase<'_>) -> bool {
    others.values().any(Reader::is_in_first_read)
}
