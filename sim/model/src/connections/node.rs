//! One node's connections, and its reaction to an order. This restates `tenure_control::node::connections`.

use tenure_control::store_entry::{Assignment, Phase, Purpose, SecondReader};
use tenure_document::token::Token;
use tenure_flow_rules::continuity::Coverage;

use super::{
    ConnectionProtocol,
    store::{StoredAssignment, holder},
};

#[derive(Clone, PartialEq, Hash, Debug, Default)]
pub(super) struct ModelNode {
    /// The order that the node follows, which may be outdated.
    pub(super) order: Option<StoredAssignment>,
    /// Whether the holder's connection is open.
    pub(super) is_reading: bool,
    /// The token with which the node has claimed the fence, for as long as its writer runs.
    pub(super) writer: Option<Token>,
    pub(super) warm: Option<WarmReader>,
    /// Present once the holder has closed its reader in order to hand the flow over.
    pub(super) handover: Option<Handover>,
    /// Present if the holder has adopted an established connection.
    pub(super) adoption: Option<Adoption>,
}

#[derive(Clone, Copy, PartialEq, Hash, Debug, Default)]
pub(super) struct WarmReader {
    pub(super) is_established: bool,
    pub(super) has_reconnected: bool,
    /// Whether the present connection was ever established while the other node was reading. Only properties use this.
    pub(super) has_overlapped: bool,
}

#[derive(Clone, Copy, PartialEq, Hash, Debug)]
pub(super) struct Handover {
    pub(super) is_overlapped: bool,
}

#[derive(Clone, Copy, PartialEq, Hash, Debug)]
pub(super) struct Adoption {
    /// Whether the node treats the takeover as overlapped.
    pub(super) reports_overlap: bool,
    /// See [`WarmReader::has_overlapped`].
    pub(super) has_overlapped: bool,
}

pub(super) fn is_stop(order: &Assignment) -> bool {
    order.phase == Phase::Stopping || order.purpose == Purpose::Close
}

impl ModelNode {
    /// Follows a new order, or the deletion of the order. `me` is this node's index.
    pub(super) fn receive(&mut self, me: usize, order: Option<StoredAssignment>, protocol: ConnectionProtocol) {
        let was_holder = self.order.as_ref().is_some_and(|before| holder(before) == me);
        let Some(assignment) = order.as_deref().filter(|order| !is_stop(order)) else {
            *self = ModelNode { order, ..ModelNode::default() };
            return;
        };
        if holder(assignment) != me {
            *self = ModelNode { warm: Some(self.warm.unwrap_or_default()), ..ModelNode::default() };
        } else if was_holder {
            let continues = |handover: &Handover| {
                assignment.second().is_some_and(|second| second.is_ready() || !handover.is_overlapped)
            };
            self.handover = self.handover.filter(continues);
        } else if let Some(warm) = self.warm.take().filter(|warm| warm.is_established) {
            let is_covered = assignment.connections.as_ref().is_some_and(|it| it.coverage == Coverage::Overlapped);
            let is_unbroken = !warm.has_reconnected || protocol == ConnectionProtocol::ReconnectIsIgnored;
            let adoption = Adoption { reports_overlap: is_covered && is_unbroken, has_overlapped: warm.has_overlapped };
            (self.is_reading, self.adoption) = (true, Some(adoption));
        }
        self.order = order;
    }

    /// True if the node's order names a second node whose connection is ready.
    pub(super) fn sees_ready_second(&self) -> bool {
        self.order.as_deref().and_then(Assignment::second).is_some_and(SecondReader::is_ready)
    }

    /// Closes the holder's reader and stops its writer.
    pub(super) fn begin_handover(&mut self, is_overlapped: bool) {
        (self.is_reading, self.writer, self.handover) = (false, None, Some(Handover { is_overlapped }));
    }
}
