//! Finds the transaction that keeps PostgreSQL from removing old versions of the fences. [`FenceLoad`] decides what the
//! flows do about it.

use std::{
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tenure_document::{
    flow::{Reason, reason::Code},
    moment::Moment,
};
use tenure_flow_rules::fence_load::{FenceLoad, Horizon, SnapshotEffect};
use tracing::{debug, info, warn};

use super::{
    QUERY_TIMEOUT,
    session::Purpose,
    shared::{Shared, for_writer},
};

/// Query for the oldest transaction ID that is still needed, the next ID, and a description of what needs the old ID.
/// Every role can read these columns. A snapshot matters only in its own database, but a transaction that has written
/// holds back the snapshots of all databases. `VACUUM` holds back nothing.
const SELECT_OLDEST: &str = "SELECT next - age, next, who
    FROM txid_snapshot_xmax(txid_current_snapshot()) AS next, (
        SELECT greatest(age(backend_xid), CASE WHEN coalesce(datname = current_database(), true)
                                               THEN age(backend_xmin) END) AS age,
               backend_xid IS NOT NULL AS has_written,
               format(CASE WHEN datname IS NULL THEN 'a query on the standby that is connected as process %s (%s)'
                           ELSE 'the open transaction of process %s (%s)' END,
                      pid, concat_ws(', ', nullif(application_name, ''), 'role ' || usename)) AS who
          FROM pg_stat_activity
         WHERE usename IS NOT NULL AND pid <> pg_backend_pid() AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
        UNION ALL SELECT age(transaction), true, format('the prepared transaction %L in database %s', gid, database)
          FROM pg_prepared_xacts
        UNION ALL SELECT age(xmin), false, format('the replication slot %s', slot_name) FROM pg_replication_slots
        UNION ALL SELECT 0, false, '') AS holders
    WHERE age IS NOT NULL ORDER BY age DESC, has_written DESC, who LIMIT 1";

/// Watches the cost of the fences in one database.
pub(super) struct SnapshotWatch {
    state: Mutex<State>,
    /// A copy of [`FenceLoad::interval`] in milliseconds, because every flow reads it for every batch.
    interval_ms: AtomicU64,
    /// The number of flows that have a handle to this database.
    pub(super) flows: AtomicUsize,
}

struct State {
    load: FenceLoad,
    /// The description of what holds the oldest snapshot.
    blocker: String,
    is_reviewing: bool,
}

impl SnapshotWatch {
    pub(super) fn new(now: Moment) -> SnapshotWatch {
        let state = State { load: FenceLoad::new(now), blocker: String::new(), is_reviewing: false };
        SnapshotWatch { state: Mutex::new(state), interval_ms: AtomicU64::new(0), flows: AtomicUsize::new(0) }
    }

    /// See [`FenceLoad::add`].
    pub(super) fn add(&self, took: Duration) {
        self.state.lock().load.add(took);
    }

    /// See [`FenceLoad::interval`].
    pub(super) fn interval(&self) -> Duration {
        Duration::from_millis(self.interval_ms.load(Ordering::Relaxed))
    }
}

impl Shared {
    /// Reviews the load of the fences if that is due, on the idle connection of the given writer.
    pub(super) async fn review_fence_load(&self, writer: usize) {
        let watch = &self.snapshots;
        {
            let mut state = watch.state.lock();
            if state.is_reviewing || !state.load.is_review_due(self.world.now()) {
                return;
            }
            state.is_reviewing = true;
        }
        let (horizon, blocker) = self.world.timeout(QUERY_TIMEOUT, self.read_oldest(writer)).await.flatten().unzip();
        let (mut state, was_limited) = (watch.state.lock(), !watch.interval().is_zero());
        state.load.review(self.world.now(), watch.flows.load(Ordering::Relaxed), horizon);
        state.is_reviewing = false;
        if let Some(blocker) = blocker {
            state.blocker = blocker;
        }
        watch.interval_ms.store(state.load.interval().as_millis() as u64, Ordering::Relaxed);
        match (was_limited, !watch.interval().is_zero()) {
            (false, true) => warn!(
                sink = %self.address, blocker = ?state.blocker,
                "an old snapshot makes the fences expensive; committing less often until it ends"
            ),
            (true, false) => info!(sink = %self.address, "the old snapshot has ended; committing at the usual rate"),
            (false, false) | (true, true) => {}
        }
    }

    async fn read_oldest(&self, writer: usize) -> Option<(Horizon, String)> {
        let session = self.connect(Purpose::Write, for_writer(writer)).await.ok()?;
        let rows = session.query(SELECT_OLDEST, &[]).await;
        session.release();
        let row = rows.inspect_err(|error| debug!(%error, "cannot query the oldest snapshot")).ok()?.pop()?;
        let id = |at: usize| Some(row.try_get::<_, i64>(at).ok()?.cast_unsigned());
        Some((Horizon { oldest: id(0)?, next: id(1)? }, row.try_get(2).ok()?))
    }

    /// Returns the notice for flows that update their fences while a snapshot is old. Its text has no figures, so that
    /// the status of thousands of flows does not change with each review.
    pub(super) fn snapshot_notice(&self) -> Option<Reason> {
        let state = self.snapshots.state.lock();
        let effect = match state.load.effect(self.world.now())? {
            SnapshotEffect::Growth => "tenure_flow_fence grows with each commit",
            SnapshotEffect::FewerCommits => "the flow commits less often, to limit the load on the database",
        };
        let detail = format!(
            "postgres {} keeps old row versions because of {}; until that ends, {effect}; if it happens \
             often, set the sink's `linger`, or `commits: packed`",
            self.address, state.blocker
        );
        Some(Reason::new(Code::OldSnapshot, detail))
    }
}
