//! Exports and imports of a cluster's flows and catalogs. The types are also part of the HTTP API, so they must stay
//! stable.

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tenure_control::store_entry::{holds::Hold, revocations::Revocation};
use utoipa::ToSchema;

use super::BackendError;

/// The value of `format` in every export.
pub const EXPORT_FORMAT: &str = "tenure-export";
/// The newest export format version that this release can read. Only an export with revocations needs it.
pub const EXPORT_VERSION: u64 = 2;
/// The error shown for a catalog whose import has not finished. An import writes the catalog's sync record last, so a
/// missing sync record identifies this case.
pub const IMPORT_UNFINISHED: &str =
    "the import of this catalog has not finished; if it was interrupted, run `tenure cluster import` again";
/// Maximum number of records in one part of an import.
const MAX_PART_RECORDS: usize = 1_000;
/// Maximum total size of the records in one import request, in bytes. This is half of the request size limit, which
/// leaves room for the export's other fields.
const MAX_PART_BYTES: usize = super::MAX_BODY_BYTES / 2;

/// The operations that the API needs from a server for backups.
pub trait BackupBackend: Send + Sync {
    /// Reads all flows and catalogs at one revision.
    fn export(&self) -> BoxFuture<'_, Result<ExportView, BackendError>>;

    /// Creates the imported flows and catalogs that do not exist yet. Safe to retry after any error.
    fn import(&self, request: ImportRequest) -> BoxFuture<'_, Result<ImportView, BackendError>>;

    /// Clears the marker which says that the store has lost data. Returns false if the marker was not set.
    fn acknowledge_loss(&self) -> BoxFuture<'_, Result<bool, BackendError>>;

    /// Deletes the record with this key, provided that this server cannot decode it.
    fn discard(&self, key: String) -> BoxFuture<'_, Result<(), BackendError>>;
}

/// An export: a cluster's flows and catalogs at one revision. An export that contains only some of the records is also
/// valid.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ExportView {
    /// Always `tenure-export`.
    pub format: String,
    /// The version of the export format.
    pub version: u64,
    /// The release of Tenure that wrote the export.
    pub release: String,
    /// The ID of the exported cluster.
    pub cluster_id: String,
    /// The exported cluster's lineage, which is the first and most significant part of its fencing tokens. An import
    /// raises the target cluster's lineage above this number, so that the target cluster issues higher tokens.
    pub lineage: u64,
    /// The revision at which the store was read.
    pub revision: u64,
    /// The keys that decrypt the sealed secrets. Null if the cluster has never sealed a secret.
    pub sealing: Option<ExportedKeys>,
    /// The registrations of dataspace control planes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub control_planes: Vec<ExportedRecord>,
    /// The labels whose new flows are suspended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<Object>)]
    pub holds: Vec<Hold>,
    /// The revoked API tokens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<Object>)]
    pub revocations: Vec<Revocation>,
    /// The catalog records, including their earlier versions.
    pub catalogs: Vec<ExportedRecord>,
    /// The flow records, including their desired states and dataspace transfers.
    pub flows: Vec<ExportedRecord>,
    /// The sync progress of each catalog. Import these records last, because Tenure starts reading a catalog's source
    /// once its sync record is imported.
    pub syncs: Vec<ExportedRecord>,
}

/// The keys that seal (encrypt) a cluster's secrets.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ExportedKeys {
    /// The encrypted keys. There is one copy for each `TENURE_SECRET` of the cluster.
    pub wrapped: Vec<String>,
    /// The unencrypted keys. Present only if the cluster has no `TENURE_SECRET`. Anyone who has these keys can read the
    /// secrets.
    pub clear: Option<String>,
}

/// One record of an export.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ExportedRecord {
    /// The catalog's name, or the ID of the flow or control plane.
    pub name: String,
    /// The stored record. Preserve the order of its keys, which determines the order of a sink's columns.
    #[schema(value_type = Object)]
    pub record: Box<RawValue>,
    /// The position of a flow with an `http` sink.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub checkpoint: Option<Box<RawValue>>,
    /// A signature for a record that contains encrypted secrets. It proves that the record has not been edited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signature: Option<String>,
}

/// A request to import an export, or a part of one.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportRequest {
    /// The records to import.
    pub export: ExportView,
    /// Keys derived from the exporting cluster's `TENURE_SECRET`, in hexadecimal. Not needed if the importing cluster
    /// has the same `TENURE_SECRET`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub old_keys: Vec<String>,
    /// Only check that the records can be imported, without writing or counting them.
    #[serde(default)]
    pub check_only: bool,
}

/// The result of an import.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ImportView {
    /// The number of catalogs imported.
    pub catalogs: ImportCounts,
    /// The number of flows imported.
    pub flows: ImportCounts,
    /// The number of registrations of dataspace control planes imported.
    #[serde(default)]
    pub control_planes: ImportCounts,
    /// Records that already exist and differ from the export. They were left unchanged.
    pub conflicts: Vec<ImportConflict>,
}

/// The number of imported records of one kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ImportCounts {
    /// The number of records that did not exist and were created.
    pub created: u64,
    /// The number of records that already existed and were identical.
    pub unchanged: u64,
}

/// A record that already exists and differs from the export.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ImportConflict {
    /// The kind of record: `flow`, `catalog` or `control plane`.
    pub kind: String,
    /// The catalog's name, or the ID of the flow or control plane.
    pub name: String,
    /// The part of the record that differs, such as `desired state`.
    pub difference: String,
}

impl ImportView {
    /// Adds the result of importing another part to this total.
    pub fn add(&mut self, part: ImportView) {
        let planes = (&mut self.control_planes, part.control_planes);
        for (total, more) in [planes, (&mut self.catalogs, part.catalogs), (&mut self.flows, part.flows)] {
            total.created += more.created;
            total.unchanged += more.unchanged;
        }
        self.conflicts.extend(part.conflicts);
    }
}

impl ExportView {
    /// Returns the total number of records.
    pub fn records(&self) -> usize {
        self.control_planes.len() + self.catalogs.len() + self.flows.len() + self.syncs.len()
    }

    /// Splits the export into parts that each fit into one request, in the order in which they must be imported. Always
    /// returns at least one part.
    pub fn into_parts(mut self) -> Vec<ExportView> {
        type List = fn(&mut ExportView) -> &mut Vec<ExportedRecord>;
        let lists: [List; 4] =
            [|it| &mut it.control_planes, |it| &mut it.catalogs, |it| &mut it.flows, |it| &mut it.syncs];
        let lists = lists.map(|list| (list, std::mem::take(list(&mut self))));
        let (mut parts, mut part, mut bytes) = (Vec::new(), self.clone(), 0);
        self.holds.clear();
        self.revocations.clear();
        for (list, records) in lists {
            for record in records {
                if part.records() == MAX_PART_RECORDS || (bytes > 0 && bytes + record.size() > MAX_PART_BYTES) {
                    parts.push(std::mem::replace(&mut part, self.clone()));
                    bytes = 0;
                }
                bytes += record.size();
                list(&mut part).push(record);
            }
        }
        parts.push(part);
        parts
    }
}

impl ExportedRecord {
    fn size(&self) -> usize {
        self.name.len() + self.record.get().len() + self.checkpoint.as_ref().map_or(0, |it| it.get().len())
    }
}
