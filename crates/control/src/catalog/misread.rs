//! Checks once that the flows which an earlier release has stored for a catalog match its list.
//!
//! Release 0.2.0 read some values differently, such as `007` as 7, and later releases kept the flows that it had made of
//! them. The same row may now give another ID, table or address, or fail the catalog's `where`. Its flow would then lose
//! its position, or be removed.

use tenure_document::flow::Document;

use super::{CatalogSync, Survey};
use crate::{cluster_state::ClusterState, store_entry::Flow};

/// Number of flows that the error names.
const MAX_NAMED_FLOWS: usize = 10;

impl Survey {
    /// Returns why the read must be ignored, if it would change or remove a flow before
    /// [`CatalogSync::is_list_confirmed`] is set.
    pub(super) fn misreading(&self, sync: &CatalogSync, state: &ClusterState) -> Option<String> {
        if !self.may_be_misread || sync.is_list_confirmed {
            return None;
        }
        let is_changed =
            |flow: &Flow, new: &Document| state.owner_of(flow).is_some() && !flow.document.is_written_like(new);
        let changed =
            self.changed.iter().filter(|(id, new)| is_changed(&state.flows[*id].value, new)).map(|(id, _)| id);
        let named = Vec::from_iter(self.missing.iter().chain(changed).take(MAX_NAMED_FLOWS).map(|id| id.as_str()));
        (!named.is_empty()).then(|| {
            format!(
                "the list is held since the upgrade, because it would change or remove flows such as {}; if release \
                 0.2.0 created them from values such as 007 in YAML or 2.0 in CSV, write the values that the flows use \
                 in their rows; otherwise apply the catalog with --force",
                named.join(", ")
            )
        })
    }
}
