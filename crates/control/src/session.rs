//! A node's session, which lasts as long as one store lease and determines whether the node may act.
//!
//! ```text
//!            renewal acknowledged (counted from when it was sent)
//!                 .------------------------------.
//!                 v                              |
//!   open ------> Live ---- V without one ----> Unconfirmed
//!                 |                              |
//!                 '---- store reports it gone ---+----> Lost (final)
//! ```
//!
//! The node counts its validity V from the time at which it *sent* the last acknowledged renewal, on a clock that keeps
//! running while the machine is suspended. The store counts the TTL from the time at which it received the renewal. As
//! long as inequality T1 holds (see [`Timing::check`]), the node has therefore stopped its strict flows before the
//! store can expire the session.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};
use tenure_document::{
    id::{Revision, SessionId},
    moment::Moment,
};

/// The timing parameters of the session protocol. The protocol depends on the relations between them, and
/// [`Timing::check`] rejects invalid combinations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Timing {
    /// How long the store keeps a session after the last renewal it received.
    pub ttl: Duration,
    /// The interval between renewals, measured from when the previous one was sent.
    pub renew: Duration,
    /// The timeout for one request to the store.
    pub rpc_timeout: Duration,
    /// How long a node considers its session live, measured from when it sent the last acknowledged renewal. The
    /// protocol's inequalities call this V.
    pub valid: Duration,
    /// Maximum time that a node may take to stop a strict flow (called sigma in the protocol's inequalities).
    pub stop_budget: Duration,
    /// The tolerated difference in speed between any two clocks, in thousandths (called rho in the protocol's
    /// inequalities).
    pub rate_error_permille: u32,
    /// The interval between heartbeats from the store's leader.
    pub heartbeat: Duration,
    /// The shortest election timeout of the store.
    pub election_min: Duration,
    /// The longest election timeout of the store, which is also the length of the leader's lease.
    pub election_max: Duration,
}

impl Default for Timing {
    fn default() -> Timing {
        let ms = Duration::from_millis;
        Timing {
            ttl: ms(5000),
            renew: ms(1000),
            rpc_timeout: ms(800),
            valid: ms(3500),
            stop_budget: ms(1000),
            rate_error_permille: 10,
            heartbeat: ms(60),
            election_min: ms(300),
            election_max: ms(600),
        }
    }
}

/// The time allowed for one round of voting when the store elects a new leader. Voting starts after the old leader's
/// lease and the election timeout have both expired.
const VOTE_ROUND_PERIOD: Duration = Duration::from_millis(200);

/// Maximum time for a node to detect that an aborted strict flow is still running, and to exit the process. This time
/// is part of `stop_budget`.
pub const ABORT_TIMEOUT: Duration = Duration::from_millis(500);

impl Timing {
    /// Returns the longest time that the embedded store is without a leader after the leader dies. The voters wait for
    /// the leader's lease to expire, then for an election timeout, then for a round of voting.
    pub fn failover_max(&self) -> Duration {
        self.election_max * 2 + VOTE_ROUND_PERIOD
    }

    /// Returns the default for `valid`, which is 0.7 times `ttl`. The result is capped so that a node can stop its
    /// strict flows before its session expires (rule T1 of [`Timing::check`]). It is never less than the `valid` of
    /// `Timing::default()`.
    pub fn default_valid(&self) -> Duration {
        let limit = self.earliest_expiry().saturating_sub(self.stop_budget);
        self.scaled(Timing::default().valid, limit)
    }

    /// Returns the default for `rpc_timeout`, which is 0.16 times `ttl`. The result is capped so that a session
    /// survives one lost renewal or a change of the store's leader (rules T2 and T3 of [`Timing::check`]). It is never
    /// less than the `rpc_timeout` of `Timing::default()`.
    pub fn default_rpc_timeout(&self) -> Duration {
        let spare = self.valid.saturating_sub(self.renew);
        self.scaled(Timing::default().rpc_timeout, (spare / 2).min(spare.saturating_sub(self.failover_max())))
    }

    /// Multiplies `standard` by the ratio of `ttl` to the default `ttl`, rounding down to whole milliseconds. The
    /// result is capped at `limit`, but is never less than `standard`.
    fn scaled(&self, standard: Duration, limit: Duration) -> Duration {
        let millis = standard.as_millis() * self.ttl.as_millis() / Timing::default().ttl.as_millis();
        Duration::from_millis(u64::try_from(millis.min(limit.as_millis())).unwrap_or(u64::MAX)).max(standard)
    }

