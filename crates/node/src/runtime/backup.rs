//! Exports records from a store and imports them into one.

mod control_planes;
mod credentials;
mod revocations;

use std::{collections::BTreeSet, sync::Arc};

use hex::FromHex as _;
use tenure_connector::world::World;
use tenure_control::store_entry::{SealingRecord, holds::Hold};
use tenure_document::{
    flow::spec::{HasSecrets, Secret},
    id::{NodeName, Revision},
    load::{self, DocumentError},
    release::{unread, unread_catalog},
};
use tenure_store::{Key, Snapshot, Store, Txn, state::MAX_IDS_PER_SECOND};
use tenure_system::keyring::{KeyBytes, Keyring};

use super::{
    backend::credentials::compat,
    calls::{self, MAX_ATTEMPTS, STORE_TIMEOUT},
    cluster_keys::ClusterKeys,
};
use crate::{
    backend::{
        BackendError,
        backup::{ExportView, ExportedKeys, ImportConflict, ImportCounts, ImportRequest, ImportView},
    },
    records::{
        Undecodable, export, holds,
        import::{self, ImportAction, ImportRecords, ImportStage},
        join, keys, lineage,
        sealing::WrappingKeys,
        snapshot,
    },
};

/// Maximum lineage accepted from an export. The lineage is the first component of a fencing token.
///
/// The limit prevents an overflow. When a flow is restarted from the start of its feed, Tenure multiplies the lineage
/// by [`MAX_IDS_PER_SECOND`]. The sink stores the product as a signed 64-bit integer.
const MAX_LINEAGE: u64 = i64::MAX as u64 / MAX_IDS_PER_SECOND / 2;
const MISSING_SECRET: &str = "the export contains sealed secrets that this server's TENURE_SECRET cannot decrypt; pass the exporting \
    cluster's secret with --old-secret-file FILE, or append it to TENURE_SECRET on this cluster's servers, \
    separated by a space";

/// Performs exports and imports with a server's store and sealing keys.
#[derive(Clone)]
pub(super) struct Backups {
    pub(super) world: Arc<dyn World>,
    pub(super) store: Arc<dyn Store>,
    pub(super) keys: Arc<ClusterKeys>,
}

impl Backups {
    /// Exports the current contents of the store.
    pub(super) async fn export(&self) -> Result<ExportView, BackendError> {
        self.export_of(Arc::new(self.read(export::prefixes()).await?)).await
    }

    pub(super) async fn export_of(&self, snapshot: Arc<Snapshot>) -> Result<ExportView, BackendError> {
        let keyring = snapshot::record(&snapshot, keys::SEALING)?.and_then(|it| self.keys.open_foreign(&it));
        Ok(blocking(move || export::export(&snapshot, keyring.as_ref())).await??)
    }

    /// Validates and imports an export, or a part of one. `nodes` lists the live nodes with their versions.
    pub(super) async fn import(
        &self,
        request: ImportRequest,
        nodes: &[(NodeName, String)],
    ) -> Result<ImportView, BackendError> {
        let ImportRequest { export, old_keys, check_only } = request;
        if export.lineage > MAX_LINEAGE {
            return Err(BackendError::Invalid(format!(
                "the export is damaged: its lineage {} (the first component of its fencing tokens) is out of range",
                export.lineage
            )));
        }
        let mut records = self.open(&export, &old_keys)?;
        check_documents(&records)?;
        check_readable(&records, nodes)?;
        if !compat::has_older_node(nodes.iter().map(|(name, version)| (name, version.as_str()))) {
            self.mark_credentials(&mut records).await?;
        }
        revocations::check_enforced(&export.revocations, nodes)?;
        self.seal(&mut records, check_only).await?;
        self.check_catalogs(&records).await?;
        self.check_control_planes(&records.control_planes).await?;
        if check_only {
            return Ok(ImportView::default());
        }
        // Revocations come first, so that a revoked token never sees an imported flow.
        self.add_revocations(&export.revocations).await?;
        self.write(export.lineage, &records).await
    }

