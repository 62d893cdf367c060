//! The effects that the node state machine returns.

use std::{fmt, sync::Arc};

use crate::{
    id::{FlowId, Revision, SessionId},
    moment::Moment,
    record::{FencedBefore, InboxOrder, Outcome, Phase},
    token::Token,
};

/// An action that the runtime must perform for the node. The state machine itself performs no I/O.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Open a session, taking over this node's previous session if its process is provably dead.
    OpenSession,
    /// Renew the session, and record the time at which the request was sent.
    Renew(SessionId),
    /// Restart the watch on the node's inbox in the store, using a different server.
    ReopenInbox,
    /// The session is now valid until this time.
    Validity(Moment),
    /// Start the flow's pipeline under this fencing token. The result is an [`Input::Exited`](super::Input::Exited).
    /// While the pipeline runs, also raise the fence in each of the flow's former sinks that an earlier holder may
    /// still be writing to.
    Start(FlowId, Token, Arc<InboxOrder>, FencedBefore),
    /// Stop a pipeline, either committing or discarding the records that it has read.
    Halt {
        /// The flow to stop.
        flow: FlowId,
        /// The fencing token under which the pipeline runs.
        token: Token,
        /// Whether to commit the records that were already read before stopping.
        flush: bool,
        /// The deadline at which the pipeline is aborted.
        by: Moment,
    },
    /// Exit the process immediately. This flow's pipeline is blocking its thread and cannot be stopped, and the flow
    /// must not have two readers.
    Abort(FlowId),
    /// Raise the fence to this token without running the flow. Do this in the current sink, and in each former sink
    /// that an earlier holder may still be writing to.
    CloseFence(FlowId, Token, Arc<InboxOrder>, FencedBefore),
    /// Assign the flow to the next holder, which the inbox order names. This is a single commit, which only succeeds if
    /// the order is still at this revision. The commit also records which earlier writers can no longer write.
    HandOver(FlowId, Arc<InboxOrder>, Revision, FencedBefore),
    /// Release the flow. No node runs it until the coordinator assigns it again.
    Release(FlowId, Arc<InboxOrder>, Revision, FencedBefore),
    /// Release the flow so that its next assignment can have a higher fencing token than the given one. The sink holds
    /// the given token, which is higher than this cluster would otherwise issue, and an operator has confirmed that
    /// nothing runs under it any more. The result is reported in the same way as for [`Effect::Release`].
    ReleaseAbove(FlowId, Arc<InboxOrder>, Revision, FencedBefore, Token),
    /// Record in the assignment which earlier writers can no longer write, because only this node knows that. The node
    /// does not wait for the result.
    RecordFenced(FlowId, Arc<InboxOrder>, Revision, FencedBefore),
    /// Mark the feed as complete in the flow record. The flow is then stopped in the usual way. The result is an
    /// `Input::Committed`.
    Complete(FlowId, Arc<InboxOrder>, Revision),
    /// Release the flow and write its stop record.
    Conclude {
        /// The flow that has stopped.
        flow: FlowId,
        /// Whether the flow is now suspended or terminated.
        outcome: Outcome,
        /// No write under this token or a lower one can reach the sink any more.
        token: Token,
        /// Whether the stop was forced without the sink's confirmation.
        forced: bool,
        /// The inbox order that requested the stop.
        order: Arc<InboxOrder>,
        /// The revision of the inbox order.
        revision: Revision,
    },
    /// Read the fences of these flows, with one query per sink.
    ReadFences(Vec<(FlowId, Arc<InboxOrder>)>),
    /// Mark the node as leaving in its record.
    MarkLeaving(SessionId),
    /// Close the session now, because the node has no flows left.
    CloseSession(Option<SessionId>),
    /// The flow's status has changed and should be reported.
    Report(FlowId),
}

/// Maximum number of flows that one log line lists by name.
const MAX_NAMED_FLOWS: usize = 8;

/// Formats the effect as one line for the log and the test transcripts.
impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Effect::OpenSession => write!(f, "open a session"),
            Effect::Renew(session) => write!(f, "renew {session}"),
            Effect::ReopenInbox => write!(f, "reopen the watch on the inbox"),
            Effect::Validity(until) => write!(f, "session valid until {until}"),
            Effect::Start(flow, token, ..) => write!(f, "start {flow} {token}"),
            Effect::Halt { flow, token, flush, by } => {
                write!(f, "halt {flow} {token} {} by {by}", if *flush { "flush" } else { "drop" })
            }
            Effect::Abort(flow) => write!(f, "abort the process: the pipeline of strict flow {flow} is stuck"),
            Effect::CloseFence(flow, token, order, fenced_before) => {
                write!(f, "raise the fence of {flow} to {token}")?;
                match order.flow.active_documents(*fenced_before).count() {
                    1 => Ok(()),
                    sinks => write!(f, " in {sinks} sinks"),
                }
            }
            Effect::HandOver(flow, order, at, _) => match &order.assignment.phase {
                Phase::Leaving { to, .. } => write!(f, "hand {flow} over to {to}, if still at revision {at}"),
                phase @ (Phase::Held | Phase::Stopping | Phase::Released) => {
                    write!(f, "hand {flow} over ({phase}), if still at revision {at}")
                }
            },
            Effect::Complete(flow, ..) => write!(f, "complete {flow}"),
            Effect::RecordFenced(flow, _, at, fenced_before) => {
                write!(
                    f,
                    "record that versions of {flow} before {} can no longer write, if still at revision {at}",
                    fenced_before.before
                )
            }
            Effect::Release(flow, _, at, _) => write!(f, "release {flow}, if still at revision {at}"),
            Effect::ReleaseAbove(flow, _, at, _, token) => {
                write!(f, "release {flow} to get a token higher than {token}, if still at revision {at}")
            }
            Effect::Conclude { flow, outcome, token, forced, revision, .. } => {
                let suffix = if *forced { " by force" } else { "" };
                write!(f, "record {flow} as {outcome:?}{suffix} with token {token}, if still at revision {revision}")
            }
            Effect::ReadFences(flows) => {
                write!(f, "read the fences of")?;
                flows.iter().take(MAX_NAMED_FLOWS).try_for_each(|(flow, _)| write!(f, " {flow}"))?;
                match flows.len().saturating_sub(MAX_NAMED_FLOWS) {
                    0 => Ok(()),
                    more => write!(f, " and {more} more"),
                }
            }
            Effect::MarkLeaving(session) => write!(f, "mark {session} as leaving"),
            Effect::CloseSession(Some(session)) => write!(f, "close {session}"),
            Effect::CloseSession(None) => write!(f, "shut down; there is no session to close"),
            Effect::Report(flow) => write!(f, "report the status of {flow}"),
        }
    }
}
