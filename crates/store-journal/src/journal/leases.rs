//! Grants and renews leases. Each lease has its own row, so that a renewal does not append to the log.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tenure_store::{LeaseId, Renewal, TimeoutScale, Unavailable, state::Command};
use tokio::time::Instant;
use tracing::debug;

use super::Journal;
use crate::{
    database::Database,
    driver::{Driver, DriverError, If, JournalRow, Space},
    entry::{decode, encode},
    expiry::{LeaseRow, LeaseRowStatus, ServerLease},
    health::Health,
    random::random_u64,
    settings::REQUEST_TIMEOUT,
};

pub(crate) fn unavailable(failed: DriverError) -> Unavailable {
    Unavailable { why: failed.why().to_owned() }
}

fn decode_lease_row(row: &JournalRow) -> LeaseRow {
    LeaseRow { tag: row.tag, status: decode(&row.body).ok() }
}

/// Returns the servers that were alive within the last TTL, according to the lease rows.
///
/// # Errors
/// Fails if the database does not respond in time.
pub async fn servers(driver: Arc<dyn Driver>, scale: TimeoutScale) -> Result<BTreeSet<ServerLease>, DriverError> {
    Ok(lease_tags(driver, scale).await?.into_keys().collect())
}

/// Returns the tags of the lease rows, grouped by the server that each row names. A tag is a value that changes with
/// every renewal. To find out whether a server is alive, call this twice and check whether the server has a new tag.
///
/// # Errors
/// Fails if the database does not respond in time.
pub async fn lease_tags(
    driver: Arc<dyn Driver>,
    scale: TimeoutScale,
) -> Result<BTreeMap<ServerLease, BTreeSet<u64>>, DriverError> {
    let rows = rows(&Database::new(driver, Health::new(scale)), Instant::now() + scale.apply(REQUEST_TIMEOUT)).await?;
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
        match self.status {
            Some(LeaseRowStatus::Alive(server)) => Some(server),
            Some(LeaseRowStatus::Expired) | None => None,
        }
    }
}

impl Journal {
    pub(crate) async fn open_lease(&self, ttl: Duration) -> Result<LeaseId, Unavailable> {
        let reply = self.submit(Command::grant(ttl)).await?;
        let lease = reply
            .granted()
            .ok_or_else(|| Unavailable { why: "the store's reply to a lease request contains no lease".to_owned() })?;
        // Failing to create the lease's row is harmless, because a later poll or renewal creates it. The lease then
        // lasts slightly longer, because its TTL starts only once the row exists.
        if let Err(failed) = self.mark_alive(lease, If::Absent).await {
            debug!("cannot create the row for {lease}: {failed}; a later poll or renewal will create it");
        }
        Ok(lease)
    }

    pub(crate) async fn renew(&self, lease: LeaseId) -> Result<Renewal, Unavailable> {
        let deadline = Instant::now() + self.shared.settings.request_timeout;
        loop {
            let known = self.shared.lease_cache.tags().get(&lease).copied();
            let condition = match known {
                Some(tag) => If::Tagged(tag),
                None => match self.row(lease, deadline).await.map_err(unavailable)? {
                    Some(LeaseRow { status: Some(LeaseRowStatus::Expired), .. }) => {
                        return self.revoke_expired(lease).await;
                    }
                    Some(LeaseRow { tag, .. }) => If::Tagged(tag),
                    None if self.revision_if_alive(lease).await?.is_none() => return Ok(Renewal::Gone),
                    None => If::Absent,
                },
            };
            if self.mark_alive(lease, condition).await.map_err(unavailable)? {
                break;
            }
            // The conditional write failed. Either another server has renewed the lease, or the lease has expired.
            if Instant::now() >= deadline {
                return Err(Unavailable {
                    why: format!("cannot renew {lease}: other servers are renewing it at the same time"),
                });
            }
        }
        // Also catch up with the log, for two reasons. The lease may have been revoked there. A successful renewal must
        // also return a revision that includes every commit acknowledged so far.
        Ok(self.revision_if_alive(lease).await?.map_or(Renewal::Gone, |committed| Renewal::Alive { committed }))
    }

    /// Returns the current revision if the lease exists.
    async fn revision_if_alive(&self, lease: LeaseId) -> Result<Option<tenure_store::Revision>, Unavailable> {
        self.sync().await?;
        let seen = &mut *self.shared.applied();
        let state = &seen.open()?.replica.state;
        Ok(state.ttl(lease).map(|_| state.revision()))
    }

    /// Revokes an expired lease, unless its revocation is already in the log.
    async fn revoke_expired(&self, lease: LeaseId) -> Result<Renewal, Unavailable> {
        if self.revision_if_alive(lease).await?.is_some() {
            self.submit(Command::Revoke(lease)).await?;
        }
        Ok(Renewal::Gone)
    }

    /// Writes the lease's row with a new tag. Returns whether the condition held.
    pub(crate) async fn mark_alive(&self, lease: LeaseId, condition: If) -> Result<bool, DriverError> {
        let status = LeaseRowStatus::Alive(self.server());
        let put = self.write(lease, &status, condition).await;
        match put {
            Ok((true, tag)) => drop(self.shared.lease_cache.tags().insert(lease, tag)),
            Ok((false, _)) | Err(_) => drop(self.shared.lease_cache.tags().remove(&lease)),
        }
        put.map(|(done, _)| done)
    }

    pub(crate) async fn write(
        &self,
        lease: LeaseId,
        status: &LeaseRowStatus,
        condition: If,
    ) -> Result<(bool, u64), DriverError> {
        let (tag, deadline) = (random_u64(), Instant::now() + self.shared.settings.request_timeout);
        let row = JournalRow { at: lease.0, tag, body: encode(status) };
        self.shared.database.put(Space::Lease, row, condition, deadline).await.map(|done| (done, tag))
    }

    async fn row(&self, lease: LeaseId, deadline: Instant) -> Result<Option<LeaseRow>, DriverError> {
        let page = self.shared.database.read(Space::Lease, lease.0, deadline).await?;
        Ok(page.rows.first().filter(|row| row.at == lease.0).map(decode_lease_row))
    }
}

/// Reads all lease rows.
pub(crate) async fn rows(database: &Database, deadline: Instant) -> Result<BTreeMap<LeaseId, LeaseRow>, DriverError> {
    let (mut rows, mut from) = (BTreeMap::new(), 0);
    loop {
        let page = database.read(Space::Lease, from, deadline).await?;
        rows.extend(page.rows.iter().map(|row| (LeaseId(row.at), decode_lease_row(row))));
        match page.rows.last().filter(|_| page.more) {
            Some(last) => from = last.at + 1,
            None => return Ok(rows),
        }
    }
}