    /// Imports records that came from this same cluster. They are not validated again, because that was done when they
    /// were applied.
    pub(super) async fn import_own(&self, export: &ExportView) -> Result<ImportView, BackendError> {
        let mut records = self.open(export, &[])?;
        self.seal(&mut records, false).await?;
        self.write(export.lineage, &records).await
    }

    /// Rejects the import if the cluster has a different catalog with the same name. That catalog would own the
    /// imported flows, and would change or remove them.
    async fn check_catalogs(&self, records: &ImportRecords) -> Result<(), BackendError> {
        let Some(prefixes) = records.prefixes(ImportStage::Catalogs) else { return Ok(()) };
        for (name, action) in records.plan(ImportStage::Catalogs, &self.read(prefixes).await?)? {
            if let ImportAction::Conflict(what) = action {
                return Err(BackendError::WrongState(format!(
                    "this cluster already has a catalog {name} with a different {what}, which would change \
                     or remove the imported flows; remove that catalog or make it match the export, then \
                     import again"
                )));
            }
        }
        Ok(())
    }

    /// Decodes the records and decrypts their secrets.
    fn open(&self, export: &ExportView, old_keys: &[String]) -> Result<ImportRecords, BackendError> {
        let mut records = ImportRecords::decode(export).map_err(BackendError::Invalid)?;
        if records.has_secret(Secret::is_sealed) {
            let keyring = export.sealing.as_ref().map(|keys| self.keyring_of(export, keys, old_keys)).transpose()?;
            records.open(keyring.as_ref());
        }
        Ok(records)
    }

    fn keyring_of(
        &self,
        export: &ExportView,
        keys: &ExportedKeys,
        old_keys: &[String],
    ) -> Result<Keyring, BackendError> {
        let record = SealingRecord { wrapped: keys.wrapped.clone(), clear: keys.clear.clone() };
        let given: Result<Vec<KeyBytes>, _> = old_keys.iter().map(KeyBytes::from_hex).collect();
        let given = given.map_err(|error| {
            BackendError::Invalid(format!("old_keys must have 64 hexadecimal digits each: {error}"))
        })?;
        // Skip the signature check for a caller who has the export's keys, because that caller can read the secrets
        // anyway.
        if let Some(keyring) = (WrappingKeys { keys: given, in_clear: true }).open(&record) {
            return Ok(keyring);
        }
        let keyring = self.keys.open_foreign(&record).ok_or_else(|| {
            let wrong = "the secret in --old-secret-file cannot decrypt the export's sealed secrets; use the \
                TENURE_SECRET that the cluster had when it was exported";
            BackendError::Invalid(if old_keys.is_empty() { MISSING_SECRET } else { wrong }.to_owned())
        })?;
        // The caller does not have the export's keys, so check the signatures to detect edits. Otherwise the caller
        // could steal a flow's secret by editing the flow to send it to the caller's own server.
        match import::first_unsigned(export, &keyring) {
            None => Ok(keyring),
            Some(name) => Err(BackendError::Invalid(format!(
                "{name} has sealed secrets and does not match its signature; to import an edited file, pass the exporting \
                 cluster's secret with --old-secret-file FILE"
            ))),
        }
    }

    async fn seal(&self, records: &mut ImportRecords, check_only: bool) -> Result<(), BackendError> {
        if records.has_secret(|secret| matches!(secret, Secret::Value(_))) {
            records.seal(&if check_only { self.keys.for_comparing().await? } else { self.keys.for_sealing().await? });
        }
        Ok(())
    }

    /// Makes every new fencing token higher than those of `lineage`.
    pub(super) async fn raise_lineage_above(&self, lineage: u64) -> Result<(), BackendError> {
        let timeout = self.store.scale_timeout(STORE_TIMEOUT);
        let raised = self.world.timeout(timeout, lineage::raise_above(&*self.store, lineage)).await;
        let timed_out = || BackendError::Unknown("timed out advancing this cluster's fencing tokens".to_owned());
        raised.ok_or_else(timed_out)?.map_err(|unavailable| BackendError::Unavailable(unavailable.why))
    }

