//! Decides how long the reader of a streaming feed stays connected. It outlives the flow's pipelines for as long as this node
//! is meant to run the flow with the same connection.

use tenure_document::id::FlowId;
use tenure_flow_rules::backlog::keeps_connection;

use super::{
    Effect, Local, NodeMachine, Stage,
    desired::{DesiredStage, is_strict},
};
use crate::{session::Standing, store_entry::InboxOrder};

/// True if a reader that follows the order `reader` cannot carry out `order`.
pub(super) fn needs_new_reader(reader: &InboxOrder, order: &InboxOrder) -> bool {
    let (old, new) = (&reader.flow, &order.flow);
    // A replay of rejected records and a backfill need only a new writer.
    let is_restarted = old.restarts != new.restarts && new.replay.is_none() && !new.has_backfill_since(old);
    let renewed = old.document.with_tokens_of(&new.document);
    is_restarted
        || old.origin != new.origin
        || !keeps_connection(renewed.as_ref().unwrap_or(&old.document), &new.document)
}

impl NodeMachine {
    /// Closes the flow's reader unless the stage `want` needs it. This must precede any handover or stop.
    pub(super) fn review_reader(&mut self, flow: &FlowId, local: &mut Local, want: &DesiredStage) {
        let Some(reader) = &local.reader else { return };
        let (order, is_wanted) = match want {
            DesiredStage::Nothing { flush } => return self.close_reader(flow, local, *flush),
            DesiredStage::Run(order, _) => (order, true),
            DesiredStage::HandOver(order, _) => (order, self.defers_handover(local, order)),
            DesiredStage::Release(order, _) | DesiredStage::Conclude(order, ..) => (order, false),
        };
        let is_held = reader.assignment.token.same_owner(order.assignment.token)
            && !matches!(local.stage, Stage::Resting { parked: Some(_), .. });
        if !is_wanted || !is_held || self.standing != Standing::Live && is_strict(reader) {
            self.close_reader(flow, local, is_held);
        }
    }

    /// Closes the flow's reader if a pipeline that carries out `order` needs a new connection.
    pub(super) fn close_outdated_reader(&mut self, flow: &FlowId, local: &mut Local, order: &InboxOrder) {
        if local.reader.as_ref().is_some_and(|reader| needs_new_reader(reader, order)) {
            self.close_reader(flow, local, true);
        }
    }

    pub(super) fn close_reader(&mut self, flow: &FlowId, local: &mut Local, is_held: bool) {
        if local.take_reader() {
            self.connections.reader_closed(flow);
            // The coordinator may have given the flow to another node, in an order that a stalled watch has not delivered.
            let is_only_reader = is_held && self.standing == Standing::Live && !self.stall_detector.is_stalled();
            self.out.push(Effect::CloseReader { flow: flow.clone(), is_only_reader });
        }
    }
}
