//! The status that a catalog's reader sends to the servers. It is never stored.

use serde::{Deserialize, Serialize};

use super::{BadRow, ChangedFields, ListDigest};
use crate::id::{CatalogName, FlowId, Revision};

/// Maximum number of bad rows or held flows listed in a status.
pub(super) const MAX_LISTED: usize = 1000;

/// The current status of a catalog.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CatalogStatus {
    /// The catalog's name.
    pub catalog: CatalogName,
    /// The revision at which the reporting coordinator was elected. A status from a later coordinator takes precedence.
    #[serde(rename = "office")]
    pub leadership: Revision,
    /// The revision of the catalog record that the reader uses.
    pub generation: Revision,
    /// The number of the latest requested read that has finished, or `None` until the first read finishes.
    #[serde(rename = "answered")]
    pub reads_completed: Option<u64>,
    /// Time since the last accepted read finished, in milliseconds.
    pub read_age_ms: Option<u64>,
    /// Why the last read was not accepted, if it was not.
    pub error: Option<String>,
    /// The number of rows in the last accepted read.
    pub rows: usize,
    /// The number of bad rows in the last complete read.
    pub bad_rows: usize,
    /// The first bad rows, up to a limit.
    pub bad: Vec<BadRow>,
    /// Notices for the user about the list as a whole.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    /// Rows whose flows are still to be created.
    pub to_create: usize,
    /// Flows that are still to be changed.
    pub to_change: usize,
    /// The number of flows whose rows are missing.
    pub missing: usize,
    /// Removals that are waiting for approval.
    pub held_removals: Option<HeldFlows>,
    /// The flows that are not running in the newest wave that holds back changes.
    pub failed_wave: Option<HeldFlows>,
    /// The flows that are not running in each older wave that holds back changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_failed_waves: Vec<HeldFlows>,
    /// The number of changes that failed waves hold back. Release 0.2.0 does not report this, because there a failed
    /// wave holds back all changes.
    #[serde(default)]
    pub held_changes: Option<usize>,
}

/// A set of flows that is waiting for an operator's approval.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeldFlows {
    /// The number of flows in the set.
    pub count: usize,
    /// The first flows of the set, up to a limit.
    pub flows: Vec<FlowId>,
    /// The digest that the operator passes to `tenure catalog approve`.
    pub digest: ListDigest,
    /// For a failed wave, the fields whose changes it holds back.
    #[serde(default, skip_serializing_if = "ChangedFields::is_unknown")]
    pub fields: ChangedFields,
}

impl HeldFlows {
    pub(super) fn new(flows: &[FlowId], digest: ListDigest) -> HeldFlows {
        let named = flows.iter().take(MAX_LISTED).cloned().collect();
        HeldFlows { count: flows.len(), flows: named, digest, fields: ChangedFields::default() }
    }
}
