//! The node state machine, which manages one node's session and the flows that the node holds.
//!
//! The machine takes the current time and an [`Input`], and returns [`Effect`]s. The runtime performs the effects and
//! feeds their results back.
//!
//! The node has an *inbox* in the store, with one *order* per flow that tells the node to run, hand over or stop the
//! flow. What a flow should be doing is always derived from the inbox and from the session's *standing*: live,
//! unconfirmed or lost (see `desired`). A lost notification can therefore cause a delay, but never incorrect behaviour.
//! What a flow is actually doing is its [`Stage`].
//!
//! ```text
//!   inbox (orders) ---.                       .--> Start, Halt                   (pipelines)
//!   session standing -+--> desired vs. stage -+--> CloseFence, ReadFences        (sinks)
//!   pipeline exits ---'                       '--> HandOver, Release, Conclude   (store)
//! ```
//!
//! The submodules are:
//!
//! - `session`: opens and renews the session, and reacts when it is unconfirmed or lost.
//! - `inbox`, `desired`: keep a copy of the node's inbox, and derive each flow's desired stage from it.
//! - `reconcile`: moves a flow one step towards its desired stage, with a rate limit on starts.
//! - `in_flight_writes`: tracks which writes may still be in flight to a sink.
//! - `results`: handles the results of pipelines, fence updates and commits.
//! - `orphans`: polls the fences of flows that keep running while the session is unconfirmed.
//! - `readers`: closes the connections of live feeds, which outlive their pipelines.
//! - `connections`: gives flows with `continuity` a second connection, on this node or for another one.
//! - `sealing`: keeps a flow connected when its credentials are sealed in the store.
//! - `leaving`: hands over, releases or stops all flows during shutdown.
//!
//! The runtime must deliver exactly one result for each [`Effect::OpenSession`], [`Effect::Renew`] and
//! [`Effect::Start`], however late. The result of any other effect may be lost or duplicated.

mod results;
mod effect;
mod inbox;
mod input;
mod leaving;
mod sealing;
mod session;
mod orphans;
mod rate_limit;
mod readers;
mod stage;
mod reconcile;
mod in_flight_writes;
mod desired;
mod interruptions;
mod connections;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tenure_document::{
    id::{FlowId, NodeName, SessionId},
    moment::{Moment, Rng},
};

pub use interruptions::InterruptionTracker;

pub use connections::{OVERLAP_TIMEOUT, SecondOfFlow, overlap_timeout};
pub use effect::Effect;
pub use input::{Closed, CommitResult, FenceReading, Input};
pub use rate_limit::StartLimit;
pub use stage::{Local, Stage};
pub use tenure_flow_rules::shutdown::ShutdownDeadline;

use self::{connections::ConnectionTable, inbox::Inbox, leaving::Leaving, session::SessionState};
use crate::session::{StallDetector, Standing, Timing};

/// How long an aborted pipeline has to exit before it is abandoned as stuck. An abort only takes effect at an `await`,
/// so it cannot stop a pipeline that is blocking its thread.
pub const STUCK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an aborted pipeline has to exit if its flow is strict and the node's session is not live.
///
/// This timeout is shorter than [`STUCK_TIMEOUT`], because another node may start reading the feed soon. It must also
/// be shorter than [`ABORT_TIMEOUT`](crate::session::ABORT_TIMEOUT). The difference allows for the runtime noticing the
/// timeout late, since it only checks periodically.
pub const STRICT_STUCK_TIMEOUT: Duration = Duration::from_millis(250);
/// Delay between aborting a pipeline and first checking whether it is stuck.
pub const STUCK_CHECK_DELAY: Duration = Duration::from_millis(150);
/// How often the node reads the fences of its running flows while it cannot confirm that its session is still valid.
pub const FENCE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time that a pipeline keeps running while its node can neither confirm its session nor read the fence from
/// the sink. The reader of a live feed continues.
pub const FENCE_POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time to wait for the result of a commit or a fence update. After that, the request is treated as failed and
/// retried.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before a failed renewal is retried. A random jitter of up to the same length is added.
pub const RENEW_RETRY_DELAY: Duration = Duration::from_millis(150);

/// The configuration of a node state machine.
#[derive(Clone, Debug)]
pub struct Setup {
    /// This node's name.
    pub name: NodeName,
    /// The validated timing parameters of the session protocol.
    pub timing: Timing,
    /// Maximum number of flows that the node starts per second.
    pub starts_per_second: u32,
    /// The source of randomness for jitter.
    pub rng: Rng,
}

/// The node state machine. See the module documentation.
#[derive(Debug)]
pub struct NodeMachine {
    setup: Setup,
    session_state: SessionState,
    /// Whether the session was live, unconfirmed or lost when it was last evaluated.
    standing: Standing,
    stall_detector: StallDetector,
    leaving: Leaving,
    inbox: Inbox,
    flows: BTreeMap<FlowId, Local>,
    connections: ConnectionTable,
    rate_limit: StartLimit,
    /// Timers for backoffs and timeouts, ordered by due time and flow. Timers need not be cancelled, because an
    /// outdated timer is harmless.
    timers: BTreeSet<(Moment, FlowId)>,
    next_fence_poll: Moment,
    out: Vec<Effect>,
}

