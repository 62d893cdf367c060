//! One flow's handle to its collection.

use std::{sync::Arc, time::Duration};

use futures_util::{TryFutureExt as _, future::BoxFuture};
use tenure_codec::record::Batch;
use tenure_core::{
    flow::{Reason, reason::Code},
    grant::{Grant, Permit},
    id::FlowId,
};
use tenure_pipeline::sink::{ClaimError, Claimed, FlowSink, Pacing, Written, archive::Archive, ledger::Ledger};
use tokio::sync::oneshot;

use super::{
    MongoDbHub,
    archive::MongoDbArchive,
    claims::{Claim, Progress},
    encoded::{Encoded, Shape},
};
use crate::{rejections::RejectionStreaks, skipped::SkippedRows};

#[derive(Clone)]
pub(super) struct SinkHandle {
    pub(super) hub: Arc<MongoDbHub>,
    pub(super) shape: Arc<Shape>,
    /// See [`counts_skipped`](crate::skipped::counts_skipped).
    pub(super) counts_skipped: bool,
    pub(super) rejections: RejectionStreaks,
}

impl SinkHandle {
    /// Queues a claim immediately, and returns a future for its result.
    fn raise(&self, grant: &Grant, shape: Option<Arc<Shape>>) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        let (reply, receiver) = oneshot::channel();
        let (grant, ledger) = (grant.clone(), self.hub.ledger.clone());
        drop(self.hub.claims.send(Claim { grant, shape, ledger, reply, progress: Progress::default() }));
        let gone = |_| {
            Err(ClaimError::Failed(Reason::new(
                Code::SinkUnreachable,
                "mongodb: the sink's background task has exited",
            )))
        };
        Box::pin(receiver.unwrap_or_else(gone))
    }
}

impl FlowSink for SinkHandle {
    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        self.raise(grant, Some(Arc::clone(&self.shape)))
    }

    fn fence(&self, grant: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        Box::pin(self.raise(grant, None).map_ok(drop))
    }

    fn write(&self, permit: Permit<'_>, seq: u64, batch: Batch) -> BoxFuture<'static, Written> {
        let (SinkHandle { hub, shape, counts_skipped, rejections }, grant, until) =
            (self.clone(), permit.grant.clone(), permit.until.cloned());
        Box::pin(async move {
            let (collection, unreadable) = (Arc::clone(&shape.collection), batch.rejected.len() as u64);
            let (is_replay, rows) = (!batch.replayed.is_empty(), batch.rows.len() as u64);
            let rejected_before = if is_replay { 0 } else { rejections.of(&grant.flow) };
            let load = Encoded::of(batch, shape, rejected_before, SkippedRows::new(counts_skipped));
            let written = hub.group.write(Permit { grant: &grant, until: until.as_ref() }, seq, collection, load).await;
            if !is_replay {
                rejections.note(&grant.flow, &written, rows, unreadable);
            }
            written
        })
    }

    fn ledger(&self) -> Option<&Ledger> {
        Some(&self.hub.ledger)
    }

    fn archive(&self) -> Option<Arc<dyn Archive>> {
        Some(Arc::new(MongoDbArchive(Arc::clone(&self.hub.shared))))
    }

    fn check(&self) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        let shared = Arc::clone(&self.hub.shared);
        Some(Box::pin(async move { shared.check().await }))
    }

    fn warning(&self) -> Option<Reason> {
        self.hub.shared.slow_reason()
    }

    fn pacing(&self) -> &dyn Pacing {
        self
    }
}

impl Pacing for SinkHandle {
    fn hurry(&self, flow: &FlowId) {
        self.hub.group.hurry(flow);
    }

    fn time_for_rows(&self, took: Duration) -> Duration {
        took.saturating_sub(self.hub.group.table_allowance())
    }
}
