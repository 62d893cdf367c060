//! Exports a store's flows, catalogs and control planes in a form that another store can import.
//!
//! Revisions and node names are meaningless in another store, so the export omits them. A record without them is called
//! *portable*.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use tenure_control::{
    catalog::{Catalog, CatalogSync},
    store_entry::{ClusterRecord, Flow, SealingRecord, holds::Holds},
};
use tenure_document::{
    flow::spec::{HasSecrets, Secret},
    id::Revision,
};
use tenure_flow_rules::checkpoint::Checkpoint;
use tenure_store::{Entry, Key, Snapshot};
use tenure_system::keyring::Keyring;

use super::{
    KeyKind, Undecodable, control_planes, core_revision, keys, revocations,
    snapshot::{decoded, entry, record},
};
use crate::backend::backup::{EXPORT_FORMAT, EXPORT_VERSION, ExportView, ExportedKeys, ExportedRecord};

/// Returns the key prefixes of all records that an export contains.
pub fn prefixes() -> Vec<Key> {
    [
        keys::CLUSTER,
        keys::SEALING,
        keys::CATALOGS,
        keys::SYNCS,
        keys::FLOWS,
        keys::CHECKPOINTS,
        keys::CONTROL_PLANES,
        keys::HOLDS,
        keys::REVOCATIONS,
    ]
    .map(Into::into)
    .into()
}

/// Builds an export from a snapshot of the keys under [`prefixes`]. Records that contain sealed secrets are signed with
/// `keyring`.
///
/// # Errors
/// Fails if a record cannot be read, or if the cluster has not been bootstrapped.
pub fn export(snapshot: &Snapshot, keyring: Option<&Keyring>) -> Result<ExportView, Undecodable> {
    let cluster: ClusterRecord = record(snapshot, keys::CLUSTER)?
        .ok_or_else(|| Undecodable { why: "the cluster has not been bootstrapped yet".to_owned() })?;
    let (mut catalogs, mut flows, mut syncs) = (Vec::new(), Vec::new(), Vec::new());
    for entry in &snapshot.entries {
        match keys::parse(&entry.key) {
            Some(KeyKind::Catalog(name)) => {
                let catalog: Catalog = decoded(entry)?;
                let signer = keyring.filter(|_| catalog.has_secret(Secret::is_sealed));
                catalogs.push(exported(name.as_str(), &catalog, signer));
                // A catalog has no sync record while its import is unfinished. Export a default sync record in that
                // case. Without one, the catalog would never be read after it is imported.
                let sync = record(snapshot, &keys::sync(&name))?.unwrap_or_default();
                syncs.push(exported(name.as_str(), &portable_sync(sync), None));
            }
            Some(KeyKind::Flow(id)) => {
                let flow = stored_flow(snapshot, entry)?;
                let signer = keyring.filter(|_| flow.has_secret(Secret::is_sealed));
                let checkpoint = record::<Checkpoint>(snapshot, &keys::checkpoint(&id))?.as_ref().map(raw);
                flows.push(ExportedRecord { checkpoint, ..exported(id.as_str(), &flow, signer) });
            }
            _ => (),
        }
    }
    let planes = control_planes::registry(snapshot)?.planes.into_values();
    let planes = planes.map(|it| exported(&it.id, &it, keyring.filter(|_| it.has_secret(Secret::is_sealed))));
    let sealing = record(snapshot, keys::SEALING)?;
    let revocations = revocations::stored(snapshot)?.revocations;
    Ok(ExportView {
        format: EXPORT_FORMAT.to_owned(),
        // A reader of version 1 would ignore the revocations.
        version: if revocations.is_empty() { 1 } else { EXPORT_VERSION },
        release: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: cluster.id,
        lineage: cluster.lineage,
        revision: snapshot.at.0,
        sealing: sealing.map(|SealingRecord { wrapped, clear }| ExportedKeys { wrapped, clear }),
        control_planes: planes.collect(),
        holds: record::<Holds>(snapshot, keys::HOLDS)?.unwrap_or_default().holds,
        revocations,
        catalogs,
        flows,
        syncs,
    })
}

fn exported(name: &str, record: &impl Serialize, signer: Option<&Keyring>) -> ExportedRecord {
    let record = raw(record);
    let signature = signer.and_then(|keyring| Some(keyring.sign(&signed_bytes(&record)?)));
    ExportedRecord { name: name.to_owned(), record, checkpoint: None, signature }
}

fn raw<T: Serialize>(record: &T) -> Box<RawValue> {
    to_raw_value(record).expect("records are plain data with string keys")
}

/// Returns the bytes that an exported record's signature covers. These bytes stay the same if the export file is
/// reformatted.
pub(super) fn signed_bytes(record: &RawValue) -> Option<Vec<u8>> {
    let members: BTreeMap<String, serde_json::Value> = serde_json::from_str(record.get()).ok()?;
    serde_json::to_vec(&members).ok()
}

/// Returns a stored flow in the form that is exported. The flow's `owner` field is kept only if the snapshot contains
/// the catalog that created the flow. A later catalog with the same name does not count.
pub(super) fn stored_flow(snapshot: &Snapshot, stored: &Entry) -> Result<Flow, Undecodable> {
    let mut flow: Flow = decoded(stored)?;
    flow.owner = flow.owner.filter(|owner| {
        entry(snapshot, &keys::catalog(&owner.catalog)).is_some_and(|it| core_revision(it.created) == owner.created)
    });
    Ok(portable_flow(flow))
}

pub(super) fn portable_flow(mut flow: Flow) -> Flow {
    flow.owner.iter_mut().for_each(|owner| owner.created = Revision(0));
    flow.transfer.iter_mut().for_each(|transfer| transfer.since = Revision(0));
    Flow { requested_node: None, sealed_from: None, former_documents: Vec::new(), ..flow }
}

pub(super) fn portable_sync(mut sync: CatalogSync) -> CatalogSync {
    sync.wave.iter_mut().chain(&mut sync.parked).for_each(|wave| wave.since = Revision(0));
    sync
}

/// Compares two flows in their exported form, and returns the name of the first part that differs. Ignores the
/// `restarts` counter, the `force` flag and the progress of a transfer.
pub(super) fn flow_difference(a: &Flow, b: &Flow) -> Option<&'static str> {
    let transfer = |flow: &Flow| flow.transfer.as_ref().map(|it| (it.id.clone(), it.digest.clone()));
    let differences = [
        (!a.document.is_written_like(&b.document), "document"),
        ((a.desired, a.completed, a.forget) != (b.desired, b.completed, b.forget), "desired state"),
        (a.owner != b.owner, "catalog"),
        (transfer(a) != transfer(b), "transfer"),
        (a.origin != b.origin, "last seek or restart from the start"),
    ];
    differences.into_iter().find_map(|(differs, what)| differs.then_some(what))
}

/// Compares two catalogs, and returns the name of the first part that differs.
pub(super) fn catalog_difference(a: &Catalog, b: &Catalog) -> Option<&'static str> {
    if a.document != b.document { Some("document") } else { (a.forget != b.forget).then_some("desired state") }
}