    async fn write(&self, lineage: u64, records: &ImportRecords) -> Result<ImportView, BackendError> {
        // First raise the cluster's lineage, which is the first component of its fencing tokens. The imported flows
        // then get higher tokens than any that the exporting cluster issued.
        self.raise_lineage_above(lineage).await?;
        // Registrations come before flows, so that an imported transfer is never without its control plane.
        let (control_planes, mut conflicts) = self.write_control_planes(&records.control_planes).await?;
        self.write_holds(&records.holds).await?;
        let (catalogs, more) = self.write_stage(records, ImportStage::Catalogs, "catalog").await?;
        conflicts.extend(more);
        let (flows, more) = self.write_stage(records, ImportStage::Flows, "flow").await?;
        conflicts.extend(more);
        self.write_stage(records, ImportStage::Syncs, "sync").await?;
        Ok(ImportView { catalogs, flows, control_planes, conflicts })
    }

    /// Adds the holds that the cluster lacks.
    async fn write_holds(&self, imported: &[Hold]) -> Result<(), BackendError> {
        if imported.is_empty() {
            return Ok(());
        }
        for _ in 0..MAX_ATTEMPTS {
            match self.commit(holds::imported(&self.read(vec![keys::HOLDS.into()]).await?, imported)?).await {
                Err(BackendError::Raced) => (),
                outcome => return outcome.map(drop),
            }
        }
        Err(BackendError::Raced)
    }

    /// Creates the missing store entries of one kind. If a concurrent write conflicts, reads the store again and
    /// retries with the entries that are still missing.
    async fn write_stage(
        &self,
        records: &ImportRecords,
        stage: ImportStage,
        kind: &str,
    ) -> Result<(ImportCounts, Vec<ImportConflict>), BackendError> {
        let Some(prefixes) = records.prefixes(stage) else { return Ok(Default::default()) };
        let (mut created, mut fewest_missing, mut stalls) = (BTreeSet::new(), usize::MAX, 0);
        while stalls < MAX_ATTEMPTS {
            let (mut unchanged, mut conflicts, mut missing) = (0, Vec::new(), Vec::new());
            let actions = records.plan(stage, &self.read(prefixes.clone()).await?)?;
            for (name, action) in actions.into_iter().filter(|(name, _)| !created.contains(name)) {
                match action {
                    ImportAction::Create(txn) => missing.push((name, txn)),
                    ImportAction::Keep => unchanged += 1,
                    ImportAction::Conflict(what) => {
                        conflicts.push(ImportConflict {
                            kind: kind.into(),
                            name: name.into(),
                            difference: what.into(),
                        });
                    }
                }
            }
            // Count an attempt as stalled only if the number of missing entries did not fall. Entries created by a
            // concurrent import also count as progress.
            stalls = if missing.len() < fewest_missing { 0 } else { stalls + 1 };
            fewest_missing = fewest_missing.min(missing.len());
            match self.create(missing, &mut created).await {
                Ok(()) => return Ok((ImportCounts { created: created.len() as u64, unchanged }, conflicts)),
                Err(BackendError::Raced) => (),
                Err(error) => return Err(error),
            }
        }
        Err(BackendError::Raced)
    }

    /// Commits the records in batches as large as a transaction allows, and adds their names to `created`.
    async fn create<'r>(
        &self,
        missing: Vec<(&'r str, Txn)>,
        created: &mut BTreeSet<&'r str>,
    ) -> Result<(), BackendError> {
        let mut missing = missing.into_iter().peekable();
        while let Some((name, mut txn)) = missing.next() {
            let mut names = vec![name];
            while let Some((name, more)) = missing.next_if(|(_, more)| txn.has_room_for(more)) {
                join(&mut txn, &more);
                names.push(name);
            }
            self.commit(txn).await?;
            created.extend(names);
        }
        Ok(())
    }

