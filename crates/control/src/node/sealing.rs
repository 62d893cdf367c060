//! Keeps a flow connected when the coordinator protects a record of an earlier release, by sealing its credentials or
//! recording its row's hosts.

use std::sync::Arc;

use tenure_document::id::FlowId;

use super::{Effect, NodeMachine, Stage};
use crate::store_entry::InboxOrder;

impl NodeMachine {
    /// Lets the flow's next connections use the protections that `next` adds to its current order.
    pub(super) fn follow_protection(&mut self, flow: &FlowId, next: &Arc<InboxOrder>) {
        let Some(current) = self.inbox.order_mut(flow) else { return };
        let is_sealed = next.flow.sealed_from == Some(current.assignment.generation);
        let gains_hosts = current.flow.document.row_hosts.is_empty() && !next.flow.document.row_hosts.is_empty();
        if is_sealed || gains_hosts {
            self.out.push(Effect::ReplaceDocument(flow.clone(), Arc::clone(next)));
        }
        if is_sealed {
            self.follow_sealing(flow, next);
        }
    }

    /// Continues as if the document of the flow's current order had always been sealed. This machine has no keys, so it
    /// would otherwise see an edit.
    fn follow_sealing(&mut self, flow: &FlowId, next: &InboxOrder) {
        let Some(current) = self.inbox.order_mut(flow) else { return };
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
