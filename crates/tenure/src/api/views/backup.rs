//! The export file, and the requests and responses of an import.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

/// The value of `format` in every export.
pub const EXPORT_FORMAT: &str = "tenure-export";
/// The version of the format that this release writes, and the latest that it reads.
pub const EXPORT_VERSION: u64 = 1;
/// The state of a catalog that has no sync record.
pub const IMPORT_UNFINISHED: &str =
    "its import has not finished; if that was interrupted, run `tenure cluster import` again";
/// The most records in one part of an import.
const MAX_PART_RECORDS: usize = 1_000;
/// The most bytes of records in one part. The other half of a request's body is left for the header.
const MAX_PART_BYTES: usize = crate::api::BODY_MAX / 2;

/// A cluster's flows and catalogs at one revision. A subset of its lists is a valid export, too.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ExportView {
    /// Always `tenure-export`.
    pub format: String,
    /// The version of the format.
    pub version: u64,
    /// The release of Tenure that wrote it.
    pub release: String,
    /// The cluster that it was taken from.
    pub cluster_id: String,
    /// That cluster's lineage. An import raises the target's lineage above it.
    pub lineage: u64,
    /// The revision at which the store was read.
    pub revision: u64,
    /// The keys of the sealed secrets; absent if the cluster has never sealed one.
    pub sealing: Option<ExportedKeys>,
    /// The catalogs.
    pub catalogs: Vec<ExportedRecord>,
    /// The flows, with their desired states and transfers.
    pub flows: Vec<ExportedRecord>,
    /// Each catalog's progress. A catalog is not read until this is imported, so these come last.
    pub syncs: Vec<ExportedRecord>,
}

/// The keys that seal a cluster's secrets.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ExportedKeys {
    /// The keys, encrypted once for each `TENURE_SECRET`.
    pub wrapped: Vec<String>,
    /// The keys of a cluster without a `TENURE_SECRET`. Anybody who has them can read the secrets.
    pub clear: Option<String>,
}

/// One record of an export.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ExportedRecord {
    /// The flow's id, or the catalog's name.
    pub name: String,
    /// The record. The order of its keys matters: it is the order of a sink's columns.
    #[schema(value_type = Object)]
    pub record: Box<RawValue>,
    /// The position of a flow with an `http` sink.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub checkpoint: Option<Box<RawValue>>,
    /// Shows that a record with sealed secrets was not edited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signature: Option<String>,
}

/// A request to import an export, or a part of one.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImportRequest {
    /// The records to import.
    pub export: ExportView,
    /// Keys derived from the exporting cluster's `TENURE_SECRET`, in hexadecimal. Not needed if this cluster has that secret.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub old_keys: Vec<String>,
    /// Only check that the records can be imported. Nothing is written or counted.
    #[serde(default)]
    pub check_only: bool,
}

/// The result of an import.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ImportView {
    /// The catalogs.
    pub catalogs: ImportCounts,
    /// The flows.
    pub flows: ImportCounts,
    /// Records that already exist and differ from the export. They were left as they are.
    pub conflicts: Vec<ImportConflict>,
}

/// How many records of one kind were imported.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ImportCounts {
    /// They did not exist.
    pub created: u64,
    /// They already existed, and are the same.
    pub unchanged: u64,
}

/// A record that already exists and differs from the export.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ImportConflict {
    /// `flow` or `catalog`.
    pub kind: String,
    /// Its id or name.
    pub name: String,
    /// What differs, such as `desired state`.
    pub difference: String,
}

/// The result of acknowledging a loss.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct AcknowledgedView {
    /// False if no loss was recorded.
    pub acknowledged: bool,
}

/// The fields that every version of the format has.
#[derive(Deserialize)]
pub struct ExportHeader {
    format: String,
    version: u64,
    #[serde(default)]
    release: String,
}

impl ExportHeader {
    /// Checks that this release can read the rest.
    ///
    /// # Errors
    /// It is not an export, or has a later format.
    pub fn check(&self) -> Result<(), String> {
        if self.format != EXPORT_FORMAT {
            return Err(format!("its format is {:?}, so `tenure cluster export` did not write it", self.format));
        }
        if self.version > EXPORT_VERSION {
            return Err(format!(
                "it has format version {}, and release {} reads only version {EXPORT_VERSION}; upgrade to release {} or later",
                self.version,
                env!("CARGO_PKG_VERSION"),
                self.release
            ));
        }
        Ok(())
    }
}

impl ExportView {
    /// The number of records in all its lists.
    pub fn records(&self) -> usize {
        self.catalogs.len() + self.flows.len() + self.syncs.len()
    }

    /// Splits it into parts that each fit into one request, in the order in which they must be imported. There is
    /// always at least one.
    pub fn into_parts(mut self) -> Vec<ExportView> {
        type List = fn(&mut ExportView) -> &mut Vec<ExportedRecord>;
        let lists: [List; 3] = [|it| &mut it.catalogs, |it| &mut it.flows, |it| &mut it.syncs];
        let lists = lists.map(|list| (list, std::mem::take(list(&mut self))));
        let (mut parts, mut part, mut bytes) = (Vec::new(), self.clone(), 0);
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

impl ImportView {
    /// Adds the result of another part.
    pub fn add(&mut self, part: ImportView) {
        for (total, more) in [(&mut self.catalogs, part.catalogs), (&mut self.flows, part.flows)] {
            total.created += more.created;
            total.unchanged += more.unchanged;
        }
        self.conflicts.extend(part.conflicts);
    }
}
