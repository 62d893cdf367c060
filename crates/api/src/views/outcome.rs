//! API types for the results of apply and lifecycle requests.

use serde::{Deserialize, Serialize};
use tenure_document::id::{FlowId, Revision};
use tenure_flow_rules::scope::PositionChange;
use tenure_node::backend::{ApplyEffect, ApplyOutcome};
use utoipa::ToSchema;

use super::{BacklogView, DiffView, ReasonView};

/// The result of applying many flows.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ApplyView {
    /// The number of flows that were created or updated.
    pub applied: u64,
    /// The number of flows that were already identical.
    pub unchanged: u64,
    /// The number of flows that were rejected.
    pub failed: u64,
    /// One outcome per flow, in request order. Invalid documents after the first 1,000 are only counted in `failed`.
    pub outcomes: Vec<OutcomeView>,
    /// What the documents would do to flows. Present only in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diff: Option<DiffView>,
}

/// The result of applying one flow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct OutcomeView {
    /// The flow's ID, or `line N` if no ID could be read from the document.
    pub id: String,
    /// One of `created`, `updated`, `unchanged` or `failed`.
    pub outcome: String,
    /// The revision of the flow's record; null if the flow was rejected.
    pub revision: Option<u64>,
    /// The reason why the flow was rejected.
    pub error: Option<ReasonView>,
    /// What the update does to the flow's position. Absent if the update does not concern the position.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<PositionChangeView>,
}

/// What an update does to a flow's position.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PositionChangeView {
    /// The flow's ID.
    pub flow: String,
    /// One of `starts_again` (without a position), `may_start_again` (the documents do not show whether it does),
    /// `resumes_earlier` (where it ended in a table that it has left, unless that table is now empty) or `kept`.
    pub effect: String,
    /// The cause, such as `the table changes from trades to trade`.
    pub detail: String,
    /// Whether `keep_positions` would prevent the flow from starting again. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_keep: bool,
}

impl PositionChangeView {
    pub(crate) fn of(flow: &FlowId, change: &PositionChange) -> PositionChangeView {
        PositionChangeView {
            flow: flow.to_string(),
            effect: change.effect.as_str().to_owned(),
            detail: change.to_string(),
            can_keep: change.can_keep,
        }
    }
}

/// The result of suspending, resuming, terminating, restarting, moving or deleting a flow, or of acknowledging its
/// losses.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ReachedView {
    /// The flow's ID.
    pub id: String,
    /// The flow's state after the request, or `forgotten` after a delete.
    pub state: String,
    /// The revision of the change.
    pub revision: u64,
    /// The flow's backlog as it was last reported, if this request has discarded what remained of it. The gap ledger and
    /// the node's log have the exact number of records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discarded_backlog: Option<BacklogView>,
    /// True for a move that completes only after its target has connected to the upstream, and that is cancelled if
    /// the target cannot connect. The flow's `continuity` field shows the progress. Absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub overlaps: bool,
    /// The number of gaps whose losses this request has acknowledged. Absent for other requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acknowledged_gaps: Option<usize>,
}

impl ApplyView {
    /// Adds an outcome and counts it.
    pub(crate) fn add(&mut self, outcome: OutcomeView) {
        match outcome.outcome.as_str() {
            "unchanged" => self.unchanged += 1,
            "failed" => self.failed += 1,
            _ => self.applied += 1,
        }
        self.outcomes.push(outcome);
    }
}

impl OutcomeView {
    /// Creates the outcome for a flow that was rejected.
    pub(crate) fn failed(id: impl Into<String>, code: &str, detail: impl Into<String>) -> OutcomeView {
        let error = ReasonView::plain(code, detail);
        OutcomeView { id: id.into(), outcome: "failed".to_owned(), revision: None, error: Some(error), position: None }
    }

    /// Creates the outcome for a flow that was applied successfully.
    pub(crate) fn done(id: impl Into<String>, effect: ApplyEffect, revision: Revision) -> OutcomeView {
        OutcomeView {
            id: id.into(),
            outcome: effect.as_str().to_owned(),
            revision: Some(revision.0),
            error: None,
            position: None,
        }
    }
}

impl From<ApplyOutcome> for OutcomeView {
    fn from(outcome: ApplyOutcome) -> OutcomeView {
        let id = outcome.flow.to_string();
        match outcome.result {
            Ok((effect, revision)) => {
                let position = outcome.position.as_ref().map(|change| PositionChangeView::of(&outcome.flow, change));
                OutcomeView { position, ..OutcomeView::done(id, effect, revision) }
            }
            Err(error) => {
                let problem = crate::problem::Problem::from(error);
                OutcomeView::failed(id, &problem.code, problem.detail.as_str())
            }
        }
    }
}
