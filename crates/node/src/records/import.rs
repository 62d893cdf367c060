//! Builds the commits that import an export's records into a store.
//!
//! Catalogs are written first, then flows, and then each catalog's sync record. A sync record holds the state of the
//! reconciler, which creates flows from the catalog's rows. The reconciler skips a catalog that has no sync record.
//! Writing that record last therefore stops the reconciler from creating and starting a flow that is suspended in the
//! export.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tenure_control::{
    catalog::{Catalog, CatalogSync, Owner},
    control_plane::registry::{ControlPlaneRecord, ControlPlaneRegistry},
    store_entry::{Flow, holds::Hold},
};
use tenure_document::{
    flow::spec::{HasSecrets, Sealed, Secret},
    id::{CatalogName, FlowId},
};
use tenure_flow_rules::checkpoint::Checkpoint;
use tenure_store::{Guard, Key, Snapshot, Txn};
use tenure_system::keyring::Keyring;

use super::{Undecodable, core_revision, encode, export, handover, join, keys, requests, snapshot, snapshot::entry};
use crate::backend::backup::{ExportView, ExportedRecord};

/// Placeholder for a secret that the export's keys cannot decrypt. No key can decrypt the placeholder either.
const LOST_SECRET: &str = "lost";

/// The decoded records of an export. Values that only apply to the exporting cluster, such as revisions, are cleared.
pub struct ImportRecords {
    /// The exported registrations of control planes.
    pub control_planes: ControlPlaneRegistry,
    /// The exported holds.
    pub holds: Vec<Hold>,
    /// The exported catalogs, by name.
    pub catalogs: BTreeMap<CatalogName, Catalog>,
    /// The exported flows, by ID.
    pub flows: BTreeMap<FlowId, Flow>,
    checkpoints: BTreeMap<FlowId, Checkpoint>,
    syncs: BTreeMap<CatalogName, CatalogSync>,
}

/// The kinds of records, in the order in which they are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ImportStage {
    /// Catalogs, without the sync records that hold their reconcilers' state.
    Catalogs,
    /// Flows, each with its checkpoint.
    Flows,
    /// Sync records, which hold the state of each catalog's reconciler.
    Syncs,
}

/// The action needed to import one record.
pub enum ImportAction {
    /// The record does not exist, and this commit creates it.
    Create(Txn),
    /// There is nothing to write.
    Keep,
    /// The record already exists and differs from the imported one. The string names the part that differs.
    Conflict(&'static str),
}

impl ImportRecords {
    /// Decodes the export's records.
    ///
    /// # Errors
    /// Fails if a record cannot be read, or occurs twice.
    pub(crate) fn decode(export: &ExportView) -> Result<ImportRecords, String> {
        let (mut catalogs, mut flows, mut checkpoints, mut syncs) = Default::default();
        for it in &export.catalogs {
            let catalog: Catalog = parse(export, "the catalog", it, &it.record)?;
            insert(&mut catalogs, catalog.document.catalog.clone(), catalog)?;
        }
        for it in &export.flows {
            let flow = export::portable_flow(parse(export, "the flow", it, &it.record)?);
            let id = flow.document.id.clone();
            insert(&mut flows, id.clone(), flow)?;
            if let Some(checkpoint) = &it.checkpoint {
                insert(&mut checkpoints, id, parse(export, "the checkpoint of", it, checkpoint)?)?;
            }
        }
        for it in &export.syncs {
            let name = CatalogName::new(&it.name).map_err(|error| error.to_string())?;
            insert(&mut syncs, name, export::portable_sync(parse(export, "the sync record of", it, &it.record)?))?;
        }
        let mut control_planes = ControlPlaneRegistry::default();
        for it in &export.control_planes {
            let record: ControlPlaneRecord = parse(export, "the control plane", it, &it.record)?;
            record.check().map_err(|why| format!("the control plane {:?} is not valid: {why}", it.name))?;
            insert(&mut control_planes.planes, record.id.clone(), record)?;
        }
        Ok(ImportRecords { control_planes, holds: export.holds.clone(), catalogs, flows, checkpoints, syncs })
    }

