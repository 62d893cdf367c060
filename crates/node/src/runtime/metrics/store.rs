//! Measures the latency and the failures of this node's requests to the store.

use futures_util::future::BoxFuture;
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use tenure_document::moment::Moment;

use super::{Clock, LatencyHistogram};

/// The kind of a request to the store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Read,
    Commit,
    /// Opens or renews the node's session. A node sends these all the time, so they show whether the store is up.
    Lease,
}

type OperationLabel = [(&'static str, &'static str); 1];

impl Operation {
    fn label(self) -> OperationLabel {
        let name = match self {
            Operation::Read => "read",
            Operation::Commit => "commit",
            Operation::Lease => "lease",
        };
        [("operation", name)]
    }
}

/// The metrics of a node's requests to the store. Clones share the same values.
#[derive(Clone, Default)]
pub(super) struct StoreRequests {
    durations: Family<OperationLabel, LatencyHistogram>,
    failures: Family<OperationLabel, Counter>,
    up: Gauge,
    clock: Clock,
}

/// A request in flight. It is counted when it is dropped, because a caller's timeout drops the request.
struct Measurement<'a> {
    requests: &'a StoreRequests,
    operation: Operation,
    started: Moment,
    has_succeeded: bool,
}

impl StoreRequests {
    pub(super) fn new(clock: Clock) -> StoreRequests {
        StoreRequests { clock, ..StoreRequests::default() }
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        // Create every series in advance. `increase()` would miss the first failure if the series began with it.
        for label in [Operation::Read, Operation::Commit, Operation::Lease].map(Operation::label) {
            drop(self.durations.get_or_create(&label));
            drop(self.failures.get_or_create(&label));
        }
        registry.register(
            "store_request_duration_seconds",
            "Time until a request to the store succeeded, failed or timed out",
            self.durations.clone(),
        );
        registry.register(
            "store_request_failures",
            "Requests to the store that failed, timed out or were cancelled",
            self.failures.clone(),
        );
        registry.register(
            "store_up",
            "1 if this node's latest request to open or renew its session reached the store, otherwise 0",
            self.up.clone(),
        );
    }

    /// Wraps `request` so that it is measured. `is_success` decides whether the store handled the request.
    pub(super) fn measure<'a, T: 'a>(
        &'a self,
        operation: Operation,
        request: BoxFuture<'a, T>,
        is_success: fn(&T) -> bool,
    ) -> BoxFuture<'a, T> {
        Box::pin(async move {
            let mut measurement =
                Measurement { requests: self, operation, started: self.clock.now(), has_succeeded: false };
            let response = request.await;
            measurement.has_succeeded = is_success(&response);
            drop(measurement);
            response
        })
    }
}

impl Drop for Measurement<'_> {
    fn drop(&mut self) {
        let (StoreRequests { durations, failures, up, clock }, label) = (self.requests, self.operation.label());
        durations.get_or_create(&label).0.observe(clock.now().since(self.started));
        failures.get_or_create(&label).inc_by(u64::from(!self.has_succeeded));
        if self.operation == Operation::Lease {
            up.set(i64::from(self.has_succeeded));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_store_request_that_fails_or_is_abandoned_counts_as_a_failure() {
        let requests = StoreRequests::default();
        let send = |operation: Operation, request: BoxFuture<'static, bool>| {
            let _response = requests.measure(operation, request, |is_ok| *is_ok).now_or_never();
            (requests.up.get(), requests.failures.get_or_create(&operation.label()).get())
        };
        assert_eq!(send(Operation::Lease, ready(true).boxed()), (1, 0));
        assert_eq!(send(Operation::Commit, ready(false).boxed()), (1, 1));
        assert_eq!(send(Operation::Lease, pending().boxed()), (0, 1));
        assert_eq!(send(Operation::Lease, ready(true).boxed()), (1, 1));
    }
}
