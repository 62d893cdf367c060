//! The events that are fed to the node state machine.

use std::sync::Arc;

use crate::{
    flow::{Exit, Reason},
    id::{FlowId, Revision, SessionId},
    moment::Moment,
    record::InboxOrder,
    token::Token,
};

/// An event that is fed to the node state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// The store has opened a session.
    SessionOpened {
        /// The new session's ID.
        session: SessionId,
        /// The time at which the request was sent.
        sent: Moment,
    },
    /// The attempt to open a session failed, and will be retried.
    SessionFailed,
    /// A renewal was acknowledged.
    Renewed {
        /// The time at which the renewal was sent.
        sent: Moment,
        /// A revision that the store had already committed when it responded.
        committed: Revision,
    },
    /// A renewal timed out or could not be sent.
    RenewFailed,
    /// The store reported that the session no longer exists.
    SessionGone,
    /// A full listing of the inbox begins.
    InboxBegin,
    /// One order from the listing of the inbox, with the revision at which it was written.
    InboxHas(FlowId, Arc<InboxOrder>, Revision),
    /// The listing is complete as of this revision.
    InboxReady(Revision),
    /// An order was written to the inbox.
    InboxPut(FlowId, Arc<InboxOrder>, Revision),
    /// An order was deleted from the inbox.
    InboxGone(FlowId, Revision),
    /// The watch has delivered all changes up to this revision.
    InboxAt(Revision),
    /// A pipeline has opened its source.
    Running(FlowId, Token),
    /// A pipeline that is about to exit has [made progress on its feed](crate::flow::supervisor::made_progress).
    Progressed(FlowId, Token),
    /// A pipeline has exited. Each [`Effect::Start`](super::Effect::Start) leads to exactly one such event.
    Exited(FlowId, Token, Exit),
    /// The fences in the flow's former sinks have been raised to the token of this running pipeline.
    FormerSinksFenced(FlowId, Token),
    /// The result of [`Effect::CloseFence`](super::Effect::CloseFence).
    FenceClosed(FlowId, Token, Closed),
    /// The result of [`Effect::HandOver`](super::Effect::HandOver), [`Effect::Release`](super::Effect::Release),
    /// [`Effect::ReleaseAbove`](super::Effect::ReleaseAbove) or [`Effect::Conclude`](super::Effect::Conclude).
    Committed(FlowId, Revision, CommitResult),
    /// The result of [`Effect::ReadFences`](super::Effect::ReadFences) for one flow.
    FenceRead(FlowId, FenceReading),
    /// Hand over all flows and shut down (SIGTERM).
    Leave {
        /// Whether there is no other node that could take a flow.
        alone: bool,
    },
    /// Time has passed.
    Tick,
}

/// The result of raising a fence.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Closed {
    /// The sink now holds the token.
    Done,
    /// The sink already holds this higher token.
    Higher(Token),
    /// The request failed, although the fence may still have been raised.
    Failed(Reason),
}

impl Closed {
    /// Converts `Higher` to `Done`. Use this if you only need the sink to reject this node's tokens from now on.
    #[must_use]
    pub fn or_above(self) -> Closed {
        match self {
            Closed::Done | Closed::Higher(_) => Closed::Done,
            Closed::Failed(reason) => Closed::Failed(reason),
        }
    }
}

/// The result of a commit for one flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommitResult {
    /// The commit succeeded.
    Done,
    /// The next holder's session has ended. Nothing was written.
    TargetGone,
    /// The inbox order has changed, or this node's session has ended. Nothing was written.
    Refused,
    /// The commit failed, or its outcome is unknown. A retry is safe, because the commit only succeeds if the inbox
    /// order is still at the same revision.
    NotNow,
}

/// The result of reading the fence of an orphan, which is a flow that keeps running while the node's session is
/// unconfirmed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FenceReading {
    /// The token in the fence row, or `None` if there is no row.
    Fence(Option<Token>),
    /// The sink did not respond.
    NoResponse,
}