    /// Returns whether any document contains a secret that matches the predicate.
    pub fn has_secret(&self, predicate: impl Fn(&Secret) -> bool) -> bool {
        self.catalogs.values().any(|it| it.has_secret(&predicate))
            || self.flows.values().any(|it| it.has_secret(&predicate))
            || self.control_planes.has_secret(&predicate)
    }

    /// Decrypts the secrets with the export's keys, and discards any secret that these keys cannot decrypt.
    ///
    /// Keeping an undecryptable secret would be unsafe. The target cluster's own keys might decrypt it later, and the
    /// secret would then be used in a document whose signature was never checked.
    pub fn open(&mut self, keyring: Option<&Keyring>) {
        fn open(document: &mut impl HasSecrets, keyring: Option<&Keyring>) {
            keyring.iter().for_each(|keyring| keyring.open(document));
            document.change_secrets(&mut |secret| {
                if secret.is_sealed() {
                    *secret = Secret::Sealed(Sealed(LOST_SECRET.to_owned()));
                }
            });
        }
        self.catalogs.values_mut().for_each(|it| open(it, keyring));
        self.flows.values_mut().for_each(|it| open(it, keyring));
        open(&mut self.control_planes, keyring);
    }

    /// Seals the secrets with the target cluster's keys.
    pub fn seal(&mut self, keyring: &Keyring) {
        self.catalogs.values_mut().for_each(|it| keyring.seal(it));
        self.flows.values_mut().for_each(|it| keyring.seal(it));
        keyring.seal(&mut self.control_planes);
    }

    /// Returns the store key prefixes that must be read to plan one stage of the import. Returns `None` if the export
    /// has no records for that stage.
    pub fn prefixes(&self, stage: ImportStage) -> Option<Vec<Key>> {
        let mut prefixes: Vec<Key> = match stage {
            ImportStage::Catalogs => self.catalogs.keys().map(keys::catalog).collect(),
            ImportStage::Flows => self.flows.keys().flat_map(|id| [keys::flow(id), keys::checkpoint(id)]).collect(),
            ImportStage::Syncs => self.syncs.keys().map(keys::sync).collect(),
        };
        (!prefixes.is_empty()).then(|| {
            prefixes.push(keys::CATALOGS.into());
            prefixes
        })
    }

    /// Returns the name and the action for each record in one stage of the import. `target` is a snapshot of the keys
    /// under [`ImportRecords::prefixes`].
    ///
    /// # Errors
    /// Fails if a record in the store cannot be read.
    pub fn plan(&self, stage: ImportStage, target: &Snapshot) -> Result<Vec<(&str, ImportAction)>, Undecodable> {
        match stage {
            ImportStage::Catalogs => {
                self.catalogs.iter().map(|(name, it)| Ok((name.as_str(), plan_catalog(target, name, it)?))).collect()
            }
            ImportStage::Flows => {
                let plan = |id, flow| plan_flow(target, id, flow, self.checkpoints.get(id));
                self.flows.iter().map(|(id, flow)| Ok((id.as_str(), plan(id, flow)?))).collect()
            }
            ImportStage::Syncs => {
                Ok(self.syncs.iter().map(|(name, it)| (name.as_str(), plan_sync(target, name, it))).collect())
            }
        }
    }
}

/// Returns the name of the first record that contains sealed secrets but has no valid signature from `keyring`.
pub fn first_unsigned<'e>(export: &'e ExportView, keyring: &Keyring) -> Option<&'e str> {
    let is_signed = |it: &ExportedRecord| {
        let signed = export::signed_bytes(&it.record).zip(it.signature.as_deref());
        signed.is_some_and(|(bytes, signature)| keyring.has_signed(&bytes, signature))
    };
    let catalogs =
        export.catalogs.iter().filter(|it| !is_signed(it)).filter(|it| {
            serde_json::from_str::<Catalog>(it.record.get()).is_ok_and(|it| it.has_secret(Secret::is_sealed))
        });
    let flows = export.flows.iter().filter(|it| !is_signed(it));
    let flows = flows
        .filter(|it| serde_json::from_str::<Flow>(it.record.get()).is_ok_and(|it| it.has_secret(Secret::is_sealed)));
    let planes = export.control_planes.iter().filter(|it| !is_signed(it)).filter(|it| {
        serde_json::from_str::<ControlPlaneRecord>(it.record.get()).is_ok_and(|it| it.has_secret(Secret::is_sealed))
    });
    catalogs.chain(flows).chain(planes).next().map(|it| it.name.as_str())
}

