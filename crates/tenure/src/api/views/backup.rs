//! Checks the format of an export, and splits an export into requests.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use crate::backend::backup::{
    EXPORT_FORMAT, EXPORT_VERSION, ExportView, ExportedKeys, ExportedRecord, IMPORT_UNFINISHED, ImportConflict,
    ImportCounts, ImportRequest, ImportView,
};

/// Maximum number of records in one part of an import.
const MAX_PART_RECORDS: usize = 1_000;
/// Maximum total size of the records in one import request, in bytes. This is half of the request size limit, which
/// leaves room for the export's other fields.
const MAX_PART_BYTES: usize = crate::api::MAX_BODY_BYTES / 2;

/// The result of acknowledging that the store lost data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct AcknowledgedView {
    /// True if a loss was recorded and has been cleared; false if there was none.
    pub acknowledged: bool,
}

/// The fields that every version of the export format has.
#[derive(Deserialize)]
pub struct ExportHeader {
    format: String,
    version: u64,
    #[serde(default)]
    release: String,
}

impl ExportHeader {
    /// Checks that this release can read the export.
    ///
    /// # Errors
    /// Fails if the file is not an export, or has a newer format version.
    pub fn check(&self) -> Result<(), String> {
        if self.format != EXPORT_FORMAT {
            return Err(format!("its format is {:?}, so it was not written by `tenure cluster export`", self.format));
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
