//! A row that moves from one catalog to another keeps its flow. The new catalog writes itself into the flow's record as
//! the owner, and the former one does not remove the flow in the meantime.

use super::{CatalogCase, reader::Reader};
use crate::{catalog::survey::is_kept_by, flow::Document, id::FlowId};

impl Reader {
    /// Brings the missing and the claimed flows up to date with their owners, and with what the other catalogs list.
    pub(super) fn track_owners(&mut self, CatalogCase { known, others, .. }: CatalogCase<'_>) {
        let state = known.state;
        self.survey.accept_handed_over(&self.owner, state);
        self.removals.retain(|id| state.flows.get(id).is_some_and(|flow| is_kept_by(&flow.value, &self.owner)));
        let claims = |other: &Reader, id: &FlowId| other.is_current() && other.survey.claimed.contains_key(id);
        self.removals.mark_claimed(|id| others.values().any(|other| claims(other, id)));
    }

    /// The stored documents of the flows that this catalog lists and their owners have released.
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

/// True while another catalog's first read is under way, which may claim any missing flow. Reads have a timeout.
pub(super) fn are_claims_unknown(CatalogCase { others, .. }: CatalogCase<'_>) -> bool {
    others.values().any(Reader::is_in_first_read)
}