fn parse<T: DeserializeOwned>(
    export: &ExportView,
    what: &str,
    of: &ExportedRecord,
    json: &RawValue,
) -> Result<T, String> {
    serde_json::from_str(json.get()).map_err(|error| {
        let (name, theirs, ours) = (&of.name, &export.release, env!("CARGO_PKG_VERSION"));
        format!("cannot read {what} {name}: {error}; release {theirs} exported it, and this server runs release {ours}")
    })
}

fn insert<K: Ord + std::fmt::Display, V>(records: &mut BTreeMap<K, V>, name: K, record: V) -> Result<(), String> {
    if records.contains_key(&name) {
        return Err(format!("{name} occurs twice in the export"));
    }
    records.insert(name, record);
    Ok(())
}

fn plan_catalog(target: &Snapshot, name: &CatalogName, catalog: &Catalog) -> Result<ImportAction, Undecodable> {
    let key = keys::catalog(name);
    Ok(match snapshot::record(target, &key)? {
        Some(existing) => {
            export::catalog_difference(&existing, catalog).map_or(ImportAction::Keep, ImportAction::Conflict)
        }
        None => ImportAction::Create(Txn::new().guard(Guard::Absent(key.clone())).put(key, encode(&catalog.marked()))),
    })
}

fn plan_flow(
    target: &Snapshot,
    id: &FlowId,
    flow: &Flow,
    checkpoint: Option<&Checkpoint>,
) -> Result<ImportAction, Undecodable> {
    if let Some(existing) = entry(target, &keys::flow(id)) {
        let difference = export::flow_difference(&export::stored_flow(target, existing)?, flow);
        return Ok(difference.map_or(ImportAction::Keep, ImportAction::Conflict));
    }
    let owner = flow.owner.as_ref().and_then(|owner| {
        let catalog = entry(target, &keys::catalog(&owner.catalog))?;
        Some(Owner { catalog: owner.catalog.clone(), created: core_revision(catalog.created) })
    });
    let mut txn = requests::put_flow(id, None, &Flow { owner, ..flow.clone() });
    if let Some(checkpoint) = checkpoint {
        let seen = entry(target, &keys::checkpoint(id)).map(|it| core_revision(it.modified));
        join(&mut txn, &handover::checkpoint(id, seen, checkpoint));
    }
    Ok(ImportAction::Create(txn))
}

/// Plans the import of a catalog's sync record, which holds the state of the catalog's reconciler. An existing sync
/// record is kept. It is never reported as a conflict, because the reconciler changes it constantly.
fn plan_sync(target: &Snapshot, name: &CatalogName, sync: &CatalogSync) -> ImportAction {
    let key = keys::sync(name);
    match (entry(target, &keys::catalog(name)), entry(target, &key)) {
        (Some(catalog), None) => {
            let txn = Txn::new().guard(Guard::CreatedAt(catalog.key.clone(), catalog.created));
            ImportAction::Create(txn.guard(Guard::Absent(key.clone())).put(key, encode(sync)))
        }
        (None, _) | (_, Some(_)) => ImportAction::Keep,
    }
}
