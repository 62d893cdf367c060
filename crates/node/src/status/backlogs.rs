//! The part of a status report that describes a node's backlogs. It is separate from the statuses of flows, because a
//! node can have a backlog of a flow that it no longer holds.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use tenure_document::id::FlowId;
use tenure_flow_rules::{backlog::BacklogStatus, gap::LeftBacklog};

/// A node's backlogs for a range of flow IDs. It replaces everything that the node has reported for that range.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BacklogReport {
    /// The range starts with this ID. `None` if it has no lower bound.
    pub from: Option<FlowId>,
    /// The range ends before this ID. `None` if it has no upper bound.
    pub until: Option<FlowId>,
    /// The backlogs in the range.
    pub flows: BTreeMap<FlowId, ReportedBacklog>,
    /// The problems of the node's spool.
    pub spool: SpoolProblems,
}

/// What is wrong with a node's spool.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SpoolProblems {
    /// Why the spool cannot be written.
    pub error: Option<String>,
    /// The size of the damaged parts, if the node has found one recently.
    pub damaged_bytes: Option<u64>,
}

/// The wire format of a [`BacklogStatus`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReportedBacklog {
    records: u64,
    bytes: u64,
    age_ms: u64,
    full_in_ms: Option<u64>,
    dropped: u64,
    last_drop_age_ms: Option<u64>,
    left: Option<LeftBacklog>,
}

impl From<BacklogStatus> for ReportedBacklog {
    fn from(
        BacklogStatus { records, bytes, age, full_in, dropped, since_drop, left }: BacklogStatus,
    ) -> ReportedBacklog {
        let ms = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        let (age_ms, full_in_ms, last_drop_age_ms) = (ms(age), full_in.map(ms), since_drop.map(ms));
        ReportedBacklog { records, bytes, age_ms, full_in_ms, dropped, last_drop_age_ms, left }
    }
}

impl From<ReportedBacklog> for BacklogStatus {
    fn from(reported: ReportedBacklog) -> BacklogStatus {
        let ReportedBacklog { records, bytes, age_ms, full_in_ms, dropped, last_drop_age_ms, left } = reported;
        let [full_in, since_drop] = [full_in_ms, last_drop_age_ms].map(|ms| ms.map(Duration::from_millis));
        BacklogStatus { records, bytes, age: Duration::from_millis(age_ms), full_in, dropped, since_drop, left }
    }
}
