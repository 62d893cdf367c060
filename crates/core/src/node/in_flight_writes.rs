//! Tracks which writes may still be in flight to a flow's sinks, from earlier owners or from this node's own pipelines.
//! Once no write to a former sink can be in flight, a stop no longer has to raise the fence there.

use std::sync::Arc;

use super::desired::same_content;
use crate::{
    record::{Assignment, FencedBefore, InboxOrder},
    token::Token,
};

/// The current owner's knowledge of the writes that may be in flight for one flow.
#[derive(Clone, Debug, Default)]
pub(super) struct InFlightWrites {
    fenced_before: FencedBefore,
    /// The order under which the latest pipeline ran.
    ran: Option<Arc<InboxOrder>>,
    /// Whether a pipeline for that order has claimed the fence, so that the sink rejects every earlier holder.
    claimed: bool,
    last: LastWriter,
}

/// The state of the latest pipeline that got far enough to write.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum LastWriter {
    /// There was no such pipeline, or it exited with no write in flight.
    #[default]
    Over,
    /// The pipeline with this token is still running, or has not reported how it exited.
    Open(Token),
    /// The pipeline exited, and a write may still have been in flight.
    Unsure,
}

impl InFlightWrites {
    /// Returns the initial state for a new owner of the flow.
    pub(super) fn of(assignment: &Assignment) -> InFlightWrites {
        InFlightWrites { fenced_before: assignment.fenced_before, ..InFlightWrites::default() }
    }

    /// Records that a pipeline is starting under this order. Returns the earlier writers that are already fenced off.
    pub(super) fn starts(&mut self, order: &Arc<InboxOrder>) -> FencedBefore {
        self.switch_to(order);
        self.ran = Some(Arc::clone(order));
        self.fenced_before
    }

    /// Records that this attempt has claimed the fence and opened its source, so it may write from now on.
    pub(super) fn opened(&mut self, attempt: Token) {
        (self.claimed, self.last) = (true, LastWriter::Open(attempt));
    }

    /// Records that this attempt has exited. `clean` means that no write was in flight.
    pub(super) fn ended(&mut self, attempt: Token, clean: bool) {
        if self.last == LastWriter::Open(attempt) {
            self.last = if clean { LastWriter::Over } else { LastWriter::Unsure };
        }
    }

    /// Records that all of the flow's former sinks now reject any token older than the attempt that runs under this
    /// order.
    pub(super) fn fenced_off(&mut self, order: &InboxOrder) {
        self.fenced_before =
            FencedBefore { before: order.assignment.generation, alone: self.fenced_before.alone || self.claimed };
    }

    /// Returns this owner's knowledge of fenced-off writers if it is worth storing, that is, if it rules out a former
    /// document that the stored assignment does not.
    pub(super) fn unrecorded(&self, order: &InboxOrder) -> Option<FencedBefore> {
        let matters = order.flow.active_documents(order.assignment.fenced_before).count()
            > order.flow.active_documents(self.fenced_before).count();
        matters.then_some(self.fenced_before)
    }

    /// Returns the earlier writers that are fenced off when the holder starts to act on this order.
    pub(super) fn before(&mut self, order: &Arc<InboxOrder>) -> FencedBefore {
        self.switch_to(order);
        self.fenced_before
    }

    /// Returns the writers that are fenced off once this owner releases the flow.
    pub(super) fn after(&mut self, order: &Arc<InboxOrder>) -> FencedBefore {
        self.switch_to(order);
        self.past(order, order)
    }

    /// Switches to `order`. If the previous pipeline ran with different content, works out whether its writes can still
    /// be in flight. Versions of the flow between the two orders were never run, so they can be ignored.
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

    /// Returns the writers that are fenced off after the pipeline for `ran` has exited and before `next` starts.
    fn past(&self, ran: &InboxOrder, next: &InboxOrder) -> FencedBefore {
        if self.is_only_writer(ran) && self.last == LastWriter::Over {
            FencedBefore { before: next.assignment.generation, alone: true }
        } else {
            FencedBefore { alone: false, ..self.fenced_before }
        }
    }

    /// Returns true if the only writes that can be in flight are this node's own, under the order `ran`.
    fn is_only_writer(&self, ran: &InboxOrder) -> bool {
        (self.fenced_before.alone || self.claimed) && ran.flow.active_documents(self.fenced_before).count() == 1
    }
}
