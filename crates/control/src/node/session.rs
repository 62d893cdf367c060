//! Opens and renews the node's session, and reacts when it becomes unconfirmed or is lost.

use tenure_document::{
    id::{Revision, SessionId},
    moment::Moment,
};

use super::{Effect, Leaving, NodeMachine, RENEW_RETRY_DELAY};
use crate::session::{Session, Standing};

/// The state of the node's session.
///
/// ```text
///   Closed --> Opening --> Open --> Closed      (the store reports it gone; all flows stop before it reopens)
///     ^    failed |          |
///     '-----------'          '----> Left        (SIGTERM, once no flows are left)
/// ```
#[derive(Clone, Debug)]
pub(super) enum SessionState {
    Closed { retry_at: Moment },
    Opening,
    Open { session: Session, renewing: bool, renew_at: Moment },
    Left,
}

impl SessionState {
    pub(super) fn session(&self) -> Option<SessionId> {
        match self {
            SessionState::Open { session, .. } => Some(session.id()),
            SessionState::Closed { .. } | SessionState::Opening | SessionState::Left => None,
        }
    }

    fn standing(&self, now: Moment) -> Standing {
        match self {
            SessionState::Open { session, .. } => session.standing(now),
            SessionState::Closed { .. } | SessionState::Opening | SessionState::Left => Standing::Lost,
        }
    }
}

impl NodeMachine {
    pub(super) fn opened(&mut self, session: SessionId, sent: Moment) {
        if !matches!(self.session_state, SessionState::Opening) {
            return; // The node is not waiting for a session, so ignore the one that was just opened. That session's lease will expire.
        }
        let session = Session::open(session, &self.setup.timing, sent);
        self.out.push(Effect::Validity(session.valid_until()));
        self.session_state =
            SessionState::Open { session, renewing: false, renew_at: sent.after(self.setup.timing.renew) };
        if self.leaving != Leaving::No {
            self.mark_leaving();
        }
    }

    pub(super) fn open_failed(&mut self, now: Moment) {
        if matches!(self.session_state, SessionState::Opening) {
            self.session_state = SessionState::Closed { retry_at: now.after(self.setup.timing.renew) };
        }
    }

    pub(super) fn renewed(&mut self, now: Moment, sent: Moment, committed: Revision) {
        // A late response for a session that has since been lost is harmless. If the node has no session now, the
        // response is ignored. If the node has a newer session, that session was opened after the renewal was sent, so
        // the response cannot extend the newer session's validity.
        let SessionState::Open { session, renewing, renew_at } = &mut self.session_state else { return };
        session.acked(sent);
        *renewing = false;
        *renew_at = sent.after(self.setup.timing.renew);
        self.out.push(Effect::Validity(session.valid_until()));
        self.stall_detector.expect(now, committed);
    }

    pub(super) fn renew_failed(&mut self, now: Moment) {
        let SessionState::Open { renewing, renew_at, .. } = &mut self.session_state else { return };
        *renewing = false;
        *renew_at = now.after(RENEW_RETRY_DELAY + self.setup.rng.jitter(RENEW_RETRY_DELAY));
    }

    pub(super) fn session_gone(&mut self, now: Moment) {
        let SessionState::Open { .. } = &self.session_state else { return };
        self.session_state = SessionState::Closed { retry_at: now };
        self.out.push(Effect::Validity(Moment(0)));
        // The session may have ended because the store was rolled back to an earlier revision. Forget the latest
        // revision seen, so that new instructions from the store are not ignored as outdated.
        self.inbox.forget_horizon();
        self.stall_detector.reset();
    }

    /// Evaluates whether the session is live, unconfirmed or lost. If that has changed, reconciles every flow.
    pub(super) fn update_standing(&mut self, now: Moment) {
        let standing = self.session_state.standing(now);
        if standing == self.standing {
            return;
        }
        self.standing = standing;
        match standing {
            Standing::Unconfirmed => self.start_fence_polling(now),
            Standing::Lost => self.rate_limit.clear(),
            Standing::Live => (),
        }
        self.reconcile_all(now);
    }

    pub(super) fn maintain_session(&mut self, now: Moment) {
        match &mut self.session_state {
            // Open a new session only after all flows of the old session have stopped, so that no flow carries over
            // into the new one.
            SessionState::Closed { retry_at }
                if *retry_at <= now && self.flows.is_empty() && self.leaving == Leaving::No =>
            {
                self.session_state = SessionState::Opening;
                self.out.push(Effect::OpenSession);
            }
            SessionState::Open { session, renewing, renew_at } if !*renewing && *renew_at <= now => {
                *renewing = true;
                self.out.push(Effect::Renew(session.id()));
            }
            SessionState::Closed { .. } | SessionState::Opening | SessionState::Open { .. } | SessionState::Left => (),
        }
    }

    /// Returns true if flows may be started, which requires a live session and an inbox watch that is not stalled.
    pub(super) fn may_start(&self) -> bool {
        self.standing == Standing::Live && !self.stall_detector.is_stalled()
    }
}
