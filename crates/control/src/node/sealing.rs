//! Keeps a flow connected when the coordinator seals the credentials that its document had in plain text.

use std::sync::Arc;

use tenure_document::id::FlowId;

use super::{NodeMachine, Stage};
use crate::store_entry::InboxOrder;

impl NodeMachine {
    /// If `next` only seals the document of the flow's current order, continues as if that document had always been
    /// sealed. This machine has no keys, so it would otherwise see an edit.
    pub(super) fn follow_sealing(&mut self, flow: &FlowId, next: &InboxOrder) {
        let is_sealed = |order: &&mut Arc<InboxOrder>| next.flow.sealed_from == Some(order.assignment.generation);
        let Some(current) = self.inbox.order_mut(flow).filter(is_sealed) else { return };
        let plain = current.flow.document.clone();
        let mut orders = vec![current];
        orders.extend(self.connections.warm_order_mut(flow));
        if let Some(local) = self.flows.get_mut(flow) {
            orders.extend(local.reader.iter_mut().chain(&mut local.finished));
            orders.extend(match &mut local.stage {
                Stage::Running { order, .. }
                | Stage::Halting { order, .. }
                | Stage::Backoff { order, .. }
                | Stage::Closing { order, .. } => Some(order),
                Stage::Resting { parked, .. } => parked.as_mut(),
                Stage::Idle | Stage::Queued | Stage::Committing { .. } => None,
            });
        }
        // A pipeline keeps its first order through edits that need no restart.
        for order in orders.into_iter().filter(|order| !order.flow.document.needs_restart(&plain)) {
            Arc::make_mut(order).flow.document = next.flow.document.clone();
        }
    }
}
