//! The status of a catalog, which the coordinator sends to the servers. The status is never stored.

use serde::{Deserialize, Serialize};
use tenure_document::{
    catalog::BadRow,
    id::{CatalogName, FlowId, Revision},
};

use super::{ChangedFields, HarmedFlows, ListDigest};

/// Maximum number of items that a status includes in a list of invalid rows or of flows awaiting approval.
pub(super) const MAX_LISTED: usize = 1000;

/// The current status of a catalog.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CatalogStatus {
    /// The catalog's name.
    pub catalog: CatalogName,
    /// The revision at which the coordinator that sent this status was elected. A status from a later coordinator takes
    /// precedence.
    #[serde(rename = "office")]
    pub leadership: Revision,
    /// The revision of the catalog record that this status is based on.
    pub generation: Revision,
    /// The number of user requests to reread the catalog that have been served. A request counts as served once a read
    /// that began after it has finished. `None` until the first read finishes.
    #[serde(rename = "answered")]
    pub reads_completed: Option<u64>,
    /// Time since the last accepted read finished, in milliseconds.
    pub read_age_ms: Option<u64>,
    /// The reason why the last read of the catalog's rows was not accepted, or `None` if it was accepted.
    pub error: Option<String>,
    /// The number of rows in the last accepted read.
    pub rows: usize,
    /// The number of bad rows in the last complete read.
    pub bad_rows: usize,
    /// The first invalid rows, up to `MAX_LISTED`.
    pub bad: Vec<BadRow>,
    /// Notices for the user that concern the catalog's whole list of rows rather than one row.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    /// The number of rows for which the catalog has yet to create a flow.
    pub to_create: usize,
    /// The number of flows that the catalog has yet to update.
    pub to_change: usize,
    /// The number of the catalog's flows that no longer have a row in its source.
    pub missing: usize,
    /// The flows that the catalog will remove once an operator approves.
    pub held_removals: Option<HeldFlows>,
    /// The wave that is being judged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_wave: Option<PendingWave>,
    /// The harmed flows of the most recent failed wave. A wave is a group of flows that the catalog updates
    /// together. If a wave fails, further updates are put on hold.
    pub failed_wave: Option<HeldFlows>,
    /// One entry per earlier wave (group of flows updated together) that failed and is still blocking updates. Each
    /// entry lists the harmed flows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_failed_waves: Vec<HeldFlows>,
    /// The flows that the current version has harmed, although they were too few to stop its rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub harmed_flows: Option<HeldFlows>,
    /// The number of flow updates that are on hold because an earlier group of updates (a wave) failed.
    pub held_changes: usize,
    /// The flows that `missing` counts.
    pub missing_rows: MissingRows,
}

/// A wave that has neither passed nor failed yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingWave {
    /// The number of flows in the wave.
    pub flows: usize,
    /// Identifies the wave in an approval.
    pub digest: ListDigest,
    /// The harms that its flows have not ruled out yet. Empty during the wave's first seconds.
    pub waits_for: Vec<HarmedFlows>,
}

/// The flows of a catalog that had no row in the last accepted read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MissingRows {
    /// Up to `MAX_LISTED` flows, starting with those that will be removed first.
    pub flows: Vec<MissingRow>,
    /// Whether the read returned a row without an ID, which could be the row of any of these flows.
    pub has_row_without_id: bool,
}

/// A flow whose row is missing from its catalog.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MissingRow {
    /// The flow's ID.
    pub flow: FlowId,
    /// The number of consecutive accepted reads that did not return the row.
    pub reads: u32,
    /// The expected time until the read that makes the removal due, in milliseconds. Zero if the removal is due.
    pub due_in_ms: u64,
    /// What happens to the flow if the catalog's rows stay as they are.
    pub plan: RemovalPlan,
}

/// What a catalog will do with a flow whose row stays missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovalPlan {
    /// The catalog removes the flow once the removal is due.
    Remove,
    /// Once the removal is due, the catalog holds it until an operator approves.
    Hold,
    /// Another catalog lists the flow, so the flow is handed over instead of removed.
    HandOver,
}

/// A set of flows that is waiting for an operator's approval.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeldFlows {
    /// The number of flows in the set.
    pub count: usize,
    /// The IDs of the first flows in the set, up to `MAX_LISTED`.
    pub flows: Vec<FlowId>,
    /// A hash that identifies this set of flows. The operator passes it to `tenure catalog approve`.
    pub digest: ListDigest,
    /// The flow document fields whose changes are on hold. Set only for a failed wave.
    #[serde(default, skip_serializing_if = "ChangedFields::is_unknown")]
    pub fields: ChangedFields,
    /// Why the wave has failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub harms: Vec<HarmedFlows>,
}

impl HeldFlows {
    pub(super) fn new(flows: &[FlowId], digest: ListDigest) -> HeldFlows {
        let named = flows.iter().take(MAX_LISTED).cloned().collect();
        HeldFlows { count: flows.len(), flows: named, digest, fields: ChangedFields::default(), harms: Vec::new() }
    }
}
