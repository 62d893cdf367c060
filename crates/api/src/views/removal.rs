//! API types for the flows of a catalog whose rows are missing: when they will be removed, and their immediate removal.

use serde::{Deserialize, Serialize};
use tenure_control::catalog::{MissingRow, RemovalPlan};
use tenure_document::{
    id::{CatalogName, FlowId},
    moment::Moment,
};
pub use tenure_node::backend::{KeptFlowView, PruneView};
use tenure_node::{read_model::ClusterSnapshot, status::MAX_REPORT_AGE};
use utoipa::ToSchema;

/// A flow whose row is missing from its catalog's list.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct MissingRowView {
    /// The flow's ID.
    pub flow: String,
    /// What happens if the row stays missing: `remove`, `hold` (the removal will need approval) or `hand_over` (another
    /// catalog lists the flow, and will take it over).
    pub plan: String,
    /// The estimated time until the removal is due, in milliseconds; 0 if it is due. Null for `hand_over`, and while
    /// the catalog's list cannot be read.
    pub due_in_ms: Option<u64>,
    /// A human-readable description of the plan and its time, such as `will be removed in about 10 minutes`.
    pub detail: String,
}

impl MissingRowView {
    /// Returns the catalog's flows whose rows are missing, as far as `is_wanted` selects them.
    pub(crate) fn list(
        snapshot: &ClusterSnapshot,
        catalog: &CatalogName,
        now: Moment,
        is_wanted: impl Fn(&FlowId) -> bool,
    ) -> Vec<MissingRowView> {
        let Some((status, received_at)) = snapshot.catalog_status(catalog) else { return Vec::new() };
        let age = now.since(received_at);
        let age_ms = (status.error.is_none() && age <= MAX_REPORT_AGE).then_some(age.as_millis() as u64);
        let rows = status.missing_rows.flows.iter();
        rows.filter(|row| is_wanted(&row.flow)).map(|row| MissingRowView::of(row, age_ms)).collect()
    }

    /// `age_ms` is the age of the status that contains `row`, or `None` if the catalog is not being read.
    fn of(row: &MissingRow, age_ms: Option<u64>) -> MissingRowView {
        let due_in_ms =
            age_ms.filter(|_| row.plan != RemovalPlan::HandOver).map(|age| row.due_in_ms.saturating_sub(age));
        let detail = match (row.plan, due_in_ms) {
            (RemovalPlan::HandOver, _) => "will be handed over to another catalog that lists the flow".to_owned(),
            (_, None) => "will not be removed until the catalog's list can be read again".to_owned(),
            (RemovalPlan::Remove, Some(ms)) => format!("will be removed {}", roughly_in(ms)),
            (RemovalPlan::Hold, Some(_)) if row.due_in_ms == 0 => "will be removed once you approve".to_owned(),
            (RemovalPlan::Hold, Some(ms)) => format!("will need approval to be removed {}", roughly_in(ms)),
        };
        let plan = match row.plan {
            RemovalPlan::Remove => "remove",
            RemovalPlan::Hold => "hold",
            RemovalPlan::HandOver => "hand_over",
        };
        MissingRowView { flow: row.flow.to_string(), plan: plan.to_owned(), due_in_ms, detail }
    }
}

fn roughly_in(milliseconds: u64) -> String {
    match milliseconds.div_ceil(1000) {
        0..2 => "in a moment".to_owned(),
        seconds @ 2..120 => format!("in about {seconds} seconds"),
        seconds @ 120..7200 => format!("in about {} minutes", (seconds + 30) / 60),
        seconds => format!("in about {} hours", (seconds + 1800) / 3600),
    }
}
