//! The events that are fed to the node state machine.

use std::{collections::BTreeSet, sync::Arc};

use tenure_document::{
    flow::Reason,
    id::{FlowId, Revision, SessionId},
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::{
    continuity::{Compared, ReaderEvent, ReaderId},
    gap::ConnectionEnd,
    shutdown::ShutdownDeadline,
    supervisor::Exit,
};

use crate::{fitness::Needs, store_entry::InboxOrder};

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
        /// A revision that the store had already committed when it acknowledged the renewal. It can be compared with
        /// the watch's revision to detect a stalled watch.
        committed: Revision,
    },
    /// A renewal timed out or could not be sent.
    RenewFailed,
    /// The store reported that the session no longer exists.
    SessionGone,
    /// A full listing of the node's inbox begins. The inbox holds the node's instructions to run, hand over or stop
    /// flows.
    InboxBegin,
    /// One entry from the listing of the node's inbox, with the revision at which it was written. The entry tells the
    /// node to run, hand over or stop the flow.
    InboxHas(FlowId, Arc<InboxOrder>, Revision),
    /// The listing of the node's inbox is complete as of this revision.
    InboxReady(Revision),
    /// An instruction to run, hand over or stop a flow was written to the node's inbox.
    InboxPut(FlowId, Arc<InboxOrder>, Revision),
    /// The instruction for a flow was deleted from the node's inbox.
    InboxGone(FlowId, Revision),
    /// The watch on the node's inbox has delivered all changes up to this revision.
    InboxAt(Revision),
    /// A pipeline has opened its source.
    Running(FlowId, Token),
    /// A pipeline that is about to exit has [made progress on its feed](tenure_flow_rules::supervisor::made_progress).
    Progressed(FlowId, Token),
    /// A pipeline has exited. Each [`Effect::Start`](super::Effect::Start) leads to exactly one such event. The last
    /// field says when the pipeline's connection has ended, unless the pipeline has closed it.
    Exited(FlowId, Token, Exit, Option<ConnectionEnd>),
    /// The running pipeline has raised the fence in each of the flow's former sinks to the pipeline's token.
    FormerSinksFenced(FlowId, Token),
    /// The result of [`Effect::CloseFence`](super::Effect::CloseFence).
    FenceClosed(FlowId, Token, Closed),
    /// The result of [`Effect::HandOver`](super::Effect::HandOver), [`Effect::Release`](super::Effect::Release),
    /// [`Effect::ReleaseAbove`](super::Effect::ReleaseAbove) or [`Effect::Conclude`](super::Effect::Conclude).
    Committed(FlowId, Revision, CommitResult),
    /// The result of [`Effect::ReadFences`](super::Effect::ReadFences) for one flow.
    FenceRead(FlowId, FenceReading),
    /// A reader of a flow with `continuity` has reported an event.
    Reader(FlowId, ReaderId, ReaderEvent),
    /// The connection of a flow's second node, which has this session, has been compared with this node's.
    Compared(FlowId, SessionId, Compared),
    /// The nodes with these sessions cannot read these upstreams, although other nodes can. A second connection that
    /// fails on such a node says nothing about the upstream, and a move from such a node does not wait for a comparison.
    FaultyNodes(BTreeSet<(SessionId, Needs)>),
    /// Hand over all flows and shut down (SIGTERM).
    Leave {
        /// True if there is no other node to hand flows over to.
        alone: bool,
        /// True while the process has open requests, which need its session and perhaps its flows.
        is_serving: bool,
        /// The time limits of the shutdown.
        deadline: ShutdownDeadline,
    },
    /// Abort the flow's pipeline now if it is stopping, because the process cannot wait for its last write.
    AbortStop(FlowId),
    /// Time has passed.
    Tick,
}

/// The result of raising a fence.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Closed {
    /// The sink's fence now has the requested token.
    Done,
    /// The sink's fence already has a higher token than the one requested. The value is that higher token.
    Higher(Token),
    /// The request failed, although the fence may still have been raised.
    Failed(Reason),
}

impl Closed {
    /// Converts `Higher` to `Done`. Use this if the fence was raised only to make the sink reject this node's tokens. A
    /// fence that is already higher rejects them too.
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
    /// Nothing was written, because the flow's entry in the node's inbox has changed or this node's session has ended.
    Refused,
    /// The commit failed, or its outcome is unknown. A retry is safe, because the commit succeeds only if the flow's
    /// entry in the node's inbox is still at the same revision.
    NotNow,
}

/// The result of reading an orphaned flow's fence. A flow is orphaned if it keeps running while the node's session is
/// unconfirmed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FenceReading {
    /// The token in the fence row, or `None` if there is no row.
    Fence(Option<Token>),
    /// The sink did not respond.
    NoResponse,
}