    /// Returns the shortest time after a renewal in which the session can expire, as measured on the node's clock. This
    /// assumes the worst tolerated case, in which the node's clock runs slow and the store's clock runs fast.
    fn earliest_expiry(&self) -> Duration {
        self.ttl * 1000u32.saturating_sub(self.rate_error_permille) / (1000 + self.rate_error_permille)
    }

    /// Validates the timing parameters. Returns one message for each inequality that does not hold, with its values and
    /// a suggested fix.
    pub fn check(&self) -> Result<(), Vec<String>> {
        let mut errors = Vec::new();
        let silent_by = self.valid + self.stop_budget;
        let expires_after = self.earliest_expiry();
        if silent_by > expires_after {
            errors.push(format!(
                "T1: a node must stop its strict flows before its session can expire: session-valid {:?} + \
                 stop-budget {:?} = {silent_by:?} must not exceed session-ttl {:?} less the clock rate error \
                 ({expires_after:?}); raise session-ttl or lower session-valid",
                self.valid, self.stop_budget, self.ttl
            ));
        }
        if self.stop_budget < ABORT_TIMEOUT {
            errors.push(format!(
                "stop-budget {:?} must be at least {ABORT_TIMEOUT:?}, because it can take that long to abort a \
                 strict flow that does not stop on request",
                self.stop_budget
            ));
        }
        let two_tries = self.renew + 2 * self.rpc_timeout;
        if two_tries > self.valid {
            errors.push(format!(
                "T2: a session must stay valid if one renewal is lost: renew {:?} + 2 x rpc-timeout {:?} = \
                 {two_tries:?} must not exceed session-valid {:?}; renew more often or raise session-valid",
                self.renew, self.rpc_timeout, self.valid
            ));
        }
        let ride = self.renew + self.failover_max() + self.rpc_timeout;
        if ride > self.valid {
            errors.push(format!(
                "T3: a change of the store's leader must not stop strict flows: renew {:?} + failover {:?} + rpc-timeout {:?} = {ride:?} \
                 must not exceed session-valid {:?}; shorten election-max or raise session-valid",
                self.renew,
                self.failover_max(),
                self.rpc_timeout,
                self.valid
            ));
        }
        if self.heartbeat * 2 >= self.election_min || self.election_min > self.election_max {
            errors.push(format!(
                "the store's heartbeat interval must be less than half of election-min, and election-min \
                 must not exceed election-max: heartbeat {:?}, election {:?} to {:?}",
                self.heartbeat, self.election_min, self.election_max
            ));
        }
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }
}

/// The state of a node's session, which determines whether the node may act.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Standing {
    /// The session was renewed recently, so the node may act.
    Live,
    /// The session has not been renewed in time and may have expired. The node starts no flows. Strict flows stop,
    /// while fenced flows keep running and poll their fences to detect a takeover.
    #[serde(rename = "doubtful")]
    Unconfirmed,
    /// The store reported that the session has ended. This state is final.
    Lost,
}

/// A node's view of its own session.
#[derive(Clone, Debug)]
pub struct Session {
    id: SessionId,
    valid: Duration,
    /// When the last acknowledged renewal was *sent*.
    sent: Moment,
    lost: bool,
}

impl Session {
    /// Creates a session that the store opened in response to a request sent at `sent`.
    pub fn open(id: SessionId, timing: &Timing, sent: Moment) -> Session {
        Session { id, valid: timing.valid, sent, lost: false }
    }

    /// Returns the session's ID.
    pub fn id(&self) -> SessionId {
        self.id
    }

    /// Records that the renewal sent at `sent` was acknowledged.
    pub fn acked(&mut self, sent: Moment) {
        self.sent = self.sent.max(sent);
    }

    /// Records that the store has reported the session as ended.
    pub fn gone(&mut self) {
        self.lost = true;
    }

    /// Returns the time until which the session is known to be valid, or time zero once it is lost.
    pub fn valid_until(&self) -> Moment {
        if self.lost { Moment(0) } else { self.sent.after(self.valid) }
    }

    /// Returns the session's standing at `now`.
    pub fn standing(&self, now: Moment) -> Standing {
        if self.lost {
            Standing::Lost
        } else if now < self.valid_until() {
            Standing::Live
        } else {
            Standing::Unconfirmed
        }
    }
}