impl NodeMachine {
    /// Creates a node without a session. The node requests a session on its first tick.
    pub fn new(setup: Setup) -> NodeMachine {
        let rate_limit = StartLimit::new(setup.starts_per_second);
        NodeMachine {
            setup,
            session_state: SessionState::Closed { retry_at: Moment(0) },
            standing: Standing::Lost,
            stall_detector: StallDetector::default(),
            leaving: Leaving::No,
            inbox: Inbox::default(),
            flows: BTreeMap::new(),
            connections: ConnectionTable::default(),
            rate_limit,
            timers: BTreeSet::new(),
            next_fence_poll: Moment(0),
            out: Vec::new(),
        }
    }

    /// Processes one input and returns the effects to perform. This is the only way to change the machine's state.
    pub fn step(&mut self, now: Moment, input: Input) -> Vec<Effect> {
        if self.has_left() {
            return Vec::new();
        }
        match input {
            Input::SessionOpened { session, sent } => self.opened(session, sent),
            Input::SessionFailed => self.open_failed(now),
            Input::Renewed { sent, committed } => self.renewed(now, sent, committed),
            Input::RenewFailed => self.renew_failed(now),
            Input::SessionGone => self.session_gone(now),
            Input::InboxBegin => self.inbox_begin(now),
            Input::InboxHas(flow, order, at) => self.inbox_has(now, flow, order, at),
            Input::InboxReady(at) => self.inbox_ready(now, at),
            Input::InboxPut(flow, order, at) => self.inbox_put(now, flow, order, at),
            Input::InboxGone(flow, at) => self.inbox_gone(now, flow, at),
            Input::InboxAt(at) => self.inbox_reached(at),
            Input::Running(flow, token) => self.running(now, flow, token),
            Input::Progressed(flow, token) => self.progressed(&flow, token),
            Input::Exited(flow, token, exit, end) => self.exited(now, flow, token, exit, end),
            Input::FormerSinksFenced(flow, token) => self.former_sinks_fenced(flow, token),
            Input::FenceClosed(flow, token, closed) => self.fence_closed(now, flow, token, closed),
            Input::Committed(flow, revision, result) => self.committed(now, flow, revision, result),
            Input::FenceRead(flow, reading) => self.on_fence_read(now, flow, reading),
            Input::Compared(flow, second, compared) => self.on_second_compared(now, &flow, second, compared),
            Input::Reader(flow, reader, event) => self.on_reader_event(now, &flow, reader, event),
            Input::FaultyNodes(sessions) => self.on_faulty_nodes(now, sessions),
            Input::Leave { alone, is_serving, deadline } => self.leave(now, alone, is_serving, deadline),
            Input::AbortStop(flow) => self.abort_stop(now, flow),
            Input::Tick => (),
        }
        self.pass_time(now);
        std::mem::take(&mut self.out)
    }

    /// Does all work that is due. In a steady state, the time that this takes does not depend on the number of flows.
    fn pass_time(&mut self, now: Moment) {
        if self.stall_detector.must_reopen(now) {
            self.out.push(Effect::ReopenInbox);
        }
        self.update_standing(now);
        self.maintain_session(now);
        self.fire_timers(now);
        self.fire_connection_timers(now);
        self.start_queued(now);
        self.poll_fences(now);
        self.advance_shutdown(now);
    }

    /// Returns the current session, if there is one.
    pub fn session(&self) -> Option<SessionId> {
        self.session_state.session()
    }

    /// Returns whether the session was live, unconfirmed or lost at the last call of `step`. This determines whether
    /// the node may run flows.
    pub fn standing(&self) -> Standing {
        self.standing
    }

    /// Returns true if the node's watch on its inbox is known to lag behind the store. The inbox holds the node's
    /// instructions for its flows.
    pub fn is_stalled(&self) -> bool {
        self.stall_detector.is_stalled()
    }

    /// Returns true if flows are queued behind the start rate limit.
    pub fn is_starting(&self) -> bool {
        self.rate_limit.is_waiting() && self.may_start()
    }

    /// Returns the flows that this node holds.
    pub fn flows(&self) -> &BTreeMap<FlowId, Local> {
        &self.flows
    }

    /// Returns true if this node holds a flow with a streaming feed, which may lose records while no node reads it.
    pub fn reads_streams(&self) -> bool {
        self.flows.values().any(|local| local.reader.is_some())
    }

    /// Returns true once the node has given up all of its flows and closed its session.
    pub fn has_left(&self) -> bool {
        matches!(self.session_state, SessionState::Left)
    }
}
