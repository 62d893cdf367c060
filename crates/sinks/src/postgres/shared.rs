//! State shared by all tasks that write to one PostgreSQL database: its address, the known table layouts, and an
//! auxiliary connection. The auxiliary connection runs queries and terminates blocking transactions while the other
//! connections are busy.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tenure_connector::{sink::FenceState, world::World};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
};
use tenure_net::reach::Reach;
use tenure_postgres::address::{Address, LoginError};
use tokio_postgres::{Row, types::Type};
use tracing::{info, warn};

use super::{
    CLAIMER, QUERY_TIMEOUT, WRITERS, fence,
    locked::LockedTables,
    packed::Packing,
    session::{Backend, OwnPids, Purpose, Session, Values, unreachable},
    snapshots::SnapshotWatch,
    table::Layouts,
};
use crate::{
    budget::{Account, Budgets, Lease, NO_SLOT, Usage},
    retention::RejectedHistory,
    usage_log::UsageLog,
};

/// How long a claim or batch waits for a lock before the blocking transactions are terminated.
const BLOCKED_THRESHOLD: Duration = Duration::from_millis(500);
/// How long a batch may go without a response before the watchdog checks its backend. A batch normally takes
/// milliseconds.
const WATCHDOG_DELAY: Duration = Duration::from_secs(5);
/// Interval between checks of a slow operation's PostgreSQL backend, after the first check.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(2);
/// Overall timeout for opening a database connection, including the login and the queries that follow it. The login
/// also has a separate timeout for each host.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a writer's connection stays open without work, unless another URL needs its slot.
const WRITER_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long any other connection stays open without work.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) const FOR_CLAIMS: Usage = Usage { kind: Some(CLAIMER), is_urgent: true, idle_timeout: IDLE_TIMEOUT };
pub(super) const FOR_LEDGER: Usage = Usage { is_urgent: false, ..FOR_CLAIMS };
const FOR_AUXILIARY: Usage = Usage { kind: Some(CLAIMER + 1), ..FOR_CLAIMS };
pub(super) const FOR_READS: Usage = Usage { kind: Some(CLAIMER + 2), ..FOR_LEDGER };
pub(super) const FOR_ALTERS: Usage = Usage { kind: Some(CLAIMER + 3), ..FOR_LEDGER };
pub(super) const FOR_FOLDS: Usage = Usage { kind: Some(CLAIMER + 4), ..FOR_LEDGER };

pub(super) fn for_writer(number: usize) -> Usage {
    Usage { kind: Some(number), is_urgent: false, idle_timeout: WRITER_IDLE_TIMEOUT }
}

/// SQL statement that terminates the stalled PostgreSQL backends that block a given backend. It affects only backends
/// that belong to other Tenure processes.
///
/// A backend is stalled if it is waiting for its client. Active backends are not terminated, because they will finish.
/// Backends that are waiting for a standby are not terminated either, because they have already committed.
const TERMINATE_BLOCKERS: &str = "SELECT a.pid, a.application_name, pg_terminate_backend(a.pid) FROM pg_stat_activity a
    WHERE a.pid = ANY (pg_blocking_pids($1)) AND a.application_name LIKE 'tenure/%' AND a.pid <> ALL ($2)
      AND (a.state IS NULL OR a.wait_event = 'ClientRead')";
/// Query for a backend's wait event and state. PostgreSQL hides both for backends of other roles. That is not a
/// problem, because only Tenure's own backends are queried.
const SELECT_ACTIVITY: &str =
    "SELECT coalesce(wait_event, ''), coalesce(state, '') FROM pg_stat_activity WHERE pid = $1";

/// The state of a backend, as seen from another connection.
enum Activity {
    /// The backend is running a statement. Contains its wait event, if any.
    Active(String),
    /// The backend is waiting for this client.
    Idle,
    Gone,
    /// The server does not respond.
    NoResponse,
    /// The backend's state could not be queried: the login or the query failed, or a connection pooler had no free
    /// connection. The monitored connection may still be healthy.
    Unknown,
}

