//! The store as a server has it.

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

/// So many calls may wait for the appender before callers wait to be let in.
const WAITING: usize = 1024;

/// A server's store. Clones share it; when the last one is dropped, its tasks end.
#[derive(Clone)]
pub struct Journal {
    pub(crate) shared: Arc<Shared>,
    pub(crate) asks: mpsc::Sender<Ask>,
}

impl Journal {
    /// Opens the journal; the first server founds the cluster. It runs on the current runtime.
    ///
    /// # Errors
    /// The database did not answer, or only a newer release can read what is there.
    pub async fn open(driver: Arc<dyn Driver>, settings: Settings) -> Result<Journal, OpenError> {
        let (asks, inbox) = mpsc::channel(WAITING);
        let shared = Arc::new(Shared::new(Database::new(driver, settings.scale), settings));
        let mut appender = Appender::new(Arc::clone(&shared), inbox);
        loop {
            let before = shared.seen().replica.next();
            match appender.catch_up(appender.until(), None).await {
                Ok(_) => break,
                // A long journal takes longer than a call may.
                Err(Trouble::Failed(_)) if shared.seen().replica.next() > before => (),
                Err(why) => return Err(OpenError(why.to_string())),
            }
        }
        tokio::spawn(appender.run());
        tokio::spawn(observe(Arc::downgrade(&shared), asks.downgrade()));
        tokio::spawn(report_progress(Arc::downgrade(&shared)));
        Ok(Journal { shared, asks })
    }

    /// The cluster's random id, drawn when it was founded. It changes if somebody puts another table in the place of this
    /// one.
    pub fn cluster(&self) -> watch::Receiver<u128> {
        self.shared.seen().cluster.subscribe()
    }

    /// This server.
    pub fn server(&self) -> ServerLease {
        ServerLease { addr: self.shared.settings.addr.clone(), name: self.shared.settings.name.clone() }
    }

    /// All servers through which leases were renewed lately, and this one.
    pub fn servers(&self) -> BTreeSet<ServerLease> {
        let mut servers = self.shared.renewed.servers().clone();
        servers.insert(self.server());
        servers
    }

    /// Whether clients are served: not while the cluster comes over a loss.
    pub fn is_open(&self) -> bool {
        self.shared.seen().open().is_ok()
    }

    /// Everything that this server held before the database lost commits. It is returned once, after the journal has
    /// reopened. A read from a lagging replica is not a loss, and a server that knew none of the lost commits returns nothing.
    pub fn take_lost(&self) -> Option<Snapshot> {
        self.shared.seen().open().ok()?.lost.take()
    }

    /// How the database is.
    pub fn pulse(&self) -> DatabaseHealth {
        self.shared.database.pulse()
    }

    /// Another server has appended something: this one reads it at once, not only at its next look.
    pub fn nudge(&self) {
        self.shared.more.notify_one();
    }

    /// How many entries are applied here, and a digest of the state: equal on all servers that have applied as many.
    pub fn position(&self) -> (u64, u64) {
        let replica = &self.shared.seen().replica;
        (replica.next(), replica.state.digest())
    }

    /// The revision of this server's copy, whether it is served or not, and the number and tag of the last entry in it.
    /// Hidden: tests of databases that go back tell one past from another by it.
    #[doc(hidden)]
    pub fn reached(&self) -> (Revision, Option<(u64, u64)>) {
        let replica = &self.shared.seen().replica;
        (replica.state.revision(), replica.last.map(|last| (last.at, last.tag)))
    }

    /// Forgets the changes of the past on this server: a watch from before now begins with a list. Hidden: nobody needs
    /// this but tests of what readers do when the history is short.
    #[doc(hidden)]
    pub fn forget_history(&self) {
        self.shared.seen().replica.state.forget_history();
    }

    pub(crate) async fn submit(&self, command: Command) -> Result<Reply, Undone> {
        let ending = |perhaps| Undone { perhaps, why: Trouble::not_now("this server is ending") };
        let (to, answer) = oneshot::channel();
        self.asks.send(Ask::Do(command, to)).await.map_err(|_| ending(false))?;
        answer.await.map_err(|_| ending(true))?
    }

    /// Returns when all that was acknowledged before is applied here.
    pub(crate) async fn sync(&self) -> Result<(), Unavailable> {
        let ending = || Unavailable { why: "this server is ending".to_owned() };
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
