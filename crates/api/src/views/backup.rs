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

/// Why this release cannot read a file as an export.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UnsupportedExport {
    /// The file has this other format.
    #[error("its format is {0:?}, so it was not written by `tenure cluster export`")]
    Format(String),
    /// The export has a newer format version.
    #[error(
        "it has format version {version}, and release {own} reads only up to version {EXPORT_VERSION}; upgrade to \
         release {release} or later",
        own = env!("CARGO_PKG_VERSION")
    )]
    Newer {
        /// The export's format version.
        version: u64,
        /// The release that has written the export.
        release: String,
    },
}

impl ExportHeader {
    /// Checks that this release can read the export.
    ///
    /// # Errors
    /// Fails if the file is not an export, or has a newer format version.
    pub fn check(&self) -> Result<(), UnsupportedExport> {
        if self.format != EXPORT_FORMAT {
            return Err(UnsupportedExport::Format(self.format.clone()));
        }
        if self.version > EXPORT_VERSION {
            return Err(UnsupportedExport::Newer { version: self.version, release: self.release.clone() });
        }
        Ok(())
    }
}