pub(super) struct Shared {
    pub(super) address: Address,
    application_name: Box<str>,
    pub(super) world: Arc<dyn World>,
    pub(super) layouts: Layouts,
    pub(super) locked: LockedTables,
    pub(super) packing: Packing,
    pub(super) snapshots: SnapshotWatch,
    own: Arc<OwnPids>,
    pub(super) account: Account,
    /// Lets one query at a time use the auxiliary connection.
    auxiliary: tokio::sync::Mutex<()>,
    warned_about_privileges: AtomicBool,
    /// Whether it was logged that `tenure_rejected` has no column for originals.
    pub(super) warned_about_originals: AtomicBool,
    /// The reason why each connection's current operation is slow, or `None` if it is not slow. There is one slot for
    /// each writer, and one for the task that claims fences.
    slow_reasons: Mutex<[Option<Reason>; WRITERS + 1]>,
    pub(super) rejected: RejectedHistory,
    pub(super) usage: UsageLog,
}

impl Shared {
    pub(super) fn new(
        url: &str,
        reach: Reach,
        application_name: &str,
        budgets: &Budgets,
        world: Arc<dyn World>,
    ) -> Result<Shared, Reason> {
        let address = Address::parse(url)?.within(reach);
        let account = budgets.account(address.host_names(), Arc::clone(&world));
        Ok(Shared {
            address,
            account,
            application_name: application_name.into(),
            snapshots: SnapshotWatch::new(world.now()),
            world,
            layouts: Layouts::default(),
            locked: LockedTables::default(),
            packing: Packing::default(),
            own: Arc::default(),
            auxiliary: tokio::sync::Mutex::new(()),
            warned_about_privileges: AtomicBool::new(false),
            warned_about_originals: AtomicBool::new(false),
            slow_reasons: Mutex::default(),
            rejected: RejectedHistory::default(),
            usage: UsageLog::default(),
        })
    }

    pub(super) fn reason(&self, detail: &str) -> Reason {
        Reason::new(Code::SinkUnreachable, format!("postgres {}: {detail}", self.address))
    }

    /// Builds a `sink_refuses` reason for an error that concerns the whole server.
    pub(super) fn sink_error(&self, detail: &str) -> Reason {
        Reason::new(Code::SinkRefuses, format!("postgres {}: {detail}", self.address))
    }

    /// Leases a connection from the server's budget, and opens it if none is idle.
    pub(super) async fn connect(&self, purpose: Purpose, usage: Usage) -> Result<Lease<Session>, Reason> {
        let leased = self.account.lease(usage, || self.log_in(purpose), |error: &LoginError| error.is_full).await;
        leased.ok_or_else(|| self.reason(NO_SLOT))?.map_err(|error| error.reason)
    }

    async fn log_in(&self, purpose: Purpose) -> Result<Session, LoginError> {
        let opening = Session::open(&self.address, &self.application_name, purpose, &self.own);
        tokio::select! {
            opened = opening => opened,
            () = self.world.sleep(OPEN_TIMEOUT) => Err(self.reason(
                "the server accepted the login but does not respond to queries",
            ).into()),
        }
    }

