//! The journal's implementation of the store, as used by a server.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tenure_store::{
    Committed, Key, LeaseId, Renewal, Revision, Snapshot, Store, Txn, Unavailable, Watch,
    prefixes::Prefixes,
    state::{Command, Reply},
};
use tokio::sync::{mpsc, oneshot, watch};

use crate::{
    appender::{Appender, Ask, Trouble, Undone},
    database::Database,
    driver::Driver,
    expiry::ServerLease,
    health::DatabaseHealth,
    observer::{observe, report_progress},
    settings::Settings,
    shared::Shared,
};

/// Maximum number of requests queued for the appender. Further callers wait for space in the queue.
const WAITING: usize = 1024;

/// A server's handle to the journal store. Clones share the same store, and its tasks stop when the last clone is
/// dropped.
#[derive(Clone)]
pub struct Journal {
    pub(crate) shared: Arc<Shared>,
    pub(crate) asks: mpsc::Sender<Ask>,
}

impl Journal {
    /// Opens the journal and spawns its tasks on the current runtime. The first server to open an empty journal
    /// bootstraps the cluster.
    ///
    /// # Errors
    /// Fails if the database does not respond, or if the journal can only be read by a newer release.
    pub async fn open(driver: Arc<dyn Driver>, settings: Settings) -> Result<Journal, OpenError> {
        let (asks, inbox) = mpsc::channel(WAITING);
        let shared = Arc::new(Shared::new(Database::new(driver, settings.scale), settings));
        let mut appender = Appender::new(Arc::clone(&shared), inbox);
        loop {
            let before = shared.seen().replica.next();
            match appender.catch_up(appender.until(), None).await {
                Ok(_) => break,
                // Reading a long journal can exceed the request timeout, so keep going as long as there is progress.
                Err(Trouble::Failed(_)) if shared.seen().replica.next() > before => (),
                Err(why) => return Err(OpenError(why.to_string())),
            }
        }
        tokio::spawn(appender.run());
        tokio::spawn(observe(Arc::downgrade(&shared), asks.downgrade()));
        tokio::spawn(report_progress(Arc::downgrade(&shared)));
        Ok(Journal { shared, asks })
    }

    /// Watches the cluster ID, which is chosen at random at bootstrap. The ID changes if the table is replaced with
    /// another one.
    pub fn cluster(&self) -> watch::Receiver<u128> {
        self.shared.seen().cluster.subscribe()
    }

    /// Returns the name and address of this server.
    pub fn server(&self) -> ServerLease {
        ServerLease { addr: self.shared.settings.addr.clone(), name: self.shared.settings.name.clone() }
    }

    /// Returns this server and all servers through which leases were recently renewed.
    pub fn servers(&self) -> BTreeSet<ServerLease> {
        let mut servers = self.shared.renewed.servers().clone();
        servers.insert(self.server());
        servers
    }

    /// Whether the store is serving clients. This is false while the cluster recovers from lost commits.
    pub fn is_open(&self) -> bool {
        self.shared.seen().open().is_ok()
    }

    /// Returns the complete state that this server held before the database lost commits. The state is returned only
    /// once, after the journal has reopened. Returns `None` if this server knew none of the lost commits. A read from a
    /// lagging replica does not count as a loss.
    pub fn take_lost(&self) -> Option<Snapshot> {
        self.shared.seen().open().ok()?.lost.take()
    }

    /// Returns the health of the database.
    pub fn pulse(&self) -> DatabaseHealth {
        self.shared.database.pulse()
    }

    /// Makes this server read the journal now instead of at its next poll. Call this when another server has appended
    /// an entry.
    pub fn nudge(&self) {
        self.shared.more.notify_one();
    }

    /// Returns the number of entries applied on this server and a digest of the state. Servers that have applied the
    /// same number of entries have the same digest.
    pub fn position(&self) -> (u64, u64) {
        let replica = &self.shared.seen().replica;
        (replica.next(), replica.state.digest())
    }

    /// Returns the revision of this server's copy of the state, and the number and tag of its last entry, even while
    /// clients are not being served. Only for tests, which use it to tell histories apart after a database rollback.
    #[doc(hidden)]
    pub fn reached(&self) -> (Revision, Option<(u64, u64)>) {
        let replica = &self.shared.seen().replica;
        (replica.state.revision(), replica.last.map(|last| (last.at, last.tag)))
    }

    /// Discards this server's change history, so that a watch from an earlier revision starts with a full list. Only
    /// for tests of how readers handle a short history.
    #[doc(hidden)]
    pub fn forget_history(&self) {
        self.shared.seen().replica.state.forget_history();
    }

    pub(crate) async fn submit(&self, command: Command) -> Result<Reply, Undone> {
        let ending = |perhaps| Undone { perhaps, why: Trouble::not_now("this server is shutting down") };
        let (to, answer) = oneshot::channel();
        self.asks.send(Ask::Do(command, to)).await.map_err(|_| ending(false))?;
        answer.await.map_err(|_| ending(true))?
    }

    /// Waits until every previously acknowledged commit has been applied on this server.
    pub(crate) async fn sync(&self) -> Result<(), Unavailable> {
        let ending = || Unavailable { why: "this server is shutting down".to_owned() };
        let (to, answer) = oneshot::channel();
        self.asks.send(Ask::Sync(to)).await.map_err(|_| ending())?;
        answer.await.map_err(|_| ending())?
    }
}

/// Why a journal could not be opened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenError(String);

impl std::fmt::Display for OpenError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for OpenError {}

impl From<Undone> for Unavailable {
    fn from(undone: Undone) -> Unavailable {
        Unavailable { why: undone.why.to_string() }
    }
}

impl From<Undone> for Committed {
    fn from(Undone { perhaps, why }: Undone) -> Committed {
        let why = why.to_string();
        if perhaps { Committed::Unknown(why) } else { Committed::Unavailable(Unavailable { why }) }
    }
}

impl Store for Journal {
    fn read(&self, prefixes: Vec<Key>) -> BoxFuture<'_, Result<Snapshot, Unavailable>> {
        Box::pin(async move {
            self.sync().await?;
            let seen = &mut *self.shared.seen();
            Ok(seen.open()?.replica.state.read(&Prefixes::new(prefixes)))
        })
    }

    fn commit(&self, txn: Txn) -> BoxFuture<'_, Committed> {
        Box::pin(async move {
            match txn.complaint() {
                Some(complaint) => Committed::Unavailable(complaint),
                None => self.submit(Command::Txn(txn)).await.map_or_else(Committed::from, Reply::committed),
            }
        })
    }

    fn watch(&self, prefixes: Vec<Key>, from: Option<Revision>) -> BoxFuture<'_, Result<Box<dyn Watch>, Unavailable>> {
        Box::pin(async move {
            self.sync().await?;
            let seen = &mut *self.shared.seen();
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
