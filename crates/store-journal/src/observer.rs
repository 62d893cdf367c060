//! Background tasks that run on every server: expiring leases and reporting progress to idle watches.

use std::{collections::BTreeMap, sync::Weak, time::Duration};

use tenure_store::{LeaseId, Unavailable, state::Command};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tracing::debug;

use crate::{
    appender::Ask,
    driver::{Failed, If, Space},
    expiry::{Due, Expiry, LeaseRow, Word},
    journal::Journal,
    leases::{rows, unavailable},
    shared::Shared,
};

/// The number of the probe row, which is not a real lease. A server that is handling no renewals writes this row to
/// find out whether renewals are possible.
const PROBE: LeaseId = LeaseId(i64::MAX as u64);

/// Revokes leases that are not renewed in time. Runs on every server until the store is dropped.
pub(crate) async fn observe(shared: Weak<Shared>, asks: mpsc::WeakSender<Ask>) {
    let Some(mut expiry) = shared.upgrade().map(|shared| Expiry::new(shared.settings.scale)) else { return };
    while let (Some(shared), Some(asks)) = (shared.upgrade(), asks.upgrade()) {
        let journal = Journal { shared, asks };
        let patience = journal.shared.settings.patience * 2;
        // A failure is retried at the next poll.
        if let Ok(Err(why)) = timeout(patience, journal.look(&mut expiry)).await {
            debug!("cannot check for expired leases: {why}; retrying");
        }
        let pause = journal.shared.settings.look;
        drop(journal);
        sleep(pause).await;
    }
}

/// Reports the latest revision to idle watches. This has its own timer, because if it waited for a slow database,
/// readers would conclude that their watches had stalled.
pub(crate) async fn report_progress(shared: Weak<Shared>) {
    while let Some(shared) = shared.upgrade() {
        shared.seen().hub.tick();
        let pause = shared.settings.look;
        drop(shared);
        sleep(pause).await;
    }
}

impl Journal {
    /// Checks all leases once and carries out the actions that are due.
    async fn look(&self, expiry: &mut Expiry) -> Result<(), Unavailable> {
        let database = &self.shared.database;
        let mut rows = rows(database, Instant::now() + self.shared.settings.patience).await.map_err(unavailable)?;
        let probe = rows.remove(&PROBE).map_or(If::Absent, |said| If::Tagged(said.tag));
        if database.is_unsure() {
            self.write(PROBE, &Word::Over, probe).await.map_err(unavailable)?;
        }
        let now = Instant::now();
        *self.shared.renewed.servers() = rows.values().cloned().filter_map(LeaseRow::server).collect();
        self.sync().await?;
        let leases: BTreeMap<LeaseId, Duration> = {
            let seen = &mut *self.shared.seen();
            seen.open()?.replica.state.leases().map(|(id, lease)| (id, lease.ttl())).collect()
        };
        self.shared.renewed.tags().retain(|lease, _| leases.contains_key(lease));
        for due in expiry.look(now, database.renewable_since(), &rows, &leases) {
            self.attend(due).await.map_err(unavailable)?;
        }
        Ok(())
    }

    async fn attend(&self, due: Due) -> Result<(), Failed> {
        match due {
            Due::Row(lease) => self.mark_alive(lease, If::Absent).await.map(drop),
            Due::Over(lease, tag) => {
                if self.write(lease, &Word::Over, If::Tagged(tag)).await?.0 {
                    debug!("{lease} expired because it was not renewed in time");
                    // If this fails, the next server to poll sees the expired row and revokes the lease.
                    drop(self.submit(Command::Revoke(lease)).await);
                }
                Ok(())
            }
            Due::End(lease) => {
                drop(self.submit(Command::Revoke(lease)).await);
                Ok(())
            }
            Due::Remove(lease, tag) => {
                let until = Instant::now() + self.shared.settings.patience;
                self.shared.database.remove(Space::Lease, lease.0, tag, until).await.map(drop)
            }
        }
    }
}
