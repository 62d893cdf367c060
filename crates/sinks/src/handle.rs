//! One flow's handle to a database. It makes the decisions that are the same for every database, and leaves the rest to
//! a [`FlowTable`].

use std::sync::Arc;

use futures_util::{TryFutureExt as _, future::BoxFuture};
use tenure_codec::{prefetch::prefetch, record::Batch};
use tenure_connector::sink::{
    BatchAdvice, ClaimError, Claimed, FlowSink, Pacing, PendingWrite, archive::Archive, ledger::Ledger,
};
use tenure_document::flow::{Reason, Spec};
use tenure_flow_rules::grant::{Grant, Permit};

use crate::{
    load::{Division, NewLoad},
    rejections::RejectionStreaks,
    retry::Retries,
};

/// The part of a flow's handle that differs between databases.
pub(crate) trait FlowTable: Pacing + 'static {
    /// Queues a claim immediately, and returns a future for its result. Unless the flow `will_write`, the claim raises
    /// the fence but does not read or create the flow's tables. Otherwise it fails unless all of them are usable.
    fn raise(self: Arc<Self>, grant: &Grant, will_write: bool) -> BoxFuture<'static, Result<Claimed, ClaimError>>;

    /// Commits a batch. See [`FlowSink::write`].
    fn write(self: &Arc<Self>, permit: Permit<'_>, seq: u64, load: NewLoad) -> PendingWrite;

    /// See [`FlowSink::ledger`].
    fn ledger(&self) -> &Ledger;

    /// See [`FlowSink::archive`].
    fn archive(&self) -> Arc<dyn Archive>;

    /// See [`FlowSink::check`].
    fn check(self: Arc<Self>) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        None
    }

    /// See [`FlowSink::blocked`].
    fn blocked(&self) -> Option<Reason> {
        None
    }

    /// See [`FlowSink::warnings`].
    fn warnings(&self) -> Vec<Reason> {
        Vec::new()
    }
}

pub(crate) struct DatabaseSink<T> {
    table: Arc<T>,
    retries: Arc<Retries>,
    division: Division,
}

impl<T: FlowTable> DatabaseSink<T> {
    pub(crate) fn open(table: T, spec: &Spec, rejections: RejectionStreaks) -> Arc<dyn FlowSink> {
        let (division, retries) = (Division::of(spec, &rejections), Arc::new(Retries::of(spec, rejections)));
        Arc::new(DatabaseSink { table: Arc::new(table), retries, division })
    }
}

impl<T: FlowTable> FlowSink for DatabaseSink<T> {
    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        Arc::clone(&self.table).raise(grant, true)
    }

    fn fence(&self, grant: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        Box::pin(Arc::clone(&self.table).raise(grant, false).map_ok(drop))
    }

    fn write(&self, permit: Permit<'_>, seq: u64, batch: Batch) -> PendingWrite {
        let rejected_before = if batch.is_beside_feed() { 0 } else { self.retries.streaks.of(&permit.grant.flow) };
        let (retries, division) = (Arc::clone(&self.retries), self.division.clone());
        self.table.write(permit, seq, NewLoad { batch, rejected_before, retries, division })
    }

    fn prefetch(&self) {
        prefetch(&*self.table);
        prefetch(&*self.retries);
    }

    fn take_advice(&self) -> Option<BatchAdvice> {
        self.retries.advice.lock().take()
    }

    fn take_deleted_rejections(&self) -> u64 {
        self.retries.deleted.take()
    }

    fn may_lose_commits(&self) -> bool {
        true
    }

    fn ledger(&self) -> Option<&Ledger> {
        Some(self.table.ledger())
    }

    fn archive(&self) -> Option<Arc<dyn Archive>> {
        Some(self.table.archive())
    }

    fn pacing(&self) -> &dyn Pacing {
        &*self.table
    }

    fn check(&self) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        Arc::clone(&self.table).check()
    }

    fn begin_stop(&self) -> bool {
        self.retries.begin_stop();
        false
    }

    fn blocked(&self) -> Option<Reason> {
        self.table.blocked().or_else(|| self.retries.error())
    }

    fn warnings(&self) -> Vec<Reason> {
        self.table.warnings()
    }
}
