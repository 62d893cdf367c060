//! Derives what a node should be doing with a flow. This depends only on the node's session and on the flow's
//! `InboxOrder`. An `InboxOrder` is a store entry that tells the node to run, hand over or stop the flow.

use std::sync::Arc;

use tenure_document::{
    flow::guarantees::stops_on_lease_loss,
    id::{FlowId, Revision},
};

use super::{Leaving, NodeMachine};
use crate::store_entry::{InboxOrder, Outcome, Phase, Purpose};

/// The stage that a flow should be in on this node. Most variants carry the coordinator's instruction that requested
/// the stage, and the store revision of that instruction.
pub(super) enum DesiredStage {
    /// The flow is not, or no longer, assigned to this node.
    Nothing {
        /// Whether records that were already read may still be committed.
        flush: bool,
    },
    Run(Arc<InboxOrder>, Revision),
    HandOver(Arc<InboxOrder>, Revision),
    Release(Arc<InboxOrder>, Revision),
    Conclude(Arc<InboxOrder>, Revision, Outcome),
}

impl NodeMachine {
    /// Returns the coordinator's instruction for the flow, if this node is supposed to run the flow or hand it over.
    pub fn held(&self, flow: &FlowId) -> Option<Arc<InboxOrder>> {
        match self.desired_stage(flow) {
            DesiredStage::Run(order, _) | DesiredStage::HandOver(order, _) => Some(order),
            DesiredStage::Nothing { .. } | DesiredStage::Release(..) | DesiredStage::Conclude(..) => None,
        }
    }

    pub(super) fn desired_stage(&self, flow: &FlowId) -> DesiredStage {
        let Some((order, at)) = self.inbox.order(flow) else { return DesiredStage::Nothing { flush: false } };
        if self.session() != Some(order.assignment.session) {
            return DesiredStage::Nothing { flush: false };
        }
        if matches!(self.leaving, Leaving::Ending) {
            return DesiredStage::Nothing { flush: true };
        }
        if let Some(stage) = self.connections.desired_stage(flow, order, at) {
            return stage;
        }
        let order = Arc::clone(order);
        match (order.assignment.purpose, &order.assignment.phase) {
            (Purpose::Run, Phase::Held) if self.is_releasing() => DesiredStage::Release(order, at),
            (Purpose::Run, Phase::Held) => DesiredStage::Run(order, at),
            (Purpose::Run, Phase::Leaving { .. }) => DesiredStage::HandOver(order, at),
            (Purpose::Run | Purpose::Close, Phase::Stopping)
            | (Purpose::Close, Phase::Held | Phase::Leaving { .. }) => {
                let outcome = order.flow.desired.outcome().unwrap_or(Outcome::Suspended);
                DesiredStage::Conclude(order, at, outcome)
            }
            (Purpose::Run | Purpose::Close, Phase::Released) => DesiredStage::Nothing { flush: false },
        }
    }
}

/// Returns true if the inbox entries `a` and `b` describe the same pipeline, so that no restart is needed. The flow's
/// labels, placement and renewable tokens are ignored.
pub(super) fn same_content(a: &InboxOrder, b: &InboxOrder) -> bool {
    let renewed = a.flow.document.with_tokens_of(&b.flow.document);
    (a.flow.restarts, a.flow.origin) == (b.flow.restarts, b.flow.origin)
        && !renewed.as_ref().unwrap_or(&a.flow.document).needs_restart(&b.flow.document)
        && !a.flow.document.limits_clients_first_in(&b.flow.document)
}

/// Returns true if `now` has another renewable token than `then`.
pub(super) fn has_new_token(then: &InboxOrder, now: &InboxOrder) -> bool {
    then.flow.document.with_tokens_of(&now.flow.document).is_some_and(|renewed| renewed != *then.flow.document)
}

/// Returns true if a flow that could not continue should be retried. `then` is the coordinator's instruction for the
/// flow at the time of the failure, and `now` is the current instruction. A retry is allowed if the pipeline's
/// configuration or the assignment's epoch has changed.
pub(super) fn allows_retry(then: &InboxOrder, now: &InboxOrder) -> bool {
    !same_content(then, now) || !then.assignment.token.same_owner(now.assignment.token)
}

/// Returns true if the flow must stop when its node cannot confirm that its session is still valid.
pub(super) fn is_strict(order: &InboxOrder) -> bool {
    stops_on_lease_loss(&order.flow.document)
}
