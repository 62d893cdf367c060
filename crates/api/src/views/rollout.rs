//! API types for the progress of a catalog's changes, which reach running flows in groups called waves.

use serde::{Deserialize, Serialize};
use tenure_control::{
    catalog::{CatalogStatus, CatalogSync, Harm, HarmedFlows, PendingWave, WaveKind},
    store_entry::Desired,
};
use tenure_document::moment::Moment;
use tenure_node::read_model::ClusterSnapshot;
use utoipa::ToSchema;

use super::{DiffView, FieldChangeView, PositionChangeView, ReasonView};

/// The progress of a version of a catalog that has not reached all flows yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RolloutView {
    /// The state of the rollout.
    pub state: RolloutState,
    /// The number of flows that the version changes; null until the list has been read.
    pub flows: Option<usize>,
    /// How many of them have been changed; null until the list has been read.
    pub changed: Option<usize>,
}

/// The state of a rollout.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RolloutState {
    /// The waves are going ahead.
    Running,
    /// A user has paused the catalog.
    Paused,
    /// A wave has failed.
    Stopped,
    /// The flows are returning to an earlier version, without waves.
    RollingBack,
}

/// A wave that has neither passed nor failed yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PendingWaveView {
    /// The number of flows in the wave.
    pub flows: usize,
    /// Pass this to `approve` to continue without waiting.
    pub digest: String,
    /// The harms that the flows have not ruled out yet. Empty during the wave's first seconds.
    pub waits_for: Vec<HarmView>,
}

/// A way in which some flows of a wave no longer store what they stored before.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct HarmView {
    /// One of `other_table`, `other_position`, `weaker_guarantee`, `no_eligible_node`, `lost_records`,
    /// `position_went_back`, `time_jump`, `rejections`, `empty_column`, `filtered`, `fewer_records` or `down`.
    pub code: String,
    /// A clause such as `4 flows no longer fill the column price`.
    pub detail: String,
    /// The number of flows.
    pub count: usize,
    /// The ID of one of the flows.
    pub example: String,
    /// That flow's current reason, if it is down or rejects records.
    pub reason: Option<ReasonView>,
}

/// An effect of an edit that a user may not intend.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct EffectView {
    /// The value of `accept` that approves the effect, such as `other_table` or `empty_column:price`.
    pub harm: String,
    /// A clause such as `gives 4 flows another table`.
    pub detail: String,
    /// The number of flows.
    pub count: usize,
    /// The ID of one of the flows.
    pub example: String,
    /// How the rollout treats the effect.
    pub approval: EffectApproval,
}

/// How a rollout treats an effect of its edit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EffectApproval {
    /// The request has approved it.
    Given,
    /// The rollout stops if a wave shows the effect.
    Needed,
}

impl EffectView {
    pub(crate) fn of(effect: &HarmedFlows, is_accepted: bool) -> EffectView {
        EffectView {
            harm: effect.harm.argument(),
            detail: effect.as_effect(),
            count: effect.count,
            example: effect.example.to_string(),
            approval: if is_accepted { EffectApproval::Given } else { EffectApproval::Needed },
        }
    }
}

/// The result of a rollback.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct RollbackView {
    /// The catalog's name.
    pub name: String,
    /// `rolled_back`, or `unchanged` if the catalog already has the document.
    pub outcome: String,
    /// The number of the restored version; null if nothing changes.
    pub restores: Option<u64>,
    /// The store revision at which the request took effect; null in a dry run.
    pub revision: Option<u64>,
    /// The fields of the catalog's document that change.
    pub changes: Vec<FieldChangeView>,
    /// What the rollback would do to flows. Present only in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diff: Option<DiffView>,
    /// The flows whose positions the rollback concerns. Present only in a dry run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub positions: Vec<PositionChangeView>,
    /// With `rewind`, the flows whose pipelines the rollback changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rewinds: Vec<RewindView>,
}

/// How a rollback rewinds one flow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RewindView {
    /// The flow's ID.
    pub flow: String,
    /// The position that the flow had before the change; null if the flow is not rewound.
    pub position: Option<String>,
    /// Whether the records that the flow has stored since that position get a second row, because it has no `on_conflict`.
    pub may_repeat: bool,
    /// The reason why the flow is not rewound.
    pub skipped: Option<String>,
}

impl RolloutView {
    /// `status` must describe the catalog's current version.
    pub(crate) fn of(sync: &CatalogSync, status: Option<&CatalogStatus>) -> Option<RolloutView> {
        let rollout = sync.rollout.as_ref()?;
        let state = if sync.waves().any(|wave| wave.has_failed && wave.kind != WaveKind::Rows) {
            RolloutState::Stopped
        } else if sync.is_paused {
            RolloutState::Paused
        } else if rollout.skips_waves {
            RolloutState::RollingBack
        } else {
            RolloutState::Running
        };
        let remaining = status.filter(|it| it.reads_completed.is_some()).map(|it| it.to_change);
        let changed = rollout.flows.zip(remaining).map(|(flows, remaining)| flows.saturating_sub(remaining));
        Some(RolloutView { state, flows: rollout.flows, changed })
    }
}

impl PendingWaveView {
    pub(crate) fn of(wave: &PendingWave, snapshot: &ClusterSnapshot, now: Moment) -> PendingWaveView {
        let waits_for = HarmView::all(&wave.waits_for, snapshot, now);
        PendingWaveView { flows: wave.flows, digest: wave.digest.to_string(), waits_for }
    }
}

impl HarmView {
    pub(crate) fn all(harms: &[HarmedFlows], snapshot: &ClusterSnapshot, now: Moment) -> Vec<HarmView> {
        let view = |it: &HarmedFlows| {
            let flow = snapshot.flow(now, &it.example).filter(|_| matches!(it.harm, Harm::Down | Harm::Rejections));
            HarmView {
                code: it.harm.code().to_owned(),
                detail: it.to_string(),
                count: it.count,
                example: it.example.to_string(),
                reason: flow.and_then(|flow| match flow.record.value.desired {
                    Desired::Run => flow.reason.as_ref().map(|reason| ReasonView::of(reason, &flow)),
                    Desired::Suspended | Desired::Terminated => {
                        Some(ReasonView::plain("stopped", "a user has stopped the flow"))
                    }
                }),
            }
        };
        harms.iter().map(view).collect()
    }
}