    /// Reads `prefixes` and commits the transaction that `plan` builds from them, retrying after a conflict. Returns
    /// the commit's revision, or `None` if there was nothing to write.
    pub(super) async fn update(
        &self,
        prefixes: &[&str],
        plan: impl Fn(&Snapshot) -> Result<Option<Txn>, Undecodable>,
    ) -> Result<Option<Revision>, BackendError> {
        for _ in 0..MAX_ATTEMPTS {
            let snapshot = self.read(prefixes.iter().copied().map(Into::into).collect()).await?;
            let Some(txn) = plan(&snapshot)? else { return Ok(None) };
            match self.commit(txn).await {
                Err(BackendError::Raced) => (),
                result => return result.map(Some),
            }
        }
        Err(BackendError::Raced)
    }

    pub(super) async fn read(&self, prefixes: Vec<Key>) -> Result<Snapshot, BackendError> {
        calls::read_all(&*self.world, &*self.store, prefixes).await
    }

    pub(super) async fn commit(&self, txn: Txn) -> Result<Revision, BackendError> {
        calls::commit(&*self.world, &*self.store, txn).await
    }
}

impl From<Undecodable> for BackendError {
    fn from(error: Undecodable) -> BackendError {
        BackendError::WrongState(error.why)
    }
}

/// Runs `work` on a blocking thread. Use this for work that processes every record in the store: with 100,000 flows it
/// takes seconds, which would stall other tasks.
pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, BackendError> {
    tokio::task::spawn_blocking(work).await.map_err(|error| BackendError::WrongState(error.to_string()))
}

/// Validates the decrypted documents as `apply` would, because the export file may have been edited.
fn check_documents(records: &ImportRecords) -> Result<(), BackendError> {
    fn text(document: &(impl HasSecrets + serde::Serialize)) -> String {
        let mut document = document.clone();
        // If a secret is still sealed at this point, even the exporting cluster could not decrypt it. Replace it with a
        // placeholder, so that the document does not fail validation.
        document.change_secrets(&mut |secret| {
            if secret.is_sealed() {
                *secret = Secret::Value("lost".to_owned());
            }
        });
        serde_json::to_string(&document).expect("documents are plain data with string keys")
    }
    let invalid = |what: String, errors: Vec<DocumentError>| {
        let messages: Vec<String> = errors.into_iter().map(|error| error.message).collect();
        BackendError::Invalid(format!(
            "{what} is not valid: {}; fix it in the export, or remove it",
            messages.join("; ")
        ))
    };
    for (name, catalog) in &records.catalogs {
        load::catalog_from_json("export", &text(&catalog.document))
            .map_err(|errors| invalid(format!("the catalog {name}"), errors))?;
        // A rollback would make such a document current.
        for earlier in &catalog.earlier {
            let what = format!("version {} of the catalog {name}", earlier.version.number);
            if earlier.document.catalog != *name {
                return Err(BackendError::Invalid(format!("{what} has another name; remove it from the export")));
            }
            load::catalog_from_json("export", &text(&earlier.document)).map_err(|errors| invalid(what, errors))?;
        }
    }
    for (id, flow) in &records.flows {
        let text = text(&flow.document);
        if load::valid_json(&text).is_none() {
            load::from_json("export", 1, &text).map_err(|errors| invalid(format!("the flow {id}"), errors))?;
        }
    }
    Ok(())
}

/// Rejects documents that any of these nodes is too old to read.
fn check_readable(records: &ImportRecords, nodes: &[(NodeName, String)]) -> Result<(), BackendError> {
    let versions = || nodes.iter().map(|(name, version)| (name, version.as_str()));
    let catalogs = records.catalogs.values().find_map(|catalog| unread_catalog(&catalog.document, versions()));
    let unreadable = catalogs.or_else(|| records.flows.values().find_map(|flow| unread(&flow.document, versions())));
    unreadable.map_or(Ok(()), |it| Err(BackendError::OlderNode(it)))
}

#[cfg(test)]
mod tests;
