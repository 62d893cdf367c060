//! Tracks which writes to a flow's sinks may still be in flight. The writes may come from earlier holders or from this
//! node's own pipelines. To stop a flow, the node must raise the fence in each former sink that may still receive such
//! a write.

use std::sync::Arc;

use tenure_document::token::Token;

use super::desired::same_content;
use crate::store_entry::{Assignment, FencedBefore, InboxOrder};

/// What the current holder knows about the writes that may still be in flight for one flow.
#[derive(Clone, Debug, Default)]
pub(super) struct InFlightWrites {
    fenced_before: FencedBefore,
    /// The instruction from the node's inbox that started the flow's latest pipeline.
    ran: Option<Arc<InboxOrder>>,
    /// Whether a pipeline has claimed the fence under the instruction in the `ran` field. If so, the sink rejects
    /// writes from every earlier holder.
    claimed: bool,
    last: LastWriter,
}

/// The state of the latest pipeline that got far enough to write.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum LastWriter {
    /// No pipeline got far enough to write, or the latest one exited with no write in flight.
    #[default]
    Over,
    /// The pipeline with this token is still running, or has not reported how it exited.
    Open(Token),
    /// The pipeline exited, and a write may still have been in flight.
    Unsure,
}

impl InFlightWrites {
    /// Returns the initial state for a new assignment of the flow.
    pub(super) fn of(assignment: &Assignment) -> InFlightWrites {
        InFlightWrites { fenced_before: assignment.fenced_before, ..InFlightWrites::default() }
    }

    /// Records that a pipeline is starting. `order` is the instruction to run the flow. Returns which of the flow's
    /// earlier writers can no longer write.
    pub(super) fn starts(&mut self, order: &Arc<InboxOrder>) -> FencedBefore {
        self.switch_to(order);
        self.ran = Some(Arc::clone(order));
        self.fenced_before
    }

    /// Records that the pipeline with this token has claimed the fence and opened its source, so it may write from now
    /// on.
    pub(super) fn opened(&mut self, attempt: Token) {
        (self.claimed, self.last) = (true, LastWriter::Open(attempt));
    }

    /// Records that the pipeline with this token has exited. `clean` means that no write was in flight.
    pub(super) fn ended(&mut self, attempt: Token, clean: bool) {
        if self.last == LastWriter::Open(attempt) {
            self.last = if clean { LastWriter::Over } else { LastWriter::Unsure };
        }
    }

    /// Records that the flow's pipeline has raised the fence in all of the flow's former sinks. Those sinks now reject
    /// every fencing token lower than the pipeline's.
    pub(super) fn fenced_off(&mut self, order: &InboxOrder) {
        self.fenced_before =
            FencedBefore { before: order.assignment.generation, alone: self.fenced_before.alone || self.claimed };
    }

    /// Returns a new `fenced_before` value to store in the flow's assignment, or `None` if no update is needed.
    ///
    /// Writes that were made under earlier versions of the flow document may still be in flight. An update is needed
    /// only if the new value rules this out for more versions than the stored value does.
    pub(super) fn unrecorded(&self, order: &InboxOrder) -> Option<FencedBefore> {
        let matters = order.flow.active_documents(order.assignment.fenced_before).count()
            > order.flow.active_documents(self.fenced_before).count();
        matters.then_some(self.fenced_before)
    }

    /// Returns which of the flow's earlier writers can no longer write when this node starts to follow the instruction
    /// in `order`.
    pub(super) fn before(&mut self, order: &Arc<InboxOrder>) -> FencedBefore {
        self.switch_to(order);
        self.fenced_before
    }

    /// Returns which of the flow's writers will be unable to write after this node releases the flow.
    pub(super) fn after(&mut self, order: &Arc<InboxOrder>) -> FencedBefore {
        self.switch_to(order);
        self.past(order, order)
    }

    /// Makes `order` the current instruction for the flow. If the previous pipeline had a different configuration,
    /// determines whether that pipeline's writes can still be in flight. Versions of the flow between the two
    /// instructions can be ignored, because they never ran.
    fn switch_to(&mut self, order: &Arc<InboxOrder>) {
        let Some(ran) = self.ran.take() else { return };
        if !same_content(&ran, order) {
            self.fenced_before = self.past(&ran, order);
            (self.claimed, self.last) = (false, LastWriter::Over);
            return;
        }
        if self.is_only_writer(&ran) {
            self.fenced_before.before = order.assignment.generation;
        }
        self.ran = Some(Arc::clone(order));
    }

    /// Returns which of the flow's writers can no longer write, as of the gap between two pipelines. `ran` is the
    /// instruction for the pipeline that has exited. `next` is the instruction for the pipeline that has not started
    /// yet.
    fn past(&self, ran: &InboxOrder, next: &InboxOrder) -> FencedBefore {
        if self.is_only_writer(ran) && self.last == LastWriter::Over {
            FencedBefore { before: next.assignment.generation, alone: true }
        } else {
            FencedBefore { alone: false, ..self.fenced_before }
        }
    }

    /// Returns true if all writes that may be in flight come from this node's pipelines for one instruction. The
    /// argument `ran` is that instruction.
    fn is_only_writer(&self, ran: &InboxOrder) -> bool {
        (self.fenced_before.alone || self.claimed) && ran.flow.active_documents(self.fenced_before).count() == 1
    }
}
