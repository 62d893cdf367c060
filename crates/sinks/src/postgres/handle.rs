//! One flow's handle to its table.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{TryFutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tenure_codec::record::Batch;
use tenure_core::{
    flow::{Reason, reason::Code, spec::CommitLayout},
    grant::{Grant, Permit},
    id::FlowId,
    sharing::Shared,
};
use tenure_pipeline::{
    committer::Payload,
    sink::{ClaimError, Claimed, Pacing, Written, archive::Archive, ledger::Ledger},
};
use tokio::sync::oneshot;

use super::{
    PostgresHub,
    archive::PostgresArchive,
    claims::{Claim, ClaimResult},
    definition::TableSpec,
    encoded,
    encoded::{Encoded, EncodedRows},
    table::Layout,
};
use crate::{handle::FlowTable, load::Load, repeat_key::RepeatKey};

/// Maximum number of times that a batch is retried because its table was altered. A small limit is enough, because a
/// migration alters a table only once or twice.
const MAX_SCHEMA_CHANGES: usize = 4;

pub(super) struct PostgresTable {
    hub: Arc<PostgresHub>,
    wanted: Shared<TableSpec>,
    repeat_key: Option<Arc<RepeatKey>>,
    /// The table's layout as it was last read.
    layout: Mutex<Option<Arc<Layout>>>,
    /// The first warning about the values that this flow writes, for example that a date is ambiguous.
    notice: OnceLock<Reason>,
    /// Whether the flow packs its commits. This changes only with a claim, which revokes any slot that the flow has.
    is_packed: AtomicBool,
}

impl Drop for PostgresTable {
    fn drop(&mut self) {
        self.hub.shared.snapshots.flows.fetch_sub(1, Ordering::Relaxed);
    }
}

impl PostgresTable {
    pub(super) fn new(hub: Arc<PostgresHub>, wanted: Shared<TableSpec>, repeat_key: Option<Arc<RepeatKey>>) -> Self {
        let (layout, notice, is_packed) = Default::default();
        hub.shared.snapshots.flows.fetch_add(1, Ordering::Relaxed);
        PostgresTable { hub, wanted, repeat_key, layout, notice, is_packed }
    }

    /// Queues a claim immediately, and returns a future for its result. If `wanted` is `None`, the claim raises the
    /// fence but does not prepare a table.
    fn queue_claim(
        &self,
        grant: &Grant,
        wanted: Option<Shared<TableSpec>>,
    ) -> impl Future<Output = ClaimResult> + use<> {
        let (reply, receiver) = oneshot::channel::<ClaimResult>();
        let since = self.hub.shared.world.now();
        let ledger = self.hub.ledger.clone();
        let repeat_key = self.repeat_key.clone().filter(|_| wanted.is_some());
        let commits = self.wanted.commits;
        let sent =
            self.hub.claims.send(Claim { grant: grant.clone(), wanted, repeat_key, commits, since, ledger, reply });
        let hub = Arc::clone(&self.hub);
        async move {
            let gone = || {
                ClaimError::Failed(
                    hub.shared.reason("cannot claim the fence because the sink's background task has exited"),
                )
            };
            sent.map_err(|_| gone())?;
            receiver.await.unwrap_or_else(|_| Err(gone()))
        }
    }

    fn is_packed(&self) -> bool {
        self.is_packed.load(Ordering::Relaxed)
    }

    /// Returns whether every batch of the flow updates its fence.
    fn updates_fence(&self) -> bool {
        !self.is_packed() || self.hub.shared.packing.is_suspended()
    }

    /// Returns a notice about the way in which the flow's commits are recorded.
    fn commit_notice(&self) -> Option<Reason> {
        let shared = &self.hub.shared;
        let is_wanted = self.wanted.commits == CommitLayout::Packed && self.layout.lock().is_some();
        let snapshot = self.updates_fence().then(|| shared.snapshot_notice()).flatten();
        Reason::first_or_both(is_wanted.then(|| shared.packing.notice(self.is_packed())).flatten(), snapshot)
    }

    fn layout(&self) -> Option<Arc<Layout>> {
        self.layout.lock().clone()
    }

    fn set_layout(&self, layout: Option<Arc<Layout>>) {
        *self.layout.lock() = layout;
    }
}