    /// Returns the table or view that has the latest batch of each of this node's flows.
    pub(super) fn progress(&self) -> &'static str {
        if self.packing.has_view() { super::PROGRESS_VIEW } else { fence::TABLE }
    }

    pub(super) fn set_slow_reason(&self, writer: usize, reason: Option<Reason>) {
        self.slow_reasons.lock()[writer] = reason;
    }

    /// Returns the reason why a write or a fence claim is currently slow, if any is.
    pub(super) fn slow_reason(&self) -> Option<Reason> {
        self.slow_reasons.lock().iter().flatten().next().cloned()
    }

    /// Monitors a slow operation and records what its PostgreSQL backend is waiting for. Run this function in a
    /// `select!` next to the operation.
    ///
    /// Returns a failure reason if the transaction no longer exists on the database server, or if that server stops
    /// responding. Does not return while the database server is still working, because cancelling the operation would
    /// only make it redo the same work.
    pub(super) async fn watch(&self, writer: usize, backend: &Backend) -> Reason {
        self.world.sleep(WATCHDOG_DELAY).await;
        let (mut waited_for_us, mut was_silent) = (false, false);
        loop {
            let Some(pid) = backend.pid() else {
                return self.reason("no response from the server for 5 s; closing the connection");
            };
            match self.backend_activity(pid).await {
                Activity::NoResponse if was_silent => return self.reason("the server is not responding"),
                Activity::NoResponse => {
                    was_silent = true;
                    continue;
                }
                Activity::Gone => {
                    return self.reason("the transaction's backend process no longer exists on the server");
                }
                Activity::Idle if waited_for_us => {
                    return self.reason(
                        "the server is waiting for data that this node has already sent, so the connection is \
                         probably broken",
                    );
                }
                Activity::Idle => waited_for_us = true,
                Activity::Unknown => waited_for_us = false,
                Activity::Active(event) => {
                    waited_for_us = false;
                    let detail = match event.as_str() {
                        "SyncRep" => {
                            format!(
                                "postgres {} is waiting for its synchronous standby; check that the standby is running",
                                self.address
                            )
                        }
                        "" => format!("postgres {} is still processing the request", self.address),
                        event => {
                            format!("postgres {} is still processing the request (wait event {event})", self.address)
                        }
                    };
                    self.set_slow_reason(writer, Some(Reason::new(Code::SinkSlow, detail)));
                }
            }
            was_silent = false;
            self.world.sleep(WATCHDOG_INTERVAL).await;
        }
    }

    /// Queries the state of a backend over the auxiliary connection.
    async fn backend_activity(&self, pid: i32) -> Activity {
        let query = async {
            let Ok(rows) = self.query(SELECT_ACTIVITY, &[(&pid, Type::INT4)]).await else {
                return Activity::Unknown;
            };
            let Some(row) = rows.first() else { return Activity::Gone };
            let (event, state): (String, String) = (row.get(0), row.get(1));
            if state.starts_with("idle") { Activity::Idle } else { Activity::Active(event) }
        };
        tokio::select! {
            seen = query => seen,
            () = self.world.sleep(QUERY_TIMEOUT) => {
                if self.address.accepts_logins().await { Activity::Unknown } else { Activity::NoResponse }
            }
        }
    }

    /// Periodically terminates any Tenure session that blocks `backend`. Never returns, so run it in a `select!` next
    /// to the operation.
    pub(super) async fn terminate_blockers(&self, backend: &Backend) {
        loop {
            self.world.sleep(BLOCKED_THRESHOLD).await;
            let Some(pid) = backend.pid() else { continue };
            let cleared = tokio::select! {
                cleared = self.terminate_blockers_once(pid) => cleared,
                () = self.world.sleep(QUERY_TIMEOUT) => continue,
            };
            if let Err(error) = cleared
                && !self.warned_about_privileges.swap(true, Ordering::Relaxed)
            {
                warn!(sink = %self.address, %error, "cannot terminate another node's blocking transaction, so waiting 2 s for PostgreSQL to time \
                    it out. To avoid this delay, use one role on all nodes, or grant pg_signal_backend to each \
                    role");
            }
        }
    }

    async fn terminate_blockers_once(&self, pid: i32) -> Result<(), Reason> {
        let _exclusive = self.auxiliary.lock().await;
        let session = self.connect(Purpose::Auxiliary, FOR_AUXILIARY).await?;
        // List this node's backends only now, because the list may change during the wait for the connection.
        let ended = session.query(TERMINATE_BLOCKERS, &[(&pid, Type::INT4), (&self.own.all(), Type::INT4_ARRAY)]).await;
        session.release();
        let ended = ended.map_err(|error| unreachable(&self.address, &error))?;
        for row in &ended {
            let (whose, pid): (String, i32) = (row.get(1), row.get(0));
            info!(sink = %self.address, whose, pid, "terminated another Tenure process's stalled transaction, because \
                it was blocking a fence claim or a write");
        }
        Ok(())
    }

    /// Runs one statement on the auxiliary connection. An error closes the connection.
    async fn query(&self, sql: &str, values: &Values<'_>) -> Result<Vec<Row>, Reason> {
        let _exclusive = self.auxiliary.lock().await;
        let session = self.connect(Purpose::Auxiliary, FOR_AUXILIARY).await?;
        let rows = session.query(sql, values).await.map_err(|error| unreachable(&self.address, &error))?;
        session.release();
        Ok(rows)
    }

    pub(super) async fn read_fences(&self, flows: &[FlowId]) -> Result<BTreeMap<FlowId, FenceState>, Reason> {
        let ids: Vec<&str> = flows.iter().map(FlowId::as_str).collect();
        let _exclusive = self.auxiliary.lock().await;
        let session = self.connect(Purpose::Auxiliary, FOR_AUXILIARY).await?;
        let rows =
            session.query_by_index("", &fence::read_statement(self.progress()), &[(&ids, Type::TEXT_ARRAY)]).await;
        let rows = rows.map_err(|error| unreachable(&self.address, &error))?;
        session.release();
        Ok(fence::stored(&rows).into_iter().map(|(flow, stored)| (flow, stored.into())).collect())
    }
}
