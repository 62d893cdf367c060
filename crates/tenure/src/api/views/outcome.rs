//! What became of what somebody asked for.

use serde::{Deserialize, Serialize};
use tenure_core::id::Revision;
use utoipa::ToSchema;

use super::ReasonView;
use crate::api::backend::{ApplyEffect, ApplyOutcome};

/// What became of applied flows.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ApplyView {
    /// How many were created or updated.
    pub applied: u64,
    /// How many were the same already.
    pub unchanged: u64,
    /// How many were refused.
    pub failed: u64,
    /// One per flow, in their order. Bad documents after the first 1,000 are only counted in `failed`.
    pub outcomes: Vec<OutcomeView>,
}

/// What became of one applied flow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct OutcomeView {
    /// Its id; `line N` if the document is too broken to have one.
    pub id: String,
    /// `created`, `updated`, `unchanged` or `failed`.
    pub outcome: String,
    /// The revision of its record.
    pub revision: Option<u64>,
    /// Why it was refused.
    pub error: Option<ReasonView>,
}

/// What a lifecycle call reached.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ReachedView {
    /// Which flow.
    pub id: String,
    /// Its state now; `forgotten` after a delete.
    pub state: String,
    /// The revision of the change.
    pub revision: u64,
}

impl ApplyView {
    /// Adds an outcome and counts it.
    pub(in crate::api) fn add(&mut self, outcome: OutcomeView) {
        match outcome.outcome.as_str() {
            "unchanged" => self.unchanged += 1,
            "failed" => self.failed += 1,
            _ => self.applied += 1,
        }
        self.outcomes.push(outcome);
    }
}

impl OutcomeView {
    /// A flow that was not applied.
    pub(in crate::api) fn failed(id: impl Into<String>, code: &str, detail: impl Into<String>) -> OutcomeView {
        let error = ReasonView::plain(code, detail);
        OutcomeView { id: id.into(), outcome: "failed".to_owned(), revision: None, error: Some(error) }
    }

    /// A flow that is as asked for.
    pub(in crate::api) fn done(id: impl Into<String>, effect: ApplyEffect, revision: Revision) -> OutcomeView {
        OutcomeView { id: id.into(), outcome: effect.as_str().to_owned(), revision: Some(revision.0), error: None }
    }
}

impl From<ApplyOutcome> for OutcomeView {
    fn from(outcome: ApplyOutcome) -> OutcomeView {
        let id = outcome.flow.to_string();
        match outcome.result {
            Ok((effect, revision)) => OutcomeView::done(id, effect, revision),
            Err(refusal) => {
                let problem = crate::api::problem::Problem::from(refusal);
                OutcomeView::failed(id, &problem.code, problem.detail.as_str())
            }
        }
    }
}
