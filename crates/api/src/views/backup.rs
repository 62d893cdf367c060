//! Checks the format of an export.

use serde::{Deserialize, Serialize};
pub use tenure_node::backend::backup::{
    EXPORT_FORMAT, EXPORT_VERSION, ExportView, ExportedKeys, ExportedRecord, IMPORT_UNFINISHED, ImportConflict,
    ImportCounts, ImportRequest, ImportView,
};
use utoipa::ToSchema;

/// The result of acknowledging that the store lost data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct AcknowledgedView {
    /// True if a loss was recorded and has been cleared; false if there was none.
    pub acknowledged: bool,
}

/// An unreadable record that was deleted from the store.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DiscardedView {
    /// The record's key.
    pub key: String,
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
