//! One flow's handle to its table.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{TryFutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tenure_codec::record::Batch;
use tenure_core::{
    flow::{Reason, reason::Code},
    grant::{Grant, Permit, Validity},
    id::FlowId,
};
use tenure_pipeline::{
    committer::Payload,
    sink::{ClaimError, Claimed, FlowSink, Written, archive::Archive, ledger::Ledger},
};
use tokio::sync::oneshot;

use super::{
    MySqlHub,
    archive::MySqlArchive,
    claims::{Claim, Progress},
    error::or_empty,
    load::Load,
    pool::Pool,
    table::Shape,
};
use crate::rejections::RejectionStreaks;

#[derive(Clone)]
pub(super) struct SinkHandle {
    pub(super) hub: Arc<MySqlHub>,
    pub(super) shape: Arc<Shape>,
    pub(super) about: Arc<str>,
    pub(super) rejections: RejectionStreaks,
    pub(super) waiting: Arc<LockWait>,
    /// Whether the flow reads its records again if the server loses a commit.
    pub(super) resumes: bool,
}

/// A flow keeps its batch while its table is locked, because the feed may not be able to send the records again.
#[derive(Default)]
pub(super) struct LockWait {
    reason: Mutex<Option<Reason>>,
    is_stopping: AtomicBool,
}

impl SinkHandle {
    /// Queues a claim immediately, and returns a future for its result.
    fn raise(&self, grant: &Grant, will_write: bool) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        let ((reply, receiver), ledger) = (oneshot::channel(), self.hub.ledger.clone());
        let table = will_write.then(|| (Arc::clone(&self.shape), Arc::clone(&self.about)));
        drop(self.hub.claims.send(Claim { grant: grant.clone(), table, ledger, reply, progress: Progress::default() }));
        let gone = || Reason::new(Code::SinkUnreachable, "mysql: the sink's background task has exited");
        Box::pin(receiver.unwrap_or_else(move |_| Err(ClaimError::Failed(gone()))))
    }
}

impl LockWait {
    /// Waits until the table is no longer known to be locked, or until the flow must stop.
    async fn wait_for_table(&self, pool: &Pool, shape: &Shape, until: Option<&Validity>) {
        let may_wait =
            || !self.is_stopping.load(Ordering::Relaxed) && until.is_none_or(|it| pool.world.now() < it.get());
        while shape.is_locked.load(Ordering::Relaxed) && may_wait() {
            *self.reason.lock() = Some(pool.locked_reason(&shape.target));
            Box::pin(shape.test_lock(pool)).await;
        }
    }

    /// Notes the result of a write, and returns true if the write must be repeated.
    fn continues_after(&self, written: &Written) -> bool {
        let mut reason = self.reason.lock();
        *reason = match written {
            Written::Failed(locked) if locked.code == Code::SinkSlow => Some(locked.clone()),
            _ => None,
        };
        reason.is_some() && !self.is_stopping.load(Ordering::Relaxed)
    }
}

impl FlowSink for SinkHandle {
    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        self.raise(grant, true)
    }

    fn fence(&self, grant: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        Box::pin(self.raise(grant, false).map_ok(drop))
    }

    fn write(&self, permit: Permit<'_>, seq: u64, batch: Batch) -> BoxFuture<'static, Written> {
        let SinkHandle { hub, shape, rejections, waiting, .. } = self.clone();
        let (grant, until) = (permit.grant.clone(), permit.until.cloned());
        Box::pin(async move {
            let rejected_before = if batch.replayed.is_empty() { rejections.of(&grant.flow) } else { 0 };
            let load = Arc::new(Load { batch, shape, rejected_before, invalid: AtomicU64::new(0) });
            let mut written = loop {
                waiting.wait_for_table(&hub.pool, &load.shape, until.as_ref()).await;
                let permit = Permit { grant: &grant, until: until.as_ref() };
                let written = hub.group.write(permit, seq, Arc::clone(&load.shape.target), Arc::clone(&load)).await;
                if !waiting.continues_after(&written) {
                    break written;
                }
            };
            if let Written::Committed { rows, rejected } = &mut written {
                let invalid = load.invalid.load(Ordering::Relaxed).min(*rows);
                (*rows, *rejected) = (*rows - invalid, *rejected + invalid);
            }
            if !load.is_replay() {
                rejections.note(&grant.flow, &written, load.rejected() as u64);
            }
            written
        })
    }

    fn ledger(&self) -> Option<&Ledger> {
        Some(&self.hub.ledger)
    }

    fn archive(&self) -> Option<Arc<dyn Archive>> {
        Some(Arc::new(MySqlArchive(Arc::clone(&self.hub.pool))))
    }

    fn hurry(&self, flow: &FlowId) {
        self.hub.group.hurry(flow);
    }

    fn time_for_rows(&self, took: Duration) -> Duration {
        took.saturating_sub(self.hub.group.table_allowance())
    }

    fn check(&self) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        let (pool, shape) = (Arc::clone(&self.hub.pool), Arc::clone(&self.shape));
        Some(Box::pin(
            async move { or_empty(pool.in_background(shape.check(&pool)).await).map_err(|it| pool.reason(&it)) },
        ))
    }

    fn begin_stop(&self) -> bool {
        self.waiting.is_stopping.store(true, Ordering::Relaxed);
        false
    }

    fn blocked(&self) -> Option<Reason> {
        self.waiting.reason.lock().clone()
    }

    fn warning(&self) -> Option<Reason> {
        let MySqlHub { pool, ledger, .. } = &*self.hub;
        let durability = || if self.resumes { None } else { pool.durability_notice() };
        pool.slow_reason().or_else(|| ledger.warning()).or_else(durability)
    }
}
