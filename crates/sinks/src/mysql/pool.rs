//! The connections to one database, and the watchdog that distinguishes a slow server from a hung one.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use mysql_async::prelude::Queryable as _;
use parking_lot::Mutex;
use tenure_connector::world::World;
use tenure_document::flow::{Reason, reason::Code};
use tokio::sync::Semaphore;

use super::{
    address::Address,
    error::{ErrorClass, SqlError, TABLE_BEING_ALTERED, TOO_MANY_CONNECTIONS},
    session::{MySqlRow, Reply, SERVER_FULL, Session, SessionId},
};
use crate::{
    budget::{Account, Budgets, Lease, NO_SLOT, Usage},
    retention::RejectedHistory,
};

/// How long an unused connection is kept. It must be shorter than the connection's `wait_timeout`.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);
/// A connection that has been unused for this long is pinged before its next use.
const PING_THRESHOLD: Duration = Duration::from_secs(1);
/// Timeout for a ping, and for one check of the watchdog.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the watchdog checks on an operation that is still running.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for an operation, even if the server reports that it is working on it.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for one request for gaps or rejected records.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of connections for gaps and rejected records.
const MAX_BACKGROUND_CONNECTIONS: usize = 2;

/// All connections are of one kind, because any of them can do any work.
const KIND: usize = 0;
const FOR_TRANSACTIONS: Usage = Usage { kind: Some(KIND), is_urgent: false, idle_timeout: IDLE_TIMEOUT };
/// Single statements are short, and a claim consists of them.
const FOR_STATEMENTS: Usage = Usage { is_urgent: true, ..FOR_TRANSACTIONS };

pub(super) struct Pool {
    pub(super) address: Address,
    pub(super) world: Arc<dyn World>,
    pub(super) rejected: RejectedHistory,
    pub(super) usage: crate::usage_log::UsageLog,
    /// Whether it was logged that `tenure_rejected` has no column for originals.
    pub(super) warned_about_originals: AtomicBool,
    account: Account,
    /// The index of the host that accepted the last connection.
    host: AtomicUsize,
    /// [`Session::may_lose_commits`] of that connection.
    may_lose_commits: AtomicBool,
    background: Semaphore,
    /// Lets one connection at a time test whether a table is still locked.
    pub(super) lock_tests: Semaphore,
    /// What the server is doing, for as long as the watchdog monitors a slow operation.
    slow_reason: Mutex<Weak<Reason>>,
}

impl Pool {
    pub(super) fn new(address: Address, budgets: &Budgets, world: Arc<dyn World>) -> Arc<Pool> {
        let hosts = address.hosts.iter().map(|(name, port)| format!("{name}:{port}"));
        let account = budgets.account(hosts, Arc::clone(&world));
        Arc::new(Pool {
            address,
            world,
            rejected: RejectedHistory::default(),
            usage: Default::default(),
            warned_about_originals: AtomicBool::new(false),
            account,
            host: AtomicUsize::new(0),
            may_lose_commits: AtomicBool::new(false),
            background: Semaphore::new(MAX_BACKGROUND_CONNECTIONS),
            lock_tests: Semaphore::new(1),
            slow_reason: Mutex::default(),
        })
    }

    /// Returns a connection to a server that accepts writes, for a transaction.
    pub(super) async fn take(&self) -> Result<Lease<Session>, SqlError> {
        self.lease(FOR_TRANSACTIONS).await
    }

    /// Checks that the server accepts a new login, which an open connection does not show.
    pub(super) async fn check_login(&self) -> Result<(), SqlError> {
        self.lease(Usage::CHECK).await.map(Lease::release)
    }

    async fn lease(&self, usage: Usage) -> Result<Lease<Session>, SqlError> {
        loop {
            let is_full = |error: &SqlError| error.code == SERVER_FULL;
            let leased = self.account.lease(usage, || self.log_in(), is_full).await;
            let mut session = leased.ok_or_else(|| SqlError::unavailable(NO_SLOT))??;
            let is_fresh = session.idle_for().is_none_or(|idle_for| idle_for < PING_THRESHOLD);
            if is_fresh || matches!(self.world.timeout(CHECK_TIMEOUT, session.connection.ping()).await, Some(Ok(()))) {
                return Ok(session);
            }
            // The next lease gets a fresh connection.
            self.disconnect();
        }
    }

    async fn log_in(&self) -> Result<Session, SqlError> {
        let session = Session::connect(&self.address, self.host.load(Ordering::Relaxed), true).await?;
        self.may_lose_commits.store(session.may_lose_commits, Ordering::Relaxed);
        self.host.store(session.id.host, Ordering::Relaxed);
        Ok(session)
    }

    /// Keeps a connection that has no open transaction for later use.
    pub(super) fn put(&self, session: Lease<Session>) {
        if session.id.host == self.host.load(Ordering::Relaxed) {
            session.release();
        }
    }

