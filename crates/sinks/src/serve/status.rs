//! The reason that a running flow with a `serve` sink shows: that it has no reader, or why it failed its last reader.

use std::{sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use tenure_core::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::Moment,
};
use tenure_pipeline::world::World;
use tracing::info;

/// How long the flow shows a source's failure as its reason, unless the source is opened successfully before then. A
/// failure that needs an operator does not expire.
const FAILURE_TTL: Duration = Duration::from_secs(60);

pub(super) struct Status {
    world: Arc<dyn World>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    readers: usize,
    failure: Option<(Reason, Moment)>,
    /// When a failure was last logged. Readers retry without a backoff, so not every failure is logged.
    logged: Option<Moment>,
}

/// Counts as one connected reader until it is dropped.
pub(super) struct Present<'s>(&'s Status);

impl Status {
    pub(super) fn new(world: Arc<dyn World>) -> Status {
        Status { world, state: Mutex::default() }
    }

    pub(super) fn reader(&self) -> Present<'_> {
        self.state().readers += 1;
        Present(self)
    }

    /// Notes that the source was opened successfully.
    pub(super) fn opened(&self) {
        self.state().failure = None;
    }

    pub(super) fn failed(&self, flow: &FlowId, reason: Reason) {
        let (now, mut state) = (self.world.now(), self.state());
        if state.logged.is_none_or(|logged| now.since(logged) >= FAILURE_TTL) {
            state.logged = Some(now);
            info!(%flow, %reason, "cannot serve a reader; the source will be opened again for the next request");
        }
        state.failure = Some((reason, now));
    }

    pub(super) fn reason(&self) -> Option<Reason> {
        let (now, state) = (self.world.now(), self.state());
        let waiting = "no reader is connected; the source is opened when one connects";
        match &state.failure {
            Some((reason, at)) if reason.code.needs_person() || now.since(*at) < FAILURE_TTL => Some(reason.clone()),
            _ if state.readers > 0 => None,
            Some((reason, _)) => {
                Some(Reason::new(Code::NoReader, format!("{waiting}; the last attempt failed: {reason}")))
            }
            None => Some(Reason::new(Code::NoReader, waiting)),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl Drop for Present<'_> {
    fn drop(&mut self) {
        self.0.state().readers -= 1;
    }
}
