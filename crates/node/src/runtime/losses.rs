//! Reports flows and catalogs that the store's database has lost, and writes them back if the database lost all of its
//! data.
//!
//! After a partial loss nothing is written back, because the database may have been restored from a backup on purpose.
//! Only the revocations of API tokens are written back after any loss.

use std::{sync::Arc, time::Duration};

use tenure_store::Snapshot;
use tracing::{debug, error, warn};

use super::{
    backend::ServerBackend,
    backup::{Backups, blocking},
};
use crate::{
    backend::{BackendError, backup::ImportView},
    records::{keys, losses, revocations},
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of conflicts that are logged individually while lost flows and catalogs are written back to the
/// store.
const MAX_LOGGED_CONFLICTS: usize = 100;

/// Handles every data loss that this server detects. Only a store in an external database can have one.
pub async fn watch(server: Arc<ServerBackend>) {
    let backups = Backups::of(&server);
    loop {
        if let Some(before) = server.engine.take_lost()
            && let Err(error) = handle(&backups, Arc::new(before)).await
        {
            error!(
                "cannot recover the records that the store has lost: {error}; import a backup, or apply the \
                 documents again"
            );
        }
        server.world.sleep(POLL_INTERVAL).await;
    }
}

/// Reports one data loss in the store. If the store was emptied, also writes the lost flows and catalogs back. `before`
/// is this server's copy of the store from before the loss.
pub(super) async fn handle(backups: &Backups, before: Arc<Snapshot>) -> Result<(), BackendError> {
    if let Err(error) = retry(backups, || restore_revocations(backups, &before)).await {
        error!("cannot write the revoked API tokens back into the store: {error}; revoke them again");
    }
    if !retry(backups, || record(backups, &before)).await? {
        return Ok(());
    }
    let written = write_back(backups, &before).await?;
    for conflict in written.conflicts.iter().take(MAX_LOGGED_CONFLICTS) {
        let (kind, name, difference) = (&conflict.kind, &conflict.name, &conflict.difference);
        warn!(
            "did not restore the {kind} {name}, because it was created again after the data loss, with a \
             different {difference}"
        );
    }
    let finish = |now: &Snapshot| losses::finish(&before, now, written.conflicts.is_empty());
    if retry(backups, || backups.update(&[keys::CLUSTER, keys::LOSSES], finish)).await?.is_some() {
        warn!(conflicts = written.conflicts.len(), "finished writing the lost flows and catalogs back into the store");
    }
    Ok(())
}

async fn restore_revocations(backups: &Backups, before: &Snapshot) -> Result<(), BackendError> {
    backups.add_revocations(&revocations::stored(before)?.revocations).await
}

/// Adds a report of the data loss to the store, unless another server already has. Returns true if the lost flows and
/// catalogs have to be written back.
async fn record(backups: &Backups, before: &Arc<Snapshot>) -> Result<bool, BackendError> {
    let (before, now) = (Arc::clone(before), backups.read(losses::prefixes()).await?);
    let has_changed_control_planes = losses::has_changed_control_planes(&before, &now);
    let losses::LossPlan { txn, flows, catalogs, needs_write_back } =
        blocking(move || losses::plan(&before, &now)).await??;
    let Some(txn) = txn else { return Ok(needs_write_back) };
    backups.commit(txn).await?;
    if needs_write_back {
        error!(flows, catalogs, "the store was emptied; writing its flows and catalogs back from this server's copy");
    } else if flows + catalogs > 0 {
        error!(flows, catalogs, "the store has lost recent changes to flows or catalogs; make those changes again");
    }
    if has_changed_control_planes && !needs_write_back {
        error!("the store has lost recent changes to the registrations of control planes; make those changes again");
    }
    Ok(needs_write_back)
}

async fn write_back(backups: &Backups, before: &Arc<Snapshot>) -> Result<ImportView, BackendError> {
    for txn in losses::put_back(before) {
        let put = || async {
            match backups.commit(txn.clone()).await {
                Ok(_) | Err(BackendError::Raced) => Ok(()),
                Err(error) => Err(error),
            }
        };
        retry(backups, put).await?;
    }
    let mut written = ImportView::default();
    for part in backups.export_of(Arc::clone(before)).await?.into_parts() {
        written.add(retry(backups, || backups.import_own(&part)).await?);
    }
    Ok(written)
}

/// Retries a step for as long as it fails with a transient error.
async fn retry<T, F>(backups: &Backups, step: impl Fn() -> F) -> Result<T, BackendError>
where
    F: Future<Output = Result<T, BackendError>>,
{
    loop {
        match step().await {
            Err(error @ (BackendError::Unavailable(_) | BackendError::Unknown(_) | BackendError::Raced)) => {
                debug!("cannot handle the store's data loss yet: {error}; retrying in {RETRY_INTERVAL:?}");
            }
            result => return result,
        }
        backups.world.sleep(RETRY_INTERVAL).await;
    }
}
