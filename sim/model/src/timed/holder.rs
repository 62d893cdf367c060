//! The holder of a strict flow. All times in this module are measured on the holder's own clock.

use tenure_control::session::{Session, Standing, Timing};
use tenure_document::{
    flow::OnLeaseLoss,
    id::{FlowId, SessionId},
    moment::Moment,
    token::{self, Token},
};
use tenure_flow_rules::grant::{Grant, Validity};

/// The current time on the holder's clock. States store only ages, so every state can use the same current time.
const NOW: Moment = Moment(1_000_000);

/// The state of the holder. Ages are in milliseconds of the holder's clock. They are capped at `oldest`, because all
/// greater ages are equivalent.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Holder {
    /// How long ago the last acknowledged renewal was sent.
    pub age: u64,
    /// Whether the holder has been notified that its session has ended.
    pub lost: bool,
    /// The holder's renewals that are in flight.
    pub renewals: [Option<Renewal>; 2],
    /// Whether the holder is reading the feed.
    pub(super) reading: Reading,
    /// Whether the holder has ever stopped reading because its session was unconfirmed.
    pub was_doubtful: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Reading {
    Yes,
    /// The pipeline was asked to stop, and has `left` milliseconds to do so.
    Stopping {
        left: u64,
    },
    No,
}

/// A request to renew the session.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Renewal {
    /// How long ago the request was sent.
    pub age: u64,
    /// The progress of the request.
    pub stage: Stage,
}

/// The progress of a renewal request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Stage {
    /// The request is on its way to the store.
    Sent,
    /// A successful response is on its way to the holder.
    Answered,
    /// An error response is on its way to the holder, because the session has ended.
    Refused,
}

/// Returns the age at which the session is no longer valid and the holder must have stopped reading.
fn oldest(timing: &Timing) -> u64 {
    (timing.valid + timing.stop_budget).as_millis() as u64
}

impl Holder {
    pub(super) fn new() -> Holder {
        Holder { age: 0, lost: false, renewals: [None; 2], reading: Reading::Yes, was_doubtful: false }
    }

    /// Builds Tenure's real `Session` from this state.
    fn session(&self, timing: &Timing) -> Session {
        let mut session = Session::open(SessionId(1), timing, Moment(NOW.0 - self.age));
        if self.lost {
            session.gone();
        }
        session
    }

    /// Returns the state of the holder's session, which determines whether the holder may act.
    pub fn standing(&self, timing: &Timing) -> Standing {
        self.session(timing).standing(NOW)
    }

    /// True while the holder's source may be open.
    pub fn reads(&self) -> bool {
        self.reading != Reading::No
    }

    /// True if the holder's grant issues a permit to write to the sink.
    pub fn may_write(&self, timing: &Timing) -> bool {
        let grant = Grant {
            flow: FlowId::new("f").expect("a name"),
            token: Token::first(1, 1),
            holder: token::Holder(1),
            origin: 0,
            context: None,
            on_lease_loss: OnLeaseLoss::Stop,
            validity: Validity::until(self.session(timing).valid_until()),
        };
        grant.permit(NOW).is_some()
    }

    /// Advances the holder's clock by `by` milliseconds. If the session's validity runs out in that period, the stop
    /// budget counts from that exact moment on the holder's clock.
    pub(super) fn pass(&mut self, by: u64, timing: &Timing) {
        let oldest = oldest(timing);
        self.age = (self.age + by).min(oldest);
        for renewal in self.renewals.iter_mut().flatten() {
            renewal.age = (renewal.age + by).min(oldest);
        }
        self.reading = match self.reading {
            Reading::Stopping { left } if left <= by => Reading::No,
            Reading::Stopping { left } => Reading::Stopping { left: left - by },
            reading => reading,
        };
        self.judge(timing);
    }

    /// Starts to stop the reader if the session is no longer valid.
    fn judge(&mut self, timing: &Timing) {
        if self.reading != Reading::Yes || self.standing(timing) == Standing::Live {
            return;
        }
        let since = if self.lost { 0 } else { self.age - timing.valid.as_millis() as u64 };
        let left = (timing.stop_budget.as_millis() as u64).saturating_sub(since);
        self.was_doubtful |= !self.lost;
        self.reading = if left == 0 { Reading::No } else { Reading::Stopping { left } };
    }

    pub(super) fn send(&mut self, at: usize) {
        self.renewals[at] = Some(Renewal { age: 0, stage: Stage::Sent });
    }

    pub(super) fn answered(&mut self, at: usize, timing: &Timing, counts_from_the_send: bool) {
        let Some(renewal) = self.renewals[at].take() else { return };
        let mut session = self.session(timing);
        match renewal.stage {
            Stage::Refused => session.gone(),
            Stage::Answered if counts_from_the_send => session.acked(Moment(NOW.0 - renewal.age)),
            Stage::Answered => session.acked(NOW),
            Stage::Sent => return,
        }
        self.lost = session.standing(NOW) == Standing::Lost;
        if self.lost {
            // A lost session is never renewed, so its age no longer matters.
            (self.age, self.renewals) = (0, [None; 2]);
        } else {
            self.age = NOW.after(timing.valid).0 - session.valid_until().0;
        }
        self.judge(timing);
    }
}
