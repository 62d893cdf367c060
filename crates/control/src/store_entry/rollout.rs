//! The stored progress of a catalog's changes. A catalog changes running flows in groups, called waves.

use std::{collections::BTreeSet, fmt};

use serde::{Deserialize, Serialize};
use tenure_document::{
    id::{FlowId, Revision},
    token::Token,
};
use tenure_flow_rules::vitals::ColumnSet;

use super::changed_fields::ChangedFields;

/// The state of a new version of a catalog that has not reached all flows yet.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Rollout {
    /// Whether this is a rollback, which changes all flows at once.
    pub skips_waves: bool,
    /// The fields that the rollback restores. A change to any other field comes from the rows, and still needs waves.
    pub restored: ChangedFields,
    /// Whether the version restarts flows, and no earlier wave is left that would judge them.
    pub needs_check: bool,
    /// Whether all flows have the version, although the last wave may not have passed yet.
    pub is_written: bool,
    /// The number of flows that the version changes. `None` until the catalog's list has been read.
    pub flows: Option<usize>,
    /// Whether a wave of this version has passed or has been approved.
    pub has_passed_wave: bool,
    /// The effects that a user has approved. They fail no further wave of this version.
    pub accepted: BTreeSet<Harm>,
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
    /// The indexes of the flows whose harm was clearly due to the change when the wave failed. A restart or a stop hides
    /// such a harm, so any later harm of these flows is attributed to the change too.
    #[serde(default)]
    pub harmed_by_change: BTreeSet<usize>,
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

/// A way in which a changed flow no longer stores what it stored before.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Harm {
    /// The flow writes to another table. No record can show whether that table is the right one.
    OtherTable,
    /// The flow takes its positions from another field or topic, so it reads its feed again.
    OtherPosition,
    /// The flow rejects a much larger share of its records.
    Rejections,
    /// This column used to have values, and has none now or is no longer listed.
    EmptyColumn(String),
    /// The flow filters out a much larger share of its records.
    Filtered,
    /// The flow stores no records, or far fewer.
    FewerRecords,
    /// The flow is not running.
    Down,
}

impl Harm {
    /// Returns the name that the API uses for this kind of harm.
    pub fn code(&self) -> &'static str {
        match self {
            Harm::OtherTable => "other_table",
            Harm::OtherPosition => "other_position",
            Harm::Rejections => "rejections",
            Harm::EmptyColumn(_) => "empty_column",
            Harm::Filtered => "filtered",
            Harm::FewerRecords => "fewer_records",
            Harm::Down => "down",
        }
    }

    /// True if only the change can explain the harm. A feed may also go quiet or down on its own, and it then sends only
    /// heartbeats, which are filtered out.
    pub(crate) fn is_due_to_change(&self) -> bool {
        match self {
            Harm::OtherTable | Harm::OtherPosition | Harm::Rejections | Harm::EmptyColumn(_) => true,
            Harm::Filtered | Harm::FewerRecords | Harm::Down => false,
        }
    }
}

/// The flows of a wave that have the same harm. It is displayed as a clause, such as `4 flows are not running`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HarmedFlows {
    /// The harm.
    pub harm: Harm,
    /// The number of flows.
    pub count: usize,
    /// The first of the flows.
    pub example: FlowId,
}

impl HarmedFlows {
    /// Joins the clauses of a wave's harms.
    pub fn summary(harms: &[HarmedFlows]) -> String {
        Vec::from_iter(harms.iter().map(ToString::to_string)).join("; ")
    }
}

impl fmt::Display for HarmedFlows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (flows, s, are) = match self.count {
            1 => ("1 flow".to_owned(), "s", "is"),
            count => (format!("{count} flows"), "", "are"),
        };
        match &self.harm {
            Harm::OtherTable => write!(f, "{flows} now write{s} to another table"),
            Harm::OtherPosition => write!(f, "{flows} now use{s} another position, and may store records twice"),
            Harm::Rejections => write!(f, "{flows} reject{s} far more records than before"),
            Harm::EmptyColumn(name) => write!(f, "{flows} no longer fill{s} the column {name}"),
            Harm::Filtered => write!(f, "{flows} filter{s} out far more records than before"),
            Harm::FewerRecords => write!(f, "{flows} store{s} no records, or far fewer than before"),
            Harm::Down => write!(f, "{flows} {are} not running"),
        }
    }
}
