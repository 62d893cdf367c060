//! Handles the API requests for export, import, acknowledging data loss and discarding unreadable records.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::ServerBackend;
use crate::{
    backend::{
        BackendError,
        backup::{BackupBackend, ExportView, ImportRequest, ImportView},
    },
    records::{
        core_revision,
        discard::{discard, lineage_to_exceed},
        keys, losses,
    },
    runtime::{backup::Backups, calls},
};

impl BackupBackend for ServerBackend {
    fn export(&self) -> BoxFuture<'_, Result<ExportView, BackendError>> {
        Box::pin(async move { Backups::of(self).export().await })
    }

    fn import(&self, request: ImportRequest) -> BoxFuture<'_, Result<ImportView, BackendError>> {
        Box::pin(async move {
            self.check_admitted()?;
            let nodes: Vec<_> = {
                let snapshot = self.read_model.snapshot();
                snapshot.records().versions().map(|(name, version)| (name.clone(), version.to_owned())).collect()
            };
            let backups = Backups::of(self);
            let imported = backups.import(request, &nodes).await?;
            if let Ok(now) = backups.read(Vec::new()).await {
                self.wait_for_revision(core_revision(now.at)).await;
            }
            Ok(imported)
        })
    }

    fn acknowledge_loss(&self) -> BoxFuture<'_, Result<bool, BackendError>> {
        Box::pin(async move {
            let Some(at) = Backups::of(self).update(&[keys::CLUSTER], losses::acknowledge).await? else {
                return Ok(false);
            };
            self.wait_for_revision(at).await;
            Ok(true)
        })
    }

    fn discard(&self, key: String) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            self.check_admitted()?;
            let lineage = lineage_to_exceed(self.read_model.snapshot().records(), &key);
            if let Some(lineage) = lineage {
                Backups::of(self).raise_lineage_above(lineage).await?;
            }
            let inboxes = calls::read_all(&*self.world, &*self.store, vec![keys::INBOXES.into()]).await?;
            // The commit is guarded by the assignment, which must therefore be as recent as the orders.
            self.wait_for_revision(core_revision(inboxes.at)).await;
            let txn = {
                let snapshot = self.read_model.snapshot();
                let record = snapshot.records().unreadable.iter().find(|record| record.key == key);
                record.map(|record| discard(snapshot.records(), record, &inboxes))
            };
            let txn = txn.ok_or(BackendError::NotFound { kind: "unreadable record", name: key })?;
            let at = self.commit(txn).await?;
            self.wait_for_revision(at).await;
            Ok(())
        })
    }
}

impl Backups {
    pub(in crate::runtime) fn of(server: &ServerBackend) -> Backups {
        Backups { world: Arc::clone(&server.world), store: Arc::clone(&server.store), keys: Arc::clone(&server.keys) }
    }
}
