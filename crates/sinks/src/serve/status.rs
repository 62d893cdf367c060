//! The reason that a running flow with a `serve` sink shows: that it has no reader, or why it failed its last reader.

use std::{sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use tenure_connector::{outlets::GatewayUsage, world::World};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::{FlowId, NodeName},
    moment::Moment,
};
use tracing::info;

/// How long the flow shows a source's failure as its reason, unless the source is opened successfully before then. A
/// failure that needs an operator does not expire.
const FAILURE_TTL: Duration = Duration::from_secs(60);
/// How long the flow counts as having a reader after a gateway's report. Gateways report once a second.
const GATEWAY_READER_TTL: Duration = Duration::from_secs(3);

pub(super) struct Status {
    world: Arc<dyn World>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    readers: usize,
    /// When a gateway last reported a reader.
    read_elsewhere: Option<Moment>,
    failure: Option<(Reason, Moment)>,
    /// The server whose gateway reported the failure. A success on another server does not show that it is over.
    failed_on: Option<NodeName>,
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

    pub(super) fn served_elsewhere(&self, usage: GatewayUsage) {
        let GatewayUsage { flow, server, has_succeeded, failure, .. } = usage;
        self.state().read_elsewhere = Some(self.world.now());
        if let Some(Reason { code, detail, .. }) = failure {
            self.failed(&flow, Reason::new(code, format!("{detail} (in the gateway of {server})")));
            self.state().failed_on = Some(server);
        } else if has_succeeded && self.state().failed_on.as_ref().is_none_or(|failed_on| *failed_on == server) {
            self.opened();
        }
    }

    pub(super) fn failed(&self, flow: &FlowId, reason: Reason) {
        let (now, mut state) = (self.world.now(), self.state());
        if state.logged.is_none_or(|logged| now.since(logged) >= FAILURE_TTL) {
            state.logged = Some(now);
            info!(%flow, %reason, "cannot serve a reader; the source will be opened again for the next request");
        }
        (state.failure, state.failed_on) = (Some((reason, now)), None);
    }

    pub(super) fn reason(&self) -> Option<Reason> {
        let (now, state) = (self.world.now(), self.state());
        let waiting = "no reader is connected; the source is opened when one connects";
        match &state.failure {
            Some((reason, at)) if reason.code.needs_person() || now.since(*at) < FAILURE_TTL => Some(reason.clone()),
            _ if state.readers > 0 || state.read_elsewhere.is_some_and(|at| now.since(at) < GATEWAY_READER_TTL) => None,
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
