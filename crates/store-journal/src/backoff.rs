//! Exponential backoff with jitter for requests to the database.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use crate::{health::RequestKind, random::random_u64};

/// Number of consecutive failures after which requests of one kind are delayed.
const FAILURES_BEFORE_BACKOFF: u32 = 3;
const INITIAL_BACKOFF: Duration = Duration::from_millis(40);
/// Maximum delay between retries. It is short enough for a session to survive a brief outage.
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// Returns the delay before a retry. The delay starts at `first` and doubles with each retry, up to `max`. It is then
/// randomly reduced by up to half, so that servers do not retry in lockstep.
pub(crate) fn jittered_backoff(first: Duration, max: Duration, retries: u32) -> Duration {
    let pause = tenure_backoff::delay(first, max, retries);
    pause * (500 + (random_u64() % 500) as u32) / 1_000
}

/// An exponential backoff shared by all of a server's failing requests, so that the retry rate does not depend on the
/// number of callers. Failures are counted per kind of request, so a database that rejects only writes is still read at
/// full speed.
#[derive(Default)]
pub(crate) struct Backoff {
    state: Mutex<State>,
    /// Waiting requests take turns in order of arrival.
    queue: tokio::sync::Mutex<()>,
    recovered: Notify,
}

#[derive(Default)]
struct State {
    failures: BTreeMap<RequestKind, u32>,
    /// The earliest time at which the next request may be sent. Applies only to the kinds of request that are backing
    /// off.
    next: Option<Instant>,
}

impl State {
    /// Returns how often this kind of request has failed since its backoff began, or `None` if it is not backing off.
    fn retries(&self, kind: RequestKind) -> Option<u32> {
        self.failures.get(&kind)?.checked_sub(FAILURES_BEFORE_BACKOFF)
    }

    /// Admits a request now, or returns the time until which it must wait.
    fn admit(&mut self, kind: RequestKind, now: Instant) -> Result<(), Instant> {
        let Some(retries) = self.retries(kind) else { return Ok(()) };
        if let Some(next) = self.next.filter(|next| now < *next) {
            return Err(next);
        }
        self.next = Some(now + jittered_backoff(INITIAL_BACKOFF, MAX_BACKOFF, retries));
        Ok(())
    }
}

impl Backoff {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Waits until a request may be sent. Returns false if its turn does not come before the deadline.
    pub(crate) async fn wait(&self, kind: RequestKind, deadline: Instant) -> bool {
        if self.state().retries(kind).is_none() {
            return true;
        }
        let turn = async {
            let _first_in_line = self.queue.lock().await;
            loop {
                let recovered = pin!(self.recovered.notified());
                let Err(next) = self.state().admit(kind, Instant::now()) else { return };
                drop(timeout_at(next, recovered).await);
            }
        };
        Instant::now() < deadline && timeout_at(deadline, turn).await.is_ok()
    }

    pub(crate) fn failed(&self, kind: RequestKind) {
        let state = &mut *self.state();
        let failures = state.failures.entry(kind).or_default();
        *failures = failures.saturating_add(1);
    }

    /// Records a success. If this kind of request was backing off, the outage is probably over, so all other kinds are
    /// retried immediately.
    pub(crate) fn succeeded(&self, kind: RequestKind) {
        let state = &mut *self.state();
        if state.retries(kind).is_some() {
            *state = State::default();
            self.recovered.notify_waiters();
        }
        state.failures.remove(&kind);
    }
}
