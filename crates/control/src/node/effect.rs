//! The effects that the node state machine returns.

use std::{fmt, sync::Arc};

use tenure_document::{
    id::{FlowId, Revision, SessionId},
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::continuity::{Coverage, ReaderId, UpstreamFinding};

use crate::store_entry::{Assignment, FencedBefore, InboxOrder, Outcome, Phase};

/// An action that the runtime must perform for the node. The state machine itself performs no I/O.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Open a session. If this node's previous process is known to be dead, take over that process's session.
    OpenSession,
    /// Renew the session, and record the time at which the request was sent.
    Renew(SessionId),
    /// Restart the watch on the node's inbox in the store, using a different server.
    ReopenInbox,
    /// The session is now valid until this time.
    Validity(Moment),
    /// Start the flow's pipeline under this fencing token. When the pipeline ends, the runtime reports an
    /// [`Input::Exited`](super::Input::Exited).
    ///
    /// An earlier holder may still be writing to a sink that the flow used before. While the pipeline runs, raise the
    /// fence in those sinks too.
    Start(FlowId, Token, Arc<InboxOrder>, FencedBefore),
    /// Use the access token, the sealed credentials and the approved hosts of this order for the flow's next requests.
    ReplaceDocument(FlowId, Arc<InboxOrder>),
    /// Stop a pipeline, either committing or discarding the records that it has read.
    Halt {
        /// The flow to stop.
        flow: FlowId,
        /// The fencing token under which the pipeline runs.
        token: Token,
        /// Whether the pipeline commits the records that it has already read, and only then stops.
        flush: bool,
        /// The deadline at which the pipeline is aborted.
        by: Moment,
    },
    /// Close the connection of a live feed, which outlives the flow's pipelines. If the flow has no pipeline, the
    /// connection must be closed before the next effect is performed. The backlog remains.
    CloseReader {
        /// The flow whose feed is no longer read.
        flow: FlowId,
        /// False if another node may have started to read the feed.
        is_only_reader: bool,
    },
    /// Open a second connection to the flow's feed, which keeps its records in memory. If the flow's warm reader already
    /// has this ID, only pass it the new order. If it has another ID, close its connection and keep its records.
    WarmUp {
        /// The flow whose feed is read.
        flow: FlowId,
        /// The ID under which the reader reports its events.
        reader: ReaderId,
        /// Contains the flow's document, and says whether old records may be discarded.
        order: Arc<InboxOrder>,
    },
    /// Close the flow's warm reader, and discard its records.
    CloseWarmReader(FlowId),
    /// Log that the flow's `renew_on` matches every new connection, and that its renewals are therefore postponed.
    WarnOfRenewalLoop(FlowId),
    /// Log what the holder has just found out about the flow's upstream.
    WarnOfUpstream(FlowId, UpstreamFinding),
    /// Make the warm reader the flow's reader, and its records the flow's backlog.
    AdoptReader {
        /// The flow, which this node holds.
        flow: FlowId,
        /// The ID of the warm reader.
        reader: ReaderId,
        /// The token of the flow's next pipeline or fence update. No other reader has had this token.
        token: Token,
        /// The instruction that the reader follows.
        order: Arc<InboxOrder>,
        /// What is known about the overlap with the previous connection.
        coverage: Coverage,
    },
    /// Replace the flow's assignment, provided that this node's order is still at `revision`. The holder and the second
    /// node use this to record the state of their connections. The node does not wait for the result.
    UpdateAssignment {
        /// The flow whose assignment changes.
        flow: FlowId,
        /// The order that contains the present assignment.
        order: Arc<InboxOrder>,
        /// The store revision of `order`.
        revision: Revision,
        /// The new assignment, which has the same holder and epoch.
        assignment: Box<Assignment>,
    },
    /// Exit the process immediately. This flow's pipeline is blocking its thread and cannot be stopped. Exiting is the
    /// only way to keep two nodes from reading the feed at once, which this flow does not allow.
    Abort(FlowId),
    /// Raise the fence in the flow's sink to this token, without running the flow. If an earlier holder may still be
    /// writing to a sink that the flow used before, raise the fence there too.
    CloseFence(FlowId, Token, Arc<InboxOrder>, FencedBefore),
    /// Assign the flow to the next holder, which the coordinator named in the [`InboxOrder`]. This takes a single
    /// commit, which succeeds only if the `InboxOrder` is still at the given revision. The commit also records which
    /// earlier holders can no longer write to a sink.
    HandOver(FlowId, Arc<InboxOrder>, Revision, FencedBefore),
    /// Release the flow. No node runs it until the coordinator assigns it again.
    Release(FlowId, Arc<InboxOrder>, Revision, FencedBefore),
    /// Release the flow so that its next assignment gets a fencing token above the given one. The given token was found
    /// in the sink, and is higher than the token that this cluster would normally issue. An operator has confirmed that
    /// no node uses the given token any more. The result is reported in the same way as for [`Effect::Release`].
    ReleaseAbove(FlowId, Arc<InboxOrder>, Revision, FencedBefore, Token),
    /// Record in the flow's assignment which earlier holders can no longer write to a sink. Only this node has that
    /// information. The node does not wait for the result.
    RecordFenced(FlowId, Arc<InboxOrder>, Revision, FencedBefore),
    /// Mark the feed as complete in the flow record. The runtime reports the result as an `Input::Committed`. The flow
    /// is then stopped in the usual way.
    Complete(FlowId, Arc<InboxOrder>, Revision),
    /// Release the flow and write its stop record.
    Conclude {
        /// The flow that has stopped.
        flow: FlowId,
        /// Whether the flow is now suspended or terminated.
        outcome: Outcome,
        /// The fencing token that has been fenced off. The sink can no longer receive writes under this token or a
        /// lower one.
        token: Token,
        /// Whether the stop was forced without the sink's confirmation.
        forced: bool,
        /// The instruction to stop the flow, which the coordinator wrote to the store for this node.
        order: Arc<InboxOrder>,
        /// The store revision of `order`.
        revision: Revision,
    },
    /// Read the fences of these flows, with one query per sink.
    ReadFences(Vec<(FlowId, Arc<InboxOrder>)>),
    /// Update the node's record in the store to show that the node is leaving.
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
            Effect::ReplaceDocument(flow, _) => write!(f, "replace the document of {flow}"),
            Effect::Halt { flow, token, flush, by } => {
                write!(f, "halt {flow} {token} {} by {by}", if *flush { "flush" } else { "drop" })
            }
            Effect::CloseReader { flow, is_only_reader } => {
                write!(f, "close the reader of {flow}{}", if *is_only_reader { "" } else { ", which may have another" })
            }
            Effect::WarmUp { flow, order, .. } => {
                write!(f, "keep a warm reader of {flow}{}", if order.may_discard() { ", with a window" } else { "" })
            }
            Effect::CloseWarmReader(flow) => write!(f, "close the warm reader of {flow}"),
            Effect::WarnOfRenewalLoop(flow) => write!(f, "warn that renew_on of {flow} matches every new connection"),
            Effect::WarnOfUpstream(flow, finding) => write!(f, "warn about the upstream of {flow}: {finding:?}"),
            Effect::AdoptReader { flow, token, coverage, .. } => {
                write!(f, "adopt the warm reader of {flow} under {token}, with coverage {coverage:?}")
            }
            Effect::UpdateAssignment { flow, revision, assignment, .. } => {
                write!(f, "record {flow} as {assignment}, if still at revision {revision}")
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
                Phase::Leaving { to, .. } => {
                    let coverage = order.assignment.connections.as_ref().map(|it| it.coverage);
                    let coverage = coverage.map(|it| format!(" with coverage {it:?}")).unwrap_or_default();
                    write!(f, "hand {flow} over to {to}{coverage}, if still at revision {at}")
                }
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
