//! Checks once that the flows which an earlier release has stored for a catalog match its list.
//!
//! Release 0.2.0 read some values differently, such as `007` as 7, and later releases kept the flows that it had made of
//! them. The same row may now give another ID or table, or fail the catalog's `where`. Its flow would then lose its
//! position, or be removed.

use tenure_document::catalog::BadRow;
use tenure_flow_rules::scope::changes_table;

use super::{CatalogSync, Survey};
use crate::cluster_state::ClusterState;

const WHY: &str = "held since the upgrade, because the list would remove a flow or change its table or position; if \
    release 0.2.0 created that flow from a value such as 007, write the value that the flow uses (7) in its row; \
    otherwise apply the catalog with --force";

impl Survey {
    /// Until [`CatalogSync::is_list_confirmed`] is set, turns each removal and each change of a table or a position into
    /// a bad row, whose flow continues unchanged.
    pub(super) fn hold_misread_flows(&mut self, sync: &CatalogSync, state: &ClusterState) {
        let mut held = Vec::new();
        if self.may_be_misread && !sync.is_list_confirmed {
            held.append(&mut self.missing);
            if !held.is_empty() {
                // Any new flow may be a missing one under another ID.
                held.extend(self.new.keys().cloned());
            }
            for (id, new) in &self.changed {
                let flow = &state.flows[id].value;
                let moves = changes_table(&flow.document, new) || flow.position_change(new, false).is_some();
                if moves && state.owner_of(flow).is_some() {
                    held.push(id.clone());
                }
            }
        }
        self.may_be_misread = !held.is_empty();
        held.into_iter().for_each(|id| self.reject_row(BadRow::of(id, WHY.to_owned())));
    }
}
