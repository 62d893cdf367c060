//! Support for sinks that run their flow themselves, instead of receiving batches from one pipeline.

use std::{
    future::{poll_fn, ready},
    sync::Arc,
    task::Poll,
};

use futures_util::future::BoxFuture;
use tenure_core::{
    flow::{Exit, Reason, reason::Code},
    grant::{Grant, Permit},
};

use super::{ClaimError, Claimed, FlowSink, Written, stdout::validity_ended};
use crate::{
    pipeline::{Parts, lease_unconfirmed},
    record::Batch,
};

/// Runs a flow in place of [`pipeline::run`](crate::pipeline::run). Such a flow has no fence, so it is always strict.
pub trait FlowDriver: Send + Sync {
    /// Runs the flow once. The flow is stopped by dropping the future, after which it must send nothing more.
    fn run<'a>(&'a self, parts: &'a Parts) -> BoxFuture<'a, Exit>;

    /// Returns the reason why the running flow is moving no data, if there is one. Must not block.
    fn status(&self) -> Option<Reason> {
        None
    }
}

/// Runs `driver` until it ends, the flow is asked to stop, or the node's session may have expired.
pub(crate) async fn drive(driver: Arc<dyn FlowDriver>, parts: Parts) -> Exit {
    parts.gauge.set_sink(&parts.sink);
    tokio::select! {
        biased;
        _ = poll_fn(|cx| parts.stop.watch(cx).map_or(Poll::Pending, Poll::Ready)) => Exit::Stopped,
        () = validity_ended(&*parts.world, Some(&parts.grant.validity)) => lease_unconfirmed(),
        exit = driver.run(&parts) => exit,
    }
}

/// The sink handle of a flow that a [`FlowDriver`] runs. There is no fence to raise and no position to resume from.
pub(super) struct Driven(pub(super) Arc<dyn FlowDriver>);

impl FlowSink for Driven {
    fn claim(&self, _: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        Box::pin(ready(Ok(Claimed { seq: 0, position: None })))
    }

    fn fence(&self, _: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        Box::pin(ready(Ok(())))
    }

    fn write(&self, _: Permit<'_>, _: u64, _: Batch) -> BoxFuture<'static, Written> {
        let detail = "this sink reads the flow's source itself, and does not accept batches";
        Box::pin(ready(Written::Failed(Reason::new(Code::SinkRefuses, detail))))
    }

    fn driver(&self) -> Option<Arc<dyn FlowDriver>> {
        Some(Arc::clone(&self.0))
    }

    fn blocked(&self) -> Option<Reason> {
        self.0.status()
    }
}
