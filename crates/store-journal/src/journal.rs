//! The journal's implementation of the store, as used by a server.

pub(crate) mod leases;
mod observer;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tenure_store::{
    Committed, Key, LeaseId, Renewal, Revision, Snapshot, Store, Txn, Unavailable, Watch,
    prefixes::Prefixes,
    state::{Command, Reply},
};
use tokio::sync::{mpsc, oneshot, watch};

use self::observer::{observe, report_progress};
use crate::{
    appender::{Appender, AppenderError, AppenderRequest, CommandFailure},
    database::Database,
    driver::Driver,
    expiry::ServerLease,
    health::{DatabaseHealth, Health},
    settings::Settings,
    shared::Shared,
};

/// Maximum number of requests queued for the task that appends to the journal. Further callers wait for space in the
/// queue.
const MAX_QUEUED_REQUESTS: usize = 1024;

/// A server's handle to the journal store. Clones share the same store. The store's background tasks stop when the last
/// clone is dropped.
#[derive(Clone)]
pub struct Journal {
    pub(crate) shared: Arc<Shared>,
    pub(crate) requests: mpsc::Sender<AppenderRequest>,
}

impl Journal {
    /// Opens the journal and spawns its tasks on the current runtime. The first server to open an empty journal
    /// bootstraps the cluster.
    ///
    /// # Errors
    /// Fails if the database does not respond, or if the journal can only be read by a newer release.
    pub async fn open(driver: Arc<dyn Driver>, settings: Settings) -> Result<Journal, OpenError> {
        let (requests, inbox) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let shared = Arc::new(Shared::new(Database::new(driver, Health::of_server(&settings)), settings));
        let mut appender = Appender::new(Arc::clone(&shared), inbox);
        loop {
            let before = shared.applied().replica.next();
            match appender.catch_up(appender.deadline(), None).await {
                Ok(_) => break,
                // Reading a long journal can exceed the request timeout, so keep going as long as there is progress.
                Err(AppenderError::Transient(_)) if shared.applied().replica.next() > before => (),
                Err(why) => return Err(OpenError(why.to_string())),
            }
        }
        tokio::spawn(appender.run());
        tokio::spawn(observe(Arc::downgrade(&shared), requests.downgrade()));
        tokio::spawn(report_progress(Arc::downgrade(&shared)));
        Ok(Journal { shared, requests })
    }

    /// Watches the cluster ID, which is chosen at random at bootstrap. The ID changes if the journal's database table
    /// is replaced with another one.
    pub fn cluster(&self) -> watch::Receiver<u128> {
        self.shared.applied().cluster.subscribe()
    }

    /// Returns the name and address of this server.
    pub fn server(&self) -> ServerLease {
        ServerLease { addr: self.shared.settings.addr.clone(), name: self.shared.settings.name.clone() }
    }

    /// Returns this server, and every other server that has recently handled a lease renewal.
    pub fn servers(&self) -> BTreeSet<ServerLease> {
        let mut servers = self.shared.lease_cache.servers().clone();
        servers.insert(self.server());
        servers
    }

    /// Whether the store is serving clients. This is false while the cluster recovers from lost commits.
    pub fn is_open(&self) -> bool {
        self.shared.applied().open().is_ok()
    }

    /// Returns the complete state that this server held before the database lost commits. The state becomes available
    /// when the journal serves clients again, and is returned only once.
    ///
    /// Returns `None` if this server had applied none of the lost commits. A commit does not count as lost if it was
    /// only missing from a lagging database replica.
    pub fn take_lost(&self) -> Option<Snapshot> {
        self.shared.applied().open().ok()?.lost.take()
    }

    /// Returns the health of the database.
    pub fn database_health(&self) -> DatabaseHealth {
        self.shared.database.health_report()
    }

    /// Makes this server read the journal now instead of at its next poll. Call this when another server has appended
    /// an entry.
    pub fn poll_now(&self) {
        self.shared.wake_appender.notify_one();
    }

