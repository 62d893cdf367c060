//! Graceful shutdown. The node hands each flow over to another node, or else releases it. As a last resort, it just
//! stops the flow and closes its session.

use tenure_document::{id::FlowId, moment::Moment};
use tenure_flow_rules::shutdown::ShutdownDeadline;

use super::{Effect, NodeMachine, STUCK_CHECK_DELAY, Stage, session::SessionState};
use crate::session::Standing;

/// The progress of a node's shutdown. The [`ShutdownDeadline`] limits every stage, so the process always exits.
///
/// ```text
///   No --> HandingOver -- not taken over in time --> Releasing -- timeout --> Ending
///    \                                                 ^   |                    ^
///     '---------------- only node ---------------------'   '- store is down ----'
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Leaving {
    No,
    /// The coordinator is moving the flows to other nodes, with one planned move each.
    HandingOver {
        deadline: ShutdownDeadline,
        /// Whether open requests keep the node in this stage, even if it is alone or has no flows left.
        is_serving: bool,
    },
    /// No other node has taken the remaining flows, so they are released for a node that joins later.
    Releasing {
        deadline: ShutdownDeadline,
        since: Moment,
    },
    /// The node could not record in the store that it releases its flows. It stops the remaining flows and closes its
    /// session.
    Ending,
}

impl NodeMachine {
    /// Begins the shutdown. A repeated request does not restart it.
    pub(super) fn leave(&mut self, now: Moment, alone: bool, is_serving: bool, deadline: ShutdownDeadline) {
        let releases = alone && !is_serving;
        match &mut self.leaving {
            Leaving::No => self.mark_leaving(),
            Leaving::HandingOver { .. } if releases => (),
            Leaving::HandingOver { is_serving: known, .. } => return *known = is_serving,
            Leaving::Releasing { .. } | Leaving::Ending => return,
        }
        let next = match releases {
            true => Leaving::Releasing { deadline, since: now },
            false => Leaving::HandingOver { deadline, is_serving },
        };
        self.enter(now, next);
    }

    /// Moves the deadline of a stopping pipeline to now. Its exit then does not prove that its last write has ended.
    pub(super) fn abort_stop(&mut self, now: Moment, flow: FlowId) {
        if let Some(Stage::Halting { token, flush, by, .. }) = self.flows.get_mut(&flow).map(|local| &mut local.stage)
            && now < *by
        {
            *by = now;
            self.timers.insert((now.after(STUCK_CHECK_DELAY), flow.clone()));
            self.out.push(Effect::Halt { flow, token: *token, flush: *flush, by: now });
        }
    }

    pub(super) fn mark_leaving(&mut self) {
        if let Some(session) = self.session() {
            self.out.push(Effect::MarkLeaving(session));
        }
    }

    /// Returns true if the flows that this node holds should be released.
    pub(super) fn is_releasing(&self) -> bool {
        matches!(self.leaving, Leaving::Releasing { .. })
    }

    pub(super) fn advance_shutdown(&mut self, now: Moment) {
        match self.leaving {
            Leaving::HandingOver { deadline, .. } if deadline.reading_ends_at() <= now => {
                let is_live = self.standing == Standing::Live;
                self.enter(now, if is_live { Leaving::Releasing { deadline, since: now } } else { Leaving::Ending });
            }
            Leaving::Releasing { deadline, since }
                if deadline.releases_end_at(since, self.standing != Standing::Unconfirmed) <= now =>
            {
                self.enter(now, Leaving::Ending);
            }
            Leaving::No => return,
            Leaving::HandingOver { .. } | Leaving::Releasing { .. } | Leaving::Ending => (),
        }
        if self.has_nothing_left() {
            self.out.push(Effect::CloseSession(self.session()));
            self.session_state = SessionState::Left;
            self.standing = Standing::Lost;
        }
    }

    fn enter(&mut self, now: Moment, next: Leaving) {
        self.leaving = next;
        self.connections.end_overlaps_by(match next {
            Leaving::HandingOver { deadline, .. } => deadline.reading_ends_at(),
            Leaving::Releasing { deadline, since } => deadline.release_overlaps_end_at(since),
            Leaving::No | Leaving::Ending => now,
        });
        self.reconcile_all(now);
    }

    fn has_nothing_left(&self) -> bool {
        !matches!(self.leaving, Leaving::HandingOver { is_serving: true, .. })
            && self.flows.is_empty()
            && self.connections.flows().next().is_none()
            && match &self.session_state {
                SessionState::Open { session, .. } => {
                    self.leaving == Leaving::Ending || !self.inbox.has_any_of(session.id())
                }
                SessionState::Closed { .. } => true,
                // If a session is being opened, wait for the result so that it can be closed. Otherwise the session
                // would outlive the process.
                SessionState::Opening | SessionState::Left => false,
            }
    }
}
