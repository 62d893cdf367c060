//! Leases: each has a row of its own, so that a renewal writes nothing into the log.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tenure_store::{LeaseId, Renewal, TimeoutScale, Unavailable, state::Command};
use tokio::time::Instant;
use tracing::debug;

use crate::{
    database::Database,
    driver::{Driver, Failed, If, JournalRow, Space},
    entry::{decode, encode},
    expiry::{LeaseRow, ServerLease, Word},
    journal::Journal,
    settings::REQUEST_TIMEOUT,
    shared::draw,
};

/// What this server knows of the leases' rows without asking.
#[derive(Default)]
pub(crate) struct Renewed {
    /// The tags that it wrote last.
    tags: Mutex<BTreeMap<LeaseId, u64>>,
    /// Through whom leases were renewed, as of the last look.
    servers: Mutex<BTreeSet<ServerLease>>,
}

impl Renewed {
    pub(crate) fn tags(&self) -> MutexGuard<'_, BTreeMap<LeaseId, u64>> {
        self.tags.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn servers(&self) -> MutexGuard<'_, BTreeSet<ServerLease>> {
        self.servers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) fn unavailable(failed: Failed) -> Unavailable {
    Unavailable { why: failed.why().to_owned() }
}

fn said(row: &JournalRow) -> LeaseRow {
    LeaseRow { tag: row.tag, word: decode(&row.body).ok() }
}

/// The servers that the leases' rows name: those that were alive within a time to live.
///
/// # Errors
/// The database did not answer in time.
pub async fn servers(driver: Arc<dyn Driver>, scale: TimeoutScale) -> Result<BTreeSet<ServerLease>, Failed> {
    Ok(lease_tags(driver, scale).await?.into_keys().collect())
}

/// The servers that the leases' rows name, each with the tags of those rows. Every renewal gives a row a new tag, so a
/// server is alive if it has a tag that it did not have at an earlier call.
///
/// # Errors
/// The database did not answer in time.
pub async fn lease_tags(
    driver: Arc<dyn Driver>,
    scale: TimeoutScale,
) -> Result<BTreeMap<ServerLease, BTreeSet<u64>>, Failed> {
    let rows = rows(&Database::new(driver, scale), Instant::now() + scale.apply(REQUEST_TIMEOUT)).await?;
    let mut tags: BTreeMap<ServerLease, BTreeSet<u64>> = BTreeMap::new();
    for row in rows.into_values() {
        let tag = row.tag;
        if let Some(server) = row.server() {
            tags.entry(server).or_default().insert(tag);
        }
    }
    Ok(tags)
}

impl LeaseRow {
    pub(crate) fn server(self) -> Option<ServerLease> {
        match self.word {
            Some(Word::Alive(server)) => Some(server),
            Some(Word::Over) | None => None,
        }
    }
}

impl Journal {
    pub(crate) async fn open_lease(&self, ttl: Duration) -> Result<LeaseId, Unavailable> {
        let reply = self.submit(Command::grant(ttl)).await?;
        let lease = reply.granted().ok_or_else(|| Unavailable { why: "no lease came back".to_owned() })?;
        // Without a row it lives longer, until somebody gives it one.
        if let Err(failed) = self.mark_alive(lease, If::Absent).await {
            debug!("{lease} has no row yet: {failed}");
        }
        Ok(lease)
    }

    pub(crate) async fn renew(&self, lease: LeaseId) -> Result<Renewal, Unavailable> {
        let until = Instant::now() + self.shared.settings.patience;
        loop {
            let known = self.shared.renewed.tags().get(&lease).copied();
            let condition = match known {
                Some(tag) => If::Tagged(tag),
                None => match self.row(lease, until).await.map_err(unavailable)? {
                    Some(LeaseRow { word: Some(Word::Over), .. }) => return self.end(lease).await,
                    Some(LeaseRow { tag, .. }) => If::Tagged(tag),
                    None if self.is_alive(lease).await?.is_none() => return Ok(Renewal::Gone),
                    None => If::Absent,
                },
            };
            if self.mark_alive(lease, condition).await.map_err(unavailable)? {
                break;
            }
            // Renewed through another server, or over.
            if Instant::now() >= until {
                return Err(Unavailable { why: format!("{lease} is renewed by several at once") });
            }
        }
        // It may have been revoked; and a holder that is told "alive" is told of all that was acknowledged before, too.
        Ok(self.is_alive(lease).await?.map_or(Renewal::Gone, |committed| Renewal::Alive { committed }))
    }

    /// The revision of now, if there is that lease.
    async fn is_alive(&self, lease: LeaseId) -> Result<Option<tenure_store::Revision>, Unavailable> {
        self.sync().await?;
        let seen = &mut *self.shared.seen();
        let state = &seen.open()?.replica.state;
        Ok(state.ttl(lease).map(|_| state.revision()))
    }

    /// Its time was over, but perhaps nobody has written that into the log.
    async fn end(&self, lease: LeaseId) -> Result<Renewal, Unavailable> {
        if self.is_alive(lease).await?.is_some() {
            self.submit(Command::Revoke(lease)).await?;
        }
        Ok(Renewal::Gone)
    }

    /// Writes a lease's row anew. Whether the condition held.
    pub(crate) async fn mark_alive(&self, lease: LeaseId, condition: If) -> Result<bool, Failed> {
        let word = Word::Alive(self.server());
        let put = self.write(lease, &word, condition).await;
        match put {
            Ok((true, tag)) => drop(self.shared.renewed.tags().insert(lease, tag)),
            Ok((false, _)) | Err(_) => drop(self.shared.renewed.tags().remove(&lease)),
        }
        put.map(|(done, _)| done)
    }

    pub(crate) async fn write(&self, lease: LeaseId, word: &Word, condition: If) -> Result<(bool, u64), Failed> {
        let (tag, until) = (draw(), Instant::now() + self.shared.settings.patience);
        let row = JournalRow { at: lease.0, tag, body: encode(word) };
        self.shared.database.put(Space::Lease, row, condition, until).await.map(|done| (done, tag))
    }

    async fn row(&self, lease: LeaseId, until: Instant) -> Result<Option<LeaseRow>, Failed> {
        let page = self.shared.database.read(Space::Lease, lease.0, until).await?;
        Ok(page.rows.first().filter(|row| row.at == lease.0).map(said))
    }
}

/// All rows of leases.
pub(crate) async fn rows(database: &Database, until: Instant) -> Result<BTreeMap<LeaseId, LeaseRow>, Failed> {
    let (mut rows, mut from) = (BTreeMap::new(), 0);
    loop {
        let page = database.read(Space::Lease, from, until).await?;
        rows.extend(page.rows.iter().map(|row| (LeaseId(row.at), said(row))));
        match page.rows.last().filter(|_| page.more) {
            Some(last) => from = last.at + 1,
            None => return Ok(rows),
        }
    }
}
