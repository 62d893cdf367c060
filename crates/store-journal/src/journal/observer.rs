//! Background tasks that run on every server: expiring leases and reporting progress to idle watches.

use std::{collections::BTreeMap, sync::Weak, time::Duration};

use tenure_store::{LeaseId, Unavailable, state::Command};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tracing::debug;

use super::{
    Journal,
    leases::{rows, unavailable},
};
use crate::{
    appender::AppenderRequest,
    driver::{DriverError, If, Space},
    expiry::{Expiry, LeaseAction, LeaseRow, LeaseRowStatus},
    shared::Shared,
};

/// The ID of the probe row. This row is stored with the lease rows, but is not a real lease. If a server has not
/// recently seen a lease renewal succeed, it writes this row to check that the database would accept a renewal.
const PROBE_ROW: LeaseId = LeaseId(i64::MAX as u64);

/// Revokes leases that are not renewed in time. Runs on every server until the store is dropped.
pub(crate) async fn observe(shared: Weak<Shared>, requests: mpsc::WeakSender<AppenderRequest>) {
    let Some(mut expiry) = shared.upgrade().map(|shared| Expiry::new(shared.settings.scale)) else { return };
    while let (Some(shared), Some(requests)) = (shared.upgrade(), requests.upgrade()) {
        let journal = Journal { shared, requests };
        let poll_timeout = journal.shared.settings.request_timeout * 2;
        // A failure is retried at the next poll.
        if let Ok(Err(why)) = timeout(poll_timeout, journal.poll_leases(&mut expiry)).await {
            debug!("cannot check for expired leases: {why}; retrying");
        }
        let pause = journal.shared.settings.poll_interval;
        drop(journal);
        sleep(pause).await;
    }
}

/// Reports the latest revision to idle watches. This task has its own timer and never waits for the database. Otherwise
/// a slow database would delay the reports, and clients would conclude that their watches had stalled.
pub(crate) async fn report_progress(shared: Weak<Shared>) {
    while let Some(shared) = shared.upgrade() {
        shared.applied().hub.tick();
        let pause = shared.settings.poll_interval;
        drop(shared);
        sleep(pause).await;
    }
}

impl Journal {
    /// Checks all leases once and carries out the actions that are due.
    async fn poll_leases(&self, expiry: &mut Expiry) -> Result<(), Unavailable> {
        let database = &self.shared.database;
        let mut rows =
            rows(database, Instant::now() + self.shared.settings.request_timeout).await.map_err(unavailable)?;
        let probe = rows.remove(&PROBE_ROW).map_or(If::Absent, |row| If::Tagged(row.tag));
        if database.needs_probe() {
            self.write(PROBE_ROW, &LeaseRowStatus::Expired, probe).await.map_err(unavailable)?;
        }
        let now = Instant::now();
        *self.shared.lease_cache.servers() = rows.values().cloned().filter_map(LeaseRow::server).collect();
        self.sync().await?;
        let leases: BTreeMap<LeaseId, Duration> = {
            let seen = &mut *self.shared.applied();
            seen.open()?.replica.state.leases().map(|(id, lease)| (id, lease.ttl())).collect()
        };
        self.shared.lease_cache.tags().retain(|lease, _| leases.contains_key(lease));
        for action in expiry.poll(now, database.renewable_since(), &rows, &leases) {
            self.perform(action).await.map_err(unavailable)?;
        }
        Ok(())
    }

    async fn perform(&self, action: LeaseAction) -> Result<(), DriverError> {
        match action {
            LeaseAction::CreateRow(lease) => self.mark_alive(lease, If::Absent).await.map(drop),
            LeaseAction::Expire(lease, tag) => {
                if self.write(lease, &LeaseRowStatus::Expired, If::Tagged(tag)).await?.0 {
                    debug!("{lease} expired because it was not renewed in time");
                    // If this fails, the next server to poll sees the expired row and revokes the lease.
                    drop(self.submit(Command::Revoke(lease)).await);
                }
                Ok(())
            }
            LeaseAction::Revoke(lease) => {
                drop(self.submit(Command::Revoke(lease)).await);
                Ok(())
            }
            LeaseAction::RemoveRow(lease, tag) => {
                let deadline = Instant::now() + self.shared.settings.request_timeout;
                self.shared.database.remove(Space::Lease, lease.0, tag, deadline).await.map(drop)
            }
        }
    }
}
