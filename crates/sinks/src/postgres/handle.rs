//! One flow's handle to its tables.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{TryFutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tenure_codec::record::Batch;
use tenure_connector::{
    committer::Submission,
    sink::{ClaimError, Claimed, Pacing, PendingWrite, Written, archive::Archive, ledger::Ledger},
};
use tenure_document::{
    flow::{Reason, Spec, reason::Code, spec::CommitLayout},
    id::FlowId,
};
use tenure_flow_rules::grant::{Grant, Permit};
use tokio::sync::oneshot;

use super::{
    PostgresHub,
    archive::PostgresArchive,
    claims::{Claim, ClaimResult, Destination},
    encoded,
    encoded::{Encoded, EncodedRows},
    table::Layout,
};
use crate::{
    handle::FlowTable,
    load::{NewLoad, OwnLoad as _},
};

/// Maximum number of times that a batch is retried because its table was altered. A small limit is enough, because a
/// migration alters a table only once or twice.
const MAX_SCHEMA_CHANGES: u8 = 4;

pub(super) struct PostgresTable {
    hub: Arc<PostgresHub>,
    /// Most flows have one table, whose description then needs no allocation of its own.
    tables: SmallVec<Destination, 1>,
    has_routes: bool,
    /// Whether only the hash of its last record tells the flow which records its other connection has stored.
    needs_hash: bool,
    /// The layout of each table as it was last read. Empty before the first claim.
    layouts: Mutex<SmallVec<Arc<Layout>, 1>>,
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
    pub(super) fn new(hub: Arc<PostgresHub>, tables: Box<[Destination]>, spec: &Spec) -> Self {
        let (has_routes, needs_hash) =
            (spec.sink.has_routes(), spec.continuity.is_some() && !spec.sink.skips_conflicts());
        let (layouts, notice, is_packed) = Default::default();
        hub.shared.snapshots.flows.fetch_add(1, Ordering::Relaxed);
        PostgresTable { hub, tables: tables.into_iter().collect(), has_routes, needs_hash, layouts, notice, is_packed }
    }

    /// Queues a claim immediately, and returns a future for its result. Unless the flow `will_write`, the claim raises
    /// the fence but does not prepare a table.
    fn queue_claim(&self, grant: &Grant, will_write: bool) -> impl Future<Output = ClaimResult> + use<> {
        let (reply, receiver) = oneshot::channel::<ClaimResult>();
        let since = self.hub.shared.world.now();
        let ledger = self.hub.ledger.clone();
        let (tables, commits) = (if will_write { self.tables[..].into() } else { Box::default() }, self.commits());
        let sent = self.hub.claims.send(Claim { grant: grant.clone(), tables, commits, since, ledger, reply });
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

    fn commits(&self) -> CommitLayout {
        self.tables[0].wanted.commits
    }

    fn is_packed(&self) -> bool {
        self.is_packed.load(Ordering::Relaxed)
    }

    /// Returns whether every batch of the flow updates its fence.
    fn updates_fence(&self) -> bool {
        !self.is_packed() || self.hub.shared.packing.is_suspended()
    }

    /// Encodes a batch for the tables' current layouts, and submits it. `repeats` is the number of earlier attempts.
    fn submit(self: &Arc<Self>, permit: Permit<'_>, seq: u64, load: NewLoad, repeats: u8) -> PendingWrite {
        let layouts = self.layouts.lock().clone();
        if layouts.is_empty() {
            return PendingWrite::done(Written::Failed(self.hub.shared.sink_error(
                "internal error: the flow tried to write a batch before it had claimed its fence; the batch was not \
                 written",
            )));
        }
        let mut layouts = layouts.into_iter();
        let load = load.with(|index, cells, batch| {
            let Destination { wanted, repeat_key } = &self.tables[index];
            let layout = layouts.next().expect("a claim returns a layout for each table");
            let handle = (Arc::downgrade(self), repeats);
            let rows = EncodedRows::of(batch, cells, layout, self.is_packed(), wanted.has_linger, handle);
            rows.rejecting_null_keys(&batch.rows, repeat_key.as_deref())
        });
        if let Some(notice) = load.parts.iter().find_map(|part| part.own.notice()) {
            self.notice.get_or_init(|| notice.clone());
        }
        self.hub.group.write(permit, seq, load.target(), load)
    }

    /// Repeats a write if it has failed because a table has changed.
    pub(super) fn after_failure(self: Arc<Self>, part: &Submission<Encoded>, failure: Written) -> PendingWrite {
        let (tables, repeats) = (&part.load.parts, part.load.parts[0].own.repeats);
        for table in tables.iter().filter(|table| !table.own.invalid_rows().is_empty()) {
            self.hub.shared.layouts.evict(table.own.layout());
        }
        if repeats == MAX_SCHEMA_CHANGES || !tables.iter().any(|table| table.own.layout().is_stale()) {
            return Encoded::end(part, failure);
        }
        let (grant, until, seq, load) = (part.grant(), part.until.clone(), part.seq, part.load.repeated());
        PendingWrite::running(async move {
            // The table has changed, so claim the fence again to read the table's new layout. The claim uses the same
            // token, so it does not change the fence.
            let failure = match self.queue_claim(&grant, true).await {
                // Retry the batch only if the fence row still has the previous batch's sequence number. Otherwise, this
                // batch was committed and its response was lost. The flow detects that when it next starts.
                Ok((claimed, layouts)) if claimed.seq + 1 == seq => {
                    *self.layouts.lock() = layouts.into_iter().collect();
                    return self.submit(Permit { grant: &grant, until: until.as_ref() }, seq, load, repeats + 1).await;
                }
                Ok(_) => failure,
                Err(ClaimError::Higher(by)) => Written::Fenced { by },
                Err(ClaimError::Failed(reason)) => Written::Failed(reason),
            };
            load.retries.end(failure)
        })
    }
}

impl FlowTable for PostgresTable {
    fn raise(self: Arc<Self>, grant: &Grant, will_write: bool) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        let (raised, grant) = (self.queue_claim(grant, will_write), grant.clone());
        if !will_write {
            return Box::pin(raised.map_ok(|(claimed, _)| claimed));
        }
        Box::pin(async move {
            let (first, again) = (raised.await, || self.queue_claim(&grant, true));
            let wanted = self.tables.iter().map(|table| &table.wanted.table).collect();
            let (claimed, layouts) = self.hub.column_adder.complete_claim(wanted, first, again).await?;
            let is_packed =
                self.commits() == CommitLayout::Packed && self.hub.shared.packing.is_available(self.needs_hash);
            self.is_packed.store(is_packed, Ordering::Relaxed);
            *self.layouts.lock() = layouts.into_iter().collect();
            Ok(claimed)
        })
    }