    /// Closes the unused connections, because their server has failed or is no longer the primary.
    pub(super) fn disconnect(&self) {
        self.account.close_idle(KIND);
    }

    /// Runs each statement in a transaction of its own, so that a frozen process holds no lock.
    pub(super) async fn run(&self, statements: &[String]) -> Result<Vec<Reply>, SqlError> {
        let mut session = self.lease(FOR_STATEMENTS).await?;
        let watchdog = self.watch(session.id);
        let result = tokio::select! {
            result = session.run(statements) => result,
            error = watchdog => Err(error),
        };
        match &result {
            Err(error) if error.class == ErrorClass::Unavailable || error.code == 0 => self.disconnect(),
            _ => self.put(session),
        }
        result
    }

    pub(super) async fn query(&self, query: String) -> Result<Vec<MySqlRow>, SqlError> {
        Ok(self.run(&[query]).await?.pop().unwrap_or_default().rows)
    }

    /// Limits the number and the duration of requests that no claim or batch waits for.
    pub(super) async fn in_background<T>(
        &self,
        request: impl Future<Output = Result<T, SqlError>>,
    ) -> Result<T, SqlError> {
        let limited = Box::pin(async {
            let _permit = self.background.acquire().await;
            request.await
        });
        let result = self.world.timeout(BACKGROUND_TIMEOUT, limited).await;
        result.unwrap_or_else(|| Err(SqlError::unavailable("the server did not respond in time")))
    }

    /// Completes when two checks in a row show no sign that the server is working for the connection `id`. A slow
    /// operation is not cancelled, because the server would only have to repeat it.
    pub(super) async fn watch(&self, id: SessionId) -> SqlError {
        let (since, mut failed_checks) = (self.world.now(), 0);
        let mut reason;
        while failed_checks < 2 && self.world.now().since(since) < OPERATION_TIMEOUT {
            self.world.sleep(WATCHDOG_INTERVAL).await;
            let Some(state) = self.world.timeout(CHECK_TIMEOUT, Box::pin(self.state_of(id))).await.flatten() else {
                failed_checks += 1;
                continue;
            };
            failed_checks = 0;
            reason = Arc::new(Reason::new(Code::SinkSlow, format!("{}: the server is busy ({state})", self.address)));
            *self.slow_reason.lock() = Arc::downgrade(&reason);
        }
        SqlError::unavailable("the server is not responding")
    }

    /// Asks the server what it is doing for the connection `id`.
    async fn state_of(&self, id: SessionId) -> Option<String> {
        let mut session = match Session::connect_to(&self.address, id.host).await {
            Err(error) if TOO_MANY_CONNECTIONS.contains(&error.code) => return Some(error.message),
            session => session.ok()?,
        };
        let listed = format!(
            "SELECT IF(command = 'Sleep' AND time >= 3, NULL, coalesce(nullif(state, ''), command)) \
             FROM information_schema.processlist WHERE id = {} AND id <> CONNECTION_ID()",
            id.connection
        );
        // The process list hides a connection while it runs a trigger that another user has defined.
        let hidden = format!("SELECT IF(IS_USED_LOCK('tenure {}'), 'probably running a trigger', NULL)", id.lock);
        session.run(&[listed, hidden]).await.ok()?.iter().find_map(|reply| reply.rows.first())?.text(0)
    }

    pub(super) fn slow_reason(&self) -> Option<Reason> {
        self.slow_reason.lock().upgrade().as_deref().cloned()
    }

    /// Returns a notice if a crash of the server can lose committed rows.
    pub(super) fn durability_notice(&self) -> Option<Reason> {
        let what = "a crash of the server can lose the last second of rows, and this flow cannot read them again; set \
            innodb_flush_log_at_trx_commit to 1";
        self.may_lose_commits
            .load(Ordering::Relaxed)
            .then(|| Reason::new(Code::CommitsNotDurable, format!("{}: {what}", self.address)))
    }

    /// Returns the reason of the flows that wait for a lock on `table`.
    pub(super) fn locked_reason(&self, table: &str) -> Reason {
        Reason::new(
            Code::SinkSlow,
            format!("{}: {table} is locked by another transaction; waiting for the lock", self.address),
        )
    }

    pub(super) fn reason(&self, error: &SqlError) -> Reason {
        reason(&self.address, error)
    }
}

pub(super) fn reason(address: &Address, error: &SqlError) -> Reason {
    let code = match error.class {
        ErrorClass::Unavailable => Code::SinkUnreachable,
        ErrorClass::Locked if error.code == TABLE_BEING_ALTERED => Code::SinkSlow,
        ErrorClass::Row | ErrorClass::Refused | ErrorClass::Locked | ErrorClass::Other => Code::SinkRefuses,
    };
    Reason::new(code, format!("{address}: {}", error.message))
}