/// How long a watch may lag behind the store before it counts as stalled. The store's current revision is known from
/// the responses to session renewals.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Detects when a node's watch on the store has stalled. The response to each session renewal contains a committed
/// revision. The watch is stalled if it does not reach that revision in time.
#[derive(Clone, Debug, Default)]
pub struct StallDetector {
    at: Revision,
    awaited: Option<Awaited>,
    stalled: bool,
}

#[derive(Clone, Debug)]
struct Awaited {
    revision: Revision,
    since: Moment,
    /// The time at which the watch last delivered an event or was reopened.
    last_activity: Moment,
}

impl StallDetector {
    /// Records that the watch has delivered all changes up to revision `at`.
    pub fn on_revision(&mut self, at: Revision) {
        self.at = self.at.max(at);
        if self.awaited.as_ref().is_some_and(|awaited| self.at >= awaited.revision) {
            self.awaited = None;
            self.stalled = false;
        }
    }

    /// Records that the watch has delivered an event, even if the event is only part of a long listing. An active watch
    /// is not reopened even if it is lagging, because reopening would discard its progress.
    pub fn on_activity(&mut self, now: Moment) {
        if let Some(awaited) = &mut self.awaited {
            awaited.last_activity = now;
        }
    }

    /// Records that the watch must catch up to revision `committed`, which the store reported in its response to a
    /// session renewal.
    pub fn expect(&mut self, now: Moment, committed: Revision) {
        if committed > self.at && self.awaited.is_none() {
            self.awaited = Some(Awaited { revision: committed, since: now, last_activity: now });
        }
    }

    /// Returns true if the watch should be reopened now, because it is stalled and is delivering no events. While no
    /// event arrives, this returns true once per [`STALL_TIMEOUT`].
    pub fn must_reopen(&mut self, now: Moment) -> bool {
        let Some(awaited) = self.awaited.as_mut().filter(|a| now >= a.since.after(STALL_TIMEOUT)) else { return false };
        self.stalled = true;
        let is_idle = now >= awaited.last_activity.after(STALL_TIMEOUT);
        if is_idle {
            awaited.last_activity = now;
        }
        is_idle
    }

    /// Returns true while the watch is known to be lagging. The node starts no flows during that time.
    pub fn is_stalled(&self) -> bool {
        self.stalled
    }

    /// Returns the revision that the watch has reached.
    pub fn at(&self) -> Revision {
        self.at
    }

    /// Resets the detector for a new session.
    pub fn reset(&mut self) {
        *self = StallDetector::default();
    }
}

