//! What a flow should be doing follows from its order and the session alone.

use std::sync::Arc;

use super::{Leaving, NodeMachine};
use crate::{
    flow::promise::stops_on_lease_loss,
    id::{FlowId, Revision},
    record::{InboxOrder, Outcome, Phase, Purpose},
};

/// What a flow should be doing here, and under which revision of its order.
pub(super) enum DesiredStage {
    /// Nothing: it is not ours, or not any more.
    Nothing {
        /// Whether what was read may still be settled.
        flush: bool,
    },
    Run(Arc<InboxOrder>, Revision),
    HandOver(Arc<InboxOrder>, Revision),
    Release(Arc<InboxOrder>, Revision),
    Conclude(Arc<InboxOrder>, Revision, Outcome),
}

impl NodeMachine {
    /// The order by which this node has a flow to run, or to hand over.
    pub fn held(&self, flow: &FlowId) -> Option<Arc<InboxOrder>> {
        match self.want(flow) {
            DesiredStage::Run(order, _) | DesiredStage::HandOver(order, _) => Some(order),
            DesiredStage::Nothing { .. } | DesiredStage::Release(..) | DesiredStage::Conclude(..) => None,
        }
    }

    pub(super) fn want(&self, flow: &FlowId) -> DesiredStage {
        let Some((order, at)) = self.inbox.order(flow) else { return DesiredStage::Nothing { flush: false } };
        if self.session() != Some(order.assignment.session) {
            return DesiredStage::Nothing { flush: false };
        }
        if matches!(self.leaving, Leaving::Ending) {
            return DesiredStage::Nothing { flush: true };
        }
        let order = Arc::clone(order);
        match (order.assignment.purpose, &order.assignment.phase) {
            (Purpose::Run, Phase::Held) if self.lets_go() => DesiredStage::Release(order, at),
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

/// True if a pipeline for one order would do the same as for the other, so that nothing is gained
/// by a restart. What only the planner and the watchers read does not count.
pub(super) fn same_content(a: &InboxOrder, b: &InboxOrder) -> bool {
    (a.flow.restarts, a.flow.origin) == (b.flow.restarts, b.flow.origin)
        && is_strict(a) == is_strict(b)
        && a.flow.document.same_pipeline(&b.flow.document)
}

/// True if a flow that could not go on under one order may under the other.
pub(super) fn asks_anew(then: &InboxOrder, now: &InboxOrder) -> bool {
    !same_content(then, now) || !then.assignment.token.same_owner(now.assignment.token)
}

/// True if the flow stops when its node's session is doubtful.
pub(super) fn is_strict(order: &InboxOrder) -> bool {
    stops_on_lease_loss(&order.flow.document)
}
