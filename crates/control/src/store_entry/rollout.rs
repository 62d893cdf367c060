//! The stored progress of a catalog's changes. A catalog changes running flows in groups, called waves.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tenure_document::{
    flow::guarantees::Replay,
    id::{FlowId, Revision},
    token::Token,
};
use tenure_flow_rules::vitals::ColumnSet;

use super::{changed_fields::ChangedFields, harm::Harm};

/// The state of a new version of a catalog that has not reached all flows yet.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Rollout {
    /// Whether this is a rollback, which changes all flows at once.
    pub skips_waves: bool,
    /// The fields that the rollback restores. A change to any other field comes from the rows, and still needs waves.
    pub restored: ChangedFields,
    /// The positions to which the rollback rewinds the flows that it has not changed yet.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub rewinds: BTreeMap<FlowId, String>,
    /// Whether the version restarts flows, and no earlier wave is left that would judge them.
    pub needs_check: bool,
    /// Whether all flows have the version, although the last wave may not have passed yet.
    pub is_written: bool,
    /// The number of flows that the version changes. `None` until the catalog's list has been read.
    pub flows: Option<usize>,
    /// Whether a wave of this version has passed or has been approved.
    pub has_passed_wave: bool,
    /// The effects that a user has approved.
    pub(super) accepted: BTreeSet<Harm>,
    /// Further approved effects, which release 0.5.0 stored separately.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) also_accepted: BTreeSet<Harm>,
}

impl Rollout {
    /// Lets these harms fail no further wave of this version. Flows that are down cannot be accepted.
    pub fn accept(&mut self, harms: impl IntoIterator<Item = Harm>) {
        self.accepted.extend(harms.into_iter().filter(|harm| *harm != Harm::Down));
    }

    /// Returns the harms that a user has approved.
    pub fn accepted(&self) -> BTreeSet<Harm> {
        &self.accepted | &self.also_accepted
    }
}

/// A group of running flows to which a catalog applies its changes at the same time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Wave {
    /// The IDs of the flows that the catalog changes together in this wave, sorted.
    pub flows: Vec<FlowId>,
    /// The revision at which the change to this group of flows was planned. Applying the change can take several
    /// commits. A flow still needs the change if its store entry has not been modified after this revision.
    pub since: Revision,
    /// The flow document fields that the catalog changes in this group of flows.
    #[serde(default, skip_serializing_if = "ChangedFields::is_unknown")]
    pub fields: ChangedFields,
    /// Determines how many harmed flows the wave tolerates.
    #[serde(default)]
    pub kind: WaveKind,
    /// What each of `flows` stored before the change, or `None` if its pipeline does not restart. Empty if release
    /// 0.3.0 or earlier has written the wave.
    #[serde(default)]
    pub baselines: Vec<Option<Baseline>>,
    /// The names of the columns that [`Baseline::filled`] refers to.
    #[serde(default)]
    pub columns: Vec<String>,
    /// Whether the wave has failed. It still passes once its flows recover.
    #[serde(default)]
    pub has_failed: bool,
    /// The indexes of the flows whose every harm is attributed to the change. At first, these are the flows that get
    /// another filter. Once the wave has failed, they are those whose harm was due to the change, because a restart or a
    /// stop hides such a harm.
    #[serde(default)]
    pub harmed_by_change: BTreeSet<usize>,
    /// The earlier guarantee of each flow whose guarantee the change weakens, by the flow's index.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub weakened: BTreeMap<usize, Replay>,
    /// The indexes of the flows whose new placement no node satisfies.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unplaceable: BTreeSet<usize>,
    /// The indexes of the flows that an earlier wave of the version has changed, and whose harm it has tolerated.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub carried: BTreeSet<usize>,
}

/// The origin of a wave's changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaveKind {
    /// Rows of the list have changed. The mistakes of one customer must not block the changes of others.
    #[default]
    Rows,
    /// The first wave of a new version of the catalog.
    First,
    /// A wave of a new version that follows a wave which has passed.
    Later,
}

/// What a flow stored in its last run before a change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Baseline {
    /// The fencing token of that run.
    pub token: Token,
    /// The usual time between two rows, in milliseconds. `None` if the feed was quiet.
    pub interval_ms: Option<u64>,
    /// The numbers of records that the run has handled.
    pub counts: RecordCounts,
    /// The columns that must still get values, as indexes into [`Wave::columns`].
    pub filled: ColumnSet,
    /// A hash of the flow's table. It is set only if the change moves the flow to another table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table: Option<u32>,
    /// A hash of the source of the flow's positions. It is set only if the change replaces that source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<u32>,
    /// The columns in `filled` that had times more than a year from the clock.
    #[serde(default, skip_serializing_if = "ColumnSet::is_empty")]
    pub distant: ColumnSet,
    /// Whether the flow stored rows, and their positions never went back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_rising: bool,
    /// Whether the flow resumed its feed, and had lost no record recently.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_lossless: bool,
}

/// What became of the records in one run of a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RecordCounts {
    /// The number of stored rows.
    pub rows: u64,
    /// The number of rejected records.
    pub rejected: u64,
    /// The number of records that were filtered out.
    pub filtered: u64,
    /// The number of records that were dropped as repeats.
    pub repeated: u64,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::store_entry::catalog::CatalogSync;

    #[test]
    fn a_rollout_that_version_0_5_0_stored_keeps_its_progress_and_its_approvals() {
        let baseline = json!({
            "token": Token::first(1, 2), "interval_ms": 100, "counts": RecordCounts::default(),
            "filled": ColumnSet::of([0]), "may_filter": true,
        });
        let effect = json!({ "harm": "filtered", "count": 12, "example": "a" });
        let stored = json!({
            "wave": { "flows": ["a"], "since": 7, "kind": "first", "baselines": [baseline] },
            "rollout": { "flows": 12, "is_lenient": true, "accepted": ["filtered"], "also_accepted": ["time_jump"] },
            "unapproved": { "digest": 1, "effects": [effect] },
        });
        let sync: CatalogSync = serde_json::from_value(stored).unwrap();
        assert_eq!(sync.wave.as_ref().map(|wave| (wave.kind, wave.baselines.len())), Some((WaveKind::First, 1)));

        let rewritten = json!(sync.rollout);
        // Release 0.5.0 stops for every harm unless a rollout has this field.
        assert_eq!(rewritten.get("is_lenient"), None);
        let rollout: Rollout = serde_json::from_value(rewritten).unwrap();
        assert_eq!((rollout.flows, rollout.accepted()), (Some(12), [Harm::Filtered, Harm::TimeJump].into()));
    }
}