impl fmt::Display for Standing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Standing::Live => "live",
            Standing::Unconfirmed => "unconfirmed",
            Standing::Lost => "lost",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(sent: u64) -> Session {
        Session::open(SessionId(7), &Timing::default(), Moment(sent))
    }

    #[test]
    fn session_validity_is_measured_from_when_the_renewal_was_sent() {
        let mut s = session(0);
        assert_eq!(s.standing(Moment(3499)), Standing::Live);
        s.acked(Moment(1000)); // `acked` takes the time at which the renewal was sent. The time at which the response arrived is irrelevant.
        assert_eq!(s.standing(Moment(4499)), Standing::Live);
        assert_eq!(s.standing(Moment(4500)), Standing::Unconfirmed);
    }

    #[test]
    fn an_unconfirmed_session_becomes_live_again_after_a_successful_renewal() {
        let mut s = session(0);
        assert_eq!(s.standing(Moment(9000)), Standing::Unconfirmed);
        s.acked(Moment(8900));
        assert_eq!(s.standing(Moment(9000)), Standing::Live);
    }

    #[test]
    fn a_late_ack_does_not_revive_a_lost_session() {
        let mut s = session(0);
        s.gone();
        s.acked(Moment(100));
        assert_eq!(s.standing(Moment(101)), Standing::Lost);
        assert_eq!(s.valid_until(), Moment(0));
    }

    #[test]
    fn an_ack_for_an_older_renewal_does_not_shorten_the_session() {
        let mut s = session(5000);
        s.acked(Moment(4000));
        assert_eq!(s.valid_until(), Moment(8500));
    }

    #[test]
    fn timing_settings_just_outside_their_limits_are_rejected() {
        let good = Timing::default();
        assert_eq!(good.check(), Ok(()));
        let names = |t: Timing| -> Vec<String> {
            t.check().unwrap_err().iter().map(|m| m.split(':').next().unwrap_or_default().to_owned()).collect()
        };
        assert_eq!(names(Timing { ttl: Duration::from_millis(4590), ..good }), ["T1"]);
        assert_eq!(names(Timing { rpc_timeout: Duration::from_millis(1251), ..good }), ["T2", "T3"]);
        assert_eq!(names(Timing { election_max: Duration::from_millis(751), ..good }), ["T3"]);
        let hasty = Timing { stop_budget: ABORT_TIMEOUT - Duration::from_millis(1), ..good };
        assert!(hasty.check().unwrap_err()[0].starts_with("stop-budget"));
        let slow = Timing { heartbeat: Duration::from_millis(150), ..good };
        assert!(slow.check().is_err());
    }

    /// Returns the default values of `valid` and `rpc_timeout` for `timing`, in milliseconds.
    fn defaults_for(mut timing: Timing) -> (u128, u128) {
        timing.valid = timing.default_valid();
        (timing.valid.as_millis(), timing.default_rpc_timeout().as_millis())
    }

    #[test]
    fn default_timeouts_grow_with_the_session_ttl() {
        let with_ttl = |seconds| Timing { ttl: Duration::from_secs(seconds), ..Timing::default() };
        assert_eq!(defaults_for(with_ttl(3)), (3500, 800));
        assert_eq!(defaults_for(with_ttl(5)), (3500, 800));
        assert_eq!(defaults_for(with_ttl(30)), (21_000, 4800));
        // A node must stop its strict flows before its session can expire (rule T1). Here that limits `valid` plus
        // `stop_budget` to 29.405 s.
        assert_eq!(defaults_for(Timing { stop_budget: Duration::from_secs(20), ..with_ttl(30) }), (9405, 4202));
        // `valid` is 3.5 s here. A renewal must fit into that time even if the store changes leader (rule T3), which
        // limits `rpc_timeout` to 1.1 s.
        assert_eq!(with_ttl(30).default_rpc_timeout(), Duration::from_millis(1100));
    }

    proptest::proptest! {
        #[test]
        fn scaling_the_default_timeouts_never_makes_valid_settings_invalid(
            ttl in 3000u64..40_000,
            renew in 100u64..2000,
            stop_budget in 500u64..15_000,
            election_max in 300u64..1200,
            valid in proptest::option::of(2000u64..20_000),
            rpc_timeout in proptest::option::of(100u64..2000),
        ) {
            let (ms, standard) = (Duration::from_millis, Timing::default());
            let fixed = Timing {
                ttl: ms(ttl),
                renew: ms(renew),
                stop_budget: ms(stop_budget),
                election_max: ms(election_max),
                valid: valid.map_or(standard.valid, ms),
                rpc_timeout: rpc_timeout.map_or(standard.rpc_timeout, ms),
                ..standard
            };
            let mut scaled = Timing { valid: valid.map_or(fixed.default_valid(), ms), ..fixed };
            scaled.rpc_timeout = rpc_timeout.map_or(scaled.default_rpc_timeout(), ms);
            assert!(fixed.check().is_err() || scaled.check().is_ok(), "{scaled:?}");
            assert!(scaled.valid >= fixed.valid && scaled.rpc_timeout >= fixed.rpc_timeout, "{scaled:?}");
        }
    }

    #[test]
    fn a_stalled_store_watch_is_reopened_until_it_catches_up() {
        let mut h = StallDetector::default();
        h.on_revision(Revision(5));
        h.expect(Moment(0), Revision(5));
        assert!(!h.must_reopen(Moment(9999)), "the watch has already reached that revision");
        h.expect(Moment(10_000), Revision(6));
        assert!(!h.must_reopen(Moment(10_999)));
        assert!(h.must_reopen(Moment(11_000)) && h.is_stalled());
        assert!(!h.must_reopen(Moment(11_500)), "the watch is reopened at most once a second");
        assert!(h.must_reopen(Moment(12_000)));
        h.on_revision(Revision(6));
        assert!(!h.is_stalled() && !h.must_reopen(Moment(99_999)));
    }

    #[test]
    fn a_store_watch_is_not_reopened_while_it_is_still_loading_records() {
        let mut h = StallDetector::default();
        h.expect(Moment(0), Revision(6));
        for now in (100..3000).step_by(100) {
            h.on_activity(Moment(now));
            assert!(!h.must_reopen(Moment(now)), "the listing is still making progress");
        }
        assert!(h.is_stalled(), "the watch is lagging nevertheless");
        assert!(h.must_reopen(Moment(3900)), "the listing has stopped making progress");
    }
}