impl FlowTable for PostgresTable {
    fn raise(self: Arc<Self>, grant: &Grant, will_write: bool) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        let (raised, grant) = (self.queue_claim(grant, will_write.then(|| self.wanted.clone())), grant.clone());
        if !will_write {
            return Box::pin(raised.map_ok(|(claimed, _)| claimed));
        }
        Box::pin(async move {
            let (first, again) = (raised.await, || self.queue_claim(&grant, Some(self.wanted.clone())));
            let (claimed, layout) = self.hub.column_adder.complete_claim(&self.wanted.table, first, again).await?;
            let is_packed = self.wanted.commits == CommitLayout::Packed && self.hub.shared.packing.is_available();
            self.is_packed.store(is_packed, Ordering::Relaxed);
            self.set_layout(layout);
            Ok(claimed)
        })
    }

    async fn write(self: &Arc<Self>, permit: Permit<'_>, seq: u64, mut load: Load<()>) -> Written {
        let Some(layout) = self.layout() else {
            return Written::Failed(self.hub.shared.sink_error(
                "internal error: the flow tried to write a batch before it had claimed its fence; the batch was \
                 not written",
            ));
        };
        if load.batch.position.as_ref().is_some_and(|position| position.0.contains('\0')) {
            let detail = "the position contains a NUL character, which PostgreSQL cannot store in text";
            return Written::Failed(self.hub.shared.sink_error(detail));
        }
        let rows = EncodedRows::of(&mut load.batch, layout, self.is_packed(), self.wanted.has_linger);
        let mut load: Arc<Encoded> = Arc::new(load.with(rows).rejecting_null_keys(self.repeat_key.as_deref()));
        if let Some(notice) = load.notice() {
            self.notice.get_or_init(|| notice.clone());
        }
        let mut changes = 0;
        loop {
            let target = Arc::clone(&load.layout().target);
            let again = Permit { grant: permit.grant, until: permit.until };
            let written = self.hub.group.write(again, seq, target, Arc::clone(&load)).await;
            let failed = matches!(written, Written::Failed(_));
            if failed && !load.invalid_rows().is_empty() {
                self.hub.shared.layouts.evict(load.layout());
            }
            if !(failed && load.layout().is_stale() && changes < MAX_SCHEMA_CHANGES) {
                return written;
            }
            changes += 1;
            // The table has changed, so claim the fence again to read the table's new layout. The claim uses the same
            // token, so it does not change the fence.
            match self.queue_claim(permit.grant, Some(self.wanted.clone())).await {
                // Retry the batch only if the fence row still has the previous batch's sequence number. Otherwise, this
                // batch was committed and its response was lost. The flow detects that when it next starts.
                Ok((claimed, Some(layout))) if claimed.seq + 1 == seq => {
                    self.set_layout(Some(Arc::clone(&layout)));
                    load = Arc::new(load.reencode(layout).rejecting_null_keys(self.repeat_key.as_deref()));
                }
                Ok(_) => return written,
                Err(ClaimError::Higher(by)) => return Written::Fenced { by },
                Err(ClaimError::Failed(reason)) => return Written::Failed(reason),
            }
        }
    }

    fn ledger(&self) -> &Ledger {
        &self.hub.ledger
    }

    fn archive(&self) -> Arc<dyn Archive> {
        Arc::new(PostgresArchive(Arc::clone(&self.hub)))
    }

    fn check(self: Arc<Self>) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        Some(Box::pin(async move { self.hub.check(&self.wanted.quoted).await }))
    }

    fn blocked(&self) -> Option<Reason> {
        let shared = &self.hub.shared;
        shared.locked.contains(&self.wanted.quoted, shared.world.now()).then(|| {
            let detail = format!("postgres table {} is locked by another transaction; retrying", self.wanted.name);
            Reason::new(Code::SinkSlow, detail)
        })
    }

    fn warning(&self) -> Option<Reason> {
        let of_rows = || self.layout()?.warning.clone().or_else(|| self.notice.get().cloned());
        Reason::first_or_both(self.hub.shared.slow_reason().or_else(of_rows), self.commit_notice())
    }
}

impl Pacing for PostgresTable {
    fn min_write_interval(&self) -> Duration {
        if self.updates_fence() { self.hub.shared.snapshots.interval() } else { Duration::ZERO }
    }

    fn hurry(&self, flow: &FlowId) {
        self.hub.group.hurry(flow);
    }

    fn time_for_rows(&self, took: Duration) -> Duration {
        let allowance = self.hub.group.table_allowance();
        if allowance.is_zero() {
            return took;
        }
        // The allowance for many tables is large enough to hide tables whose rows are slow, for example because of
        // indexes or triggers. So also count the time that the writer measured.
        let own = self.layout().map_or(Duration::ZERO, |layout| layout.row_time());
        took.saturating_sub(allowance).max(own.min(took))
    }

    fn prepare(&self, batch: &mut Batch) {
        if let Some(layout) = self.layout() {
            encoded::prepare(batch, &layout);
        }
    }
}
