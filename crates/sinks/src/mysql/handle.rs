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
    committer::{Payload, RETRY_TIMEOUT},
    sink::{ClaimError, Claimed, FlowSink, Pacing, Written, archive::Archive, ledger::Ledger},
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
use crate::{rejections::RejectionStreaks, repeat_key::RepeatKey, skipped::SkippedRows};

#[derive(Clone)]
pub(super) struct SinkHandle {
    pub(super) hub: Arc<MySqlHub>,
    pub(super) shape: Arc<Shape>,
    pub(super) about: Arc<str>,
    /// See [`counts_skipped`](crate::skipped::counts_skipped).
    pub(super) counts_skipped: bool,
    pub(super) repeat_key: Option<Arc<RepeatKey>>,
    pub(super) rejections: RejectionStreaks,
    pub(super) waiting: Arc<LockWait>,
    /// Whether the flow reads its records again if the server loses a commit.
    pub(super) resumes: bool,
    /// Whether a write waits for a lock without a timeout. See [`must_keep_batch`](crate::retry::must_keep_batch).
    pub(super) keeps_batch: bool,
}

/// A write waits for a locked table here, because each retry in the committer would delay other tables by a second.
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
        let (repeat_key, progress) = (self.repeat_key.clone().filter(|_| will_write), Progress::default());
        drop(self.hub.claims.send(Claim { grant: grant.clone(), table, repeat_key, ledger, reply, progress }));
        let gone = || Reason::new(Code::SinkUnreachable, "mysql: the sink's background task has exited");
        Box::pin(receiver.unwrap_or_else(move |_| Err(ClaimError::Failed(gone()))))
    }
}

impl LockWait {
    /// Waits until the table is no longer known to be locked, or until the flow must stop. Fails once `is_late`.
    async fn wait_for_table(
        &self,
        pool: &Pool,
        shape: &Shape,
        until: Option<&Validity>,
        is_late: impl Fn() -> bool,
    ) -> Result<(), Reason> {
        let may_wait =
            || !self.is_stopping.load(Ordering::Relaxed) && until.is_none_or(|it| pool.world.now() < it.get());
        while shape.is_locked.load(Ordering::Relaxed) && may_wait() {
            if is_late() {
                return Err(pool.locked_reason(&shape.target));
            }
            *self.reason.lock() = Some(pool.locked_reason(&shape.target));
            Box::pin(shape.test_lock(pool)).await;
        }
        Ok(())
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
        let (raised, sink, grant) = (self.raise(grant, true), self.clone(), grant.clone());
        Box::pin(async move {
            let first = raised.await;
            sink.hub.column_adder.complete_claim(&sink.shape.wanted, first, || sink.raise(&grant, true)).await
        })
    }

    fn fence(&self, grant: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        Box::pin(self.raise(grant, false).map_ok(drop))
    }

    fn write(&self, permit: Permit<'_>, seq: u64, batch: Batch) -> BoxFuture<'static, Written> {
        let SinkHandle { hub, shape, counts_skipped, repeat_key, rejections, waiting, keeps_batch, .. } = self.clone();
        let (grant, until) = (permit.grant.clone(), permit.until.cloned());
        Box::pin(async move {
            let rejected_before = if batch.replayed.is_empty() { rejections.of(&grant.flow) } else { 0 };
            let (invalid, skipped) = (AtomicU64::new(0), SkippedRows::new(counts_skipped));
            let load = Arc::new(Load { batch, shape, repeat_key, rejected_before, invalid, skipped });
            let deadline = (!keeps_batch).then(|| hub.pool.world.now().after(RETRY_TIMEOUT));
            let is_late = || deadline.is_some_and(|deadline| hub.pool.world.now() >= deadline);
            let mut written = loop {
                if let Err(locked) = waiting.wait_for_table(&hub.pool, &load.shape, until.as_ref(), is_late).await {
                    break Written::Failed(locked);
                }
                let permit = Permit { grant: &grant, until: until.as_ref() };
                let written = hub.group.write(permit, seq, Arc::clone(&load.shape.target), Arc::clone(&load)).await;
                if !waiting.continues_after(&written) || is_late() {
                    break written;
                }
            };
            if let Written::Committed { rows, rejected } = &mut written {
                let invalid = load.invalid.load(Ordering::Relaxed).min(*rows);
                (*rows, *rejected) = (*rows - invalid, *rejected + invalid);
            }
            if !load.is_replay() {
                rejections.note(&grant.flow, &written, load.rows() as u64, load.rejected() as u64);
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

    fn check(&self) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        let pool = Arc::clone(&self.hub.pool);
        let login =
            Box::pin(async move { pool.in_background(pool.check_login()).await.map_err(|it| pool.reason(&it)) });
        let login = self.hub.check_login.join_or(login);
        let (pool, shape) = (Arc::clone(&self.hub.pool), Arc::clone(&self.shape));
        Some(Box::pin(async move {
            login.await?;
            or_empty(pool.in_background(shape.check(&pool)).await).map_err(|it| pool.reason(&it))
        }))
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