    fn write(self: &Arc<Self>, permit: Permit<'_>, seq: u64, load: NewLoad) -> PendingWrite {
        if load.batch.position.as_ref().is_some_and(|position| position.0.contains('\0')) {
            let detail = "the position contains a NUL character, which PostgreSQL cannot store in text";
            return PendingWrite::done(Written::Failed(self.hub.shared.sink_error(detail)));
        }
        self.submit(permit, seq, load, 0)
    }

    fn ledger(&self) -> &Ledger {
        &self.hub.ledger
    }

    fn archive(&self) -> Arc<dyn Archive> {
        Arc::new(PostgresArchive(Arc::clone(&self.hub)))
    }

    fn check(self: Arc<Self>) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        Some(Box::pin(async move {
            let names = Vec::from_iter(self.tables.iter().map(|table| table.wanted.quoted.as_str()));
            self.hub.check(&names).await
        }))
    }

    fn blocked(&self) -> Option<Reason> {
        let shared = &self.hub.shared;
        let locked = self.tables.iter().find(|it| shared.locked.contains(&it.wanted.quoted, shared.world.now()))?;
        let detail = format!("postgres table {} is locked by another transaction; retrying", locked.wanted.name);
        Some(Reason::new(Code::SinkSlow, detail))
    }

    fn warnings(&self) -> Vec<Reason> {
        let (shared, layouts) = (&self.hub.shared, self.layouts.lock().clone());
        let wants_packing = self.commits() == CommitLayout::Packed && !layouts.is_empty();
        let mut all = Vec::from_iter(shared.slow_reason());
        all.extend(layouts.iter().flat_map(|layout| &layout.warnings).chain(self.notice.get()).cloned());
        all.extend(wants_packing.then(|| shared.packing.notice(self.is_packed(), self.needs_hash)).flatten());
        all.extend(self.updates_fence().then(|| shared.snapshot_notice()).flatten());
        all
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
        let own = self.layouts.lock().iter().map(|layout| layout.row_time()).max().unwrap_or_default();
        took.saturating_sub(allowance).max(own.min(took))
    }

    fn prepare(&self, batch: &mut Batch) {
        let only = self.layouts.lock().first().filter(|_| !self.has_routes).cloned();
        if let Some(layout) = only {
            encoded::prepare(batch, &layout);
        }
    }
}
