//! One flow's handle to its table.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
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
    sink::{ClaimError, Claimed, FlowSink, Pacing, Written, archive::Archive, ledger::Ledger},
};
use tokio::sync::oneshot;

use super::{
    PostgresHub,
    archive::PostgresArchive,
    claims::{Claim, ClaimResult},
    definition::TableSpec,
    encoded,
    encoded::Encoded,
    table::Layout,
};
use crate::{rejections::RejectionStreaks, repeat_key::RepeatKey, skipped::SkippedRows};

/// Maximum number of times that a batch is retried because its table was altered. A small limit is enough, because a
/// migration alters a table only once or twice.
const MAX_SCHEMA_CHANGES: usize = 4;

/// One flow's handle to its PostgreSQL table. The futures of its claims and writes share its state.
pub(super) struct PostgresSink(Arc<State>);

struct State {
    hub: Arc<PostgresHub>,
    wanted: Shared<TableSpec>,
    /// See [`counts_skipped`](crate::skipped::counts_skipped).
    counts_skipped: bool,
    repeat_key: Option<Arc<RepeatKey>>,
    /// The table's layout as it was last read.
    layout: Mutex<Option<Arc<Layout>>>,
    rejections: RejectionStreaks,
    /// The first warning about the values that this flow writes, for example that a date is ambiguous.
    notice: OnceLock<Reason>,
    /// Whether the flow packs its commits. This changes only with a claim, which revokes any slot that the flow has.
    is_packed: AtomicBool,
}

impl PostgresSink {
    pub(super) fn new(
        hub: Arc<PostgresHub>,
        wanted: Shared<TableSpec>,
        counts_skipped: bool,
        repeat_key: Option<Arc<RepeatKey>>,
        rejections: RejectionStreaks,
    ) -> Self {
        let (layout, notice, is_packed) = Default::default();
        hub.shared.snapshots.flows.fetch_add(1, Ordering::Relaxed);
        PostgresSink(Arc::new(State { hub, wanted, counts_skipped, repeat_key, layout, rejections, notice, is_packed }))
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.hub.shared.snapshots.flows.fetch_sub(1, Ordering::Relaxed);
    }
}

impl State {
    /// Queues a claim immediately, and returns a future for its result. If `wanted` is `None`, the claim raises the
    /// fence but does not prepare a table.
    fn raise(&self, grant: &Grant, wanted: Option<Shared<TableSpec>>) -> impl Future<Output = ClaimResult> + use<> {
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

    async fn write_batch(&self, permit: Permit<'_>, seq: u64, batch: Batch) -> Written {
        let Some(layout) = self.layout() else {
            return Written::Failed(self.hub.shared.sink_error(
                "internal error: the flow tried to write a batch before it had claimed its fence; the batch was \
                 not written",
            ));
        };
        let (flow, already_rejected) = (&permit.grant.flow, batch.rejected.len() as u64);
        let is_replay = !batch.replayed.is_empty();
        let rejected_before = if is_replay { 0 } else { self.rejections.of(flow) };
        let skipped = SkippedRows::new(self.counts_skipped);
        let mut load =
            match Encoded::of(batch, layout, rejected_before, skipped, self.is_packed(), self.wanted.has_linger) {
                Ok(load) => Arc::new(load.rejecting_null_keys(self.repeat_key.as_deref())),
                Err(detail) => return Written::Failed(self.hub.shared.sink_error(detail)),
            };
        if let Some(notice) = load.notice() {
            self.notice.get_or_init(|| notice.clone());
        }
        let mut changes = 0;
        loop {
            let target = Arc::clone(&load.layout().target);
            let again = Permit { grant: permit.grant, until: permit.until };
            let written = self.hub.group.write(again, seq, target, Arc::clone(&load)).await;
            if !is_replay {
                self.rejections.note(flow, &written, load.rows() as u64, already_rejected);
            }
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
            match self.raise(permit.grant, Some(self.wanted.clone())).await {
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
}

impl FlowSink for PostgresSink {
    fn check(&self) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        let sink = Arc::clone(&self.0);
        Some(Box::pin(async move { sink.hub.check(&sink.wanted.quoted).await }))
    }

    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        let (raised, sink) = (self.0.raise(grant, Some(self.0.wanted.clone())), Arc::clone(&self.0));
        let grant = grant.clone();
        Box::pin(async move {
            let (first, again) = (raised.await, || sink.raise(&grant, Some(sink.wanted.clone())));
            let (claimed, layout) = sink.hub.column_adder.complete_claim(&sink.wanted.table, first, again).await?;
            let is_packed = sink.wanted.commits == CommitLayout::Packed && sink.hub.shared.packing.is_available();
            sink.is_packed.store(is_packed, Ordering::Relaxed);
            sink.set_layout(layout);
            Ok(claimed)
        })
    }

    fn fence(&self, grant: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        let raised = self.0.raise(grant, None);
        Box::pin(async move { raised.await.map(drop) })
    }

    fn write(&self, permit: Permit<'_>, seq: u64, batch: Batch) -> BoxFuture<'static, Written> {
        let (sink, grant, until) = (Arc::clone(&self.0), permit.grant.clone(), permit.until.cloned());
        Box::pin(async move { sink.write_batch(Permit { grant: &grant, until: until.as_ref() }, seq, batch).await })
    }

    fn ledger(&self) -> Option<&Ledger> {
        Some(&self.0.hub.ledger)
    }

    fn archive(&self) -> Option<Arc<dyn Archive>> {
        Some(Arc::new(PostgresArchive(Arc::clone(&self.0.hub))))
    }

    fn blocked(&self) -> Option<Reason> {
        let shared = &self.0.hub.shared;
        shared.locked.contains(&self.0.wanted.quoted, shared.world.now()).then(|| {
            let detail = format!("postgres table {} is locked by another transaction; retrying", self.0.wanted.name);
            Reason::new(Code::SinkSlow, detail)
        })
    }

    fn warning(&self) -> Option<Reason> {
        let of_rows = || self.0.layout()?.warning.clone().or_else(|| self.0.notice.get().cloned());
        Reason::first_or_both(self.0.hub.shared.slow_reason().or_else(of_rows), self.0.commit_notice())
    }

    fn pacing(&self) -> &dyn Pacing {
        self
    }
}

impl Pacing for PostgresSink {
    fn min_write_interval(&self) -> Duration {
        if self.0.updates_fence() { self.0.hub.shared.snapshots.interval() } else { Duration::ZERO }
    }

    fn hurry(&self, flow: &FlowId) {
        self.0.hub.group.hurry(flow);
    }

    fn time_for_rows(&self, took: Duration) -> Duration {
        let allowance = self.0.hub.group.table_allowance();
        if allowance.is_zero() {
            return took;
        }
        // The allowance for many tables is large enough to hide tables whose rows are slow, for example because of
        // indexes or triggers. So also count the time that the writer measured.
        let own = self.0.layout().map_or(Duration::ZERO, |layout| layout.row_time());
        took.saturating_sub(allowance).max(own.min(took))
    }

    fn prepare(&self, batch: &mut Batch) {
        if let Some(layout) = self.0.layout() {
            encoded::prepare(batch, &layout);
        }
    }
}
