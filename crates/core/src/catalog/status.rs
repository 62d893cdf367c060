//! What the reader of a catalog tells the servers. It is never stored.

use serde::{Deserialize, Serialize};

use super::{BadRow, ChangedFields, ListDigest};
use crate::id::{CatalogName, FlowId, Revision};

/// So many bad rows and held flows are named.
pub(super) const NAMED_MAX: usize = 1000;

/// How a catalog is doing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CatalogStatus {
    /// Which.
    pub catalog: CatalogName,
    /// When its reader was elected; a later one's word counts.
    pub office: Revision,
    /// The revision of the catalog's record that is read.
    pub generation: Revision,
    /// Up to which number the reads that people asked for have ended; none before the first read has.
    pub answered: Option<u64>,
    /// How long ago the last read ended that counted, in milliseconds.
    pub read_age_ms: Option<u64>,
    /// Why the last read did not count.
    pub error: Option<String>,
    /// How many rows the last read had that counted.
    pub rows: usize,
    /// How many rows were bad in the last whole read.
    pub bad_rows: usize,
    /// The first of them.
    pub bad: Vec<BadRow>,
    /// What a person should know about the rows as a whole.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    /// Rows whose flows are still to be created.
    pub to_create: usize,
    /// Flows that are still to be changed.
    pub to_change: usize,
    /// Flows without a row.
    pub missing: usize,
    /// Removals that wait for a person.
    pub held_removals: Option<HeldFlows>,
    /// The flows that do not run, of the newest wave that holds changes.
    pub failed_wave: Option<HeldFlows>,
    /// The same for the other waves that hold changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_failed_waves: Vec<HeldFlows>,
    /// How many changes these waves hold. Release 0.2.0 does not report it: there, a failed wave holds all changes.
    #[serde(default)]
    pub held_changes: Option<usize>,
}

/// Flows that a person has to look at.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeldFlows {
    /// How many.
    pub count: usize,
    /// The first of them.
    pub flows: Vec<FlowId>,
    /// What the person approves.
    pub digest: ListDigest,
    /// For a failed wave, the fields whose changes it holds.
    #[serde(default, skip_serializing_if = "ChangedFields::is_unknown")]
    pub fields: ChangedFields,
}

impl HeldFlows {
    pub(super) fn new(flows: &[FlowId], digest: ListDigest) -> HeldFlows {
        let named = flows.iter().take(NAMED_MAX).cloned().collect();
        HeldFlows { count: flows.len(), flows: named, digest, fields: ChangedFields::default() }
    }
}