    /// Returns the number of entries applied on this server and a digest of the state. Servers that have applied the
    /// same number of entries have the same digest.
    pub fn position(&self) -> (u64, u64) {
        let replica = &self.shared.applied().replica;
        (replica.next(), replica.state.digest())
    }

    /// Returns the revision of this server's copy of the state. Also returns the row number and random tag of the last
    /// applied log entry. Works even while the store is not serving clients.
    ///
    /// Only for tests, which use it to tell commits made before a database rollback from those made after it.
    #[doc(hidden)]
    pub fn reached(&self) -> (Revision, Option<(u64, u64)>) {
        let replica = &self.shared.applied().replica;
        (replica.state.revision(), replica.last.map(|last| (last.at, last.tag)))
    }

    /// Discards this server's change history, so that a watch from an earlier revision starts with a full listing. Used
    /// only to test how the consumers of watches handle missing history.
    #[doc(hidden)]
    pub fn forget_history(&self) {
        self.shared.applied().replica.state.forget_history();
    }

    pub(crate) async fn submit(&self, command: Command) -> Result<Reply, CommandFailure> {
        let shutting_down = |maybe_applied| CommandFailure {
            maybe_applied,
            why: AppenderError::transient("this server is shutting down"),
        };
        let (to, response) = oneshot::channel();
        self.requests.send(AppenderRequest::Append(command, to)).await.map_err(|_| shutting_down(false))?;
        response.await.map_err(|_| shutting_down(true))?
    }

    /// Waits until every previously acknowledged commit has been applied on this server.
    pub(crate) async fn sync(&self) -> Result<(), Unavailable> {
        let shutting_down = || Unavailable { why: "this server is shutting down".to_owned() };
        let (to, response) = oneshot::channel();
        self.requests.send(AppenderRequest::Sync(to)).await.map_err(|_| shutting_down())?;
        response.await.map_err(|_| shutting_down())?
    }
}

/// Why a journal could not be opened.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct OpenError(String);

impl From<CommandFailure> for Unavailable {
    fn from(failure: CommandFailure) -> Unavailable {
        Unavailable { why: failure.why.to_string() }
    }
}

impl From<CommandFailure> for Committed {
    fn from(CommandFailure { maybe_applied, why }: CommandFailure) -> Committed {
        let why = why.to_string();
        if maybe_applied { Committed::Unknown(why) } else { Committed::Unavailable(Unavailable { why }) }
    }
}

impl Store for Journal {
    fn read(&self, prefixes: Vec<Key>) -> BoxFuture<'_, Result<Snapshot, Unavailable>> {
        Box::pin(async move {
            self.sync().await?;
            let seen = &mut *self.shared.applied();
            Ok(seen.open()?.replica.state.read(&Prefixes::new(prefixes)))
        })
    }

    fn commit(&self, txn: Txn) -> BoxFuture<'_, Committed> {
        Box::pin(async move {
            match txn.validation_error() {
                Some(complaint) => Committed::Unavailable(complaint),
                None => self.submit(Command::Txn(txn)).await.map_or_else(Committed::from, Reply::committed),
            }
        })
    }

    fn watch(&self, prefixes: Vec<Key>, from: Option<Revision>) -> BoxFuture<'_, Result<Box<dyn Watch>, Unavailable>> {
        Box::pin(async move {
            self.sync().await?;
            let seen = &mut *self.shared.applied();
            let seen = seen.open()?;
            Ok(seen.hub.open(&seen.replica.state, prefixes, from))
        })
    }

    fn grant(&self, ttl: Duration) -> BoxFuture<'_, Result<LeaseId, Unavailable>> {
        Box::pin(self.open_lease(ttl))
    }

    fn keep_alive(&self, lease: LeaseId) -> BoxFuture<'_, Result<Renewal, Unavailable>> {
        Box::pin(self.renew(lease))
    }

    fn revoke(&self, lease: LeaseId) -> BoxFuture<'_, Committed> {
        Box::pin(
            async move { self.submit(Command::Revoke(lease)).await.map_or_else(Committed::from, Reply::committed) },
        )
    }
}
