//! The gap ledger, which records each interruption of a flow in the flow's sink.
//!
//! A gap is opened after the claim that follows an interruption, and closed after the first commit that follows it. The
//! open row therefore survives further failures, moves and the replacement of the cluster. The ledger is written apart
//! from the flow's rows, so a problem with the ledger can never fail a commit.
//!
//! If a holder dies between a commit and its write to the ledger, the next claim sees that the position has moved, and
//! closes the gap. For a flow without a position, the gap merges with the next one.

mod acknowledged;
pub mod availability;
mod backfill;
mod backlog_event;
mod evidence;
mod ledger;
mod left_backlog;
mod loss;
mod rereading;
mod source_facts;
#[cfg(test)]
mod tests;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::Moment,
    token::Token,
};

pub use self::{
    acknowledged::AcknowledgedLoss,
    backfill::{BackfillProgress, BackfillRequest, Shortfall},
    backlog_event::BacklogEvent,
    evidence::{ResumeEvidence, SAMPLED_POSITIONS, TakeoverEvidence, distance as position_distance},
    ledger::{FenceBefore, GapEvent, LostCommits, STALL_THRESHOLD, SinkClock, record},
    left_backlog::{BacklogOutcome, LEFT_BACKLOG_TIMEOUT, LateRecords, LeftBacklog},
    loss::{InstantGap, LossCause, PrecedingRecord, RecordLoss},
    rereading::{ComparePositions, GapsAhead, ReadPositions, without_recounts},
    source_facts::SourceFacts,
};

/// Number of gaps that the ledger keeps for each flow. Older gaps are deleted.
pub const MAX_GAPS_PER_FLOW: usize = 1_000;

/// A time on the sink's clock, in milliseconds since the Unix epoch.
pub type SinkTime = i64;

/// The reasons for a gap that are neither a reason code nor a cause of a move.
pub mod reasons {
    /// The flow's first start. The row marks the time from which the flow's availability is known.
    pub const FIRST_START: &str = "first_start";
    /// The flow was last run by a different cluster, or before the cluster's store was restored.
    pub const CLUSTER_REPLACED: &str = "cluster_replaced";
    /// A user suspended the flow.
    pub const SUSPENDED: &str = "suspended";
    /// A user or a catalog terminated or removed the flow.
    pub const TERMINATED: &str = "terminated";
    /// A user restarted the flow.
    pub const RESTARTED: &str = "restarted";
    /// The flow restarted with a new document.
    pub const UPDATED: &str = "updated";
    /// The flow replaced its connection because of `renew_every` or `renew_on`.
    pub const RENEWED: &str = "renewed";
    /// A user changed the flow's position, with `flow seek` or `--from-start`.
    pub const SEEK: &str = "seek";
    /// The flow stayed connected, but its sink took a long time to confirm a write.
    pub const SINK_STALLED: &str = "sink_stalled";
    /// The sink has lost commits, for example in a failover or a restore.
    pub const SINK_REWOUND: &str = "sink_rewound";
    /// The sink had lost the flow's fence, but not its rows.
    pub const FENCE_LOST: &str = "fence_lost";
    /// The flow had a position, but its table was missing.
    pub const TABLE_CREATED: &str = "table_created";
    /// The flow's backlog was full.
    pub const BACKLOG_FULL: &str = "backlog_full";
    /// The flow was terminated or removed while it had a backlog.
    pub const BACKLOG_DISCARDED: &str = "backlog_discarded";
    /// Part of the flow's backlog could not be read from the spool.
    pub const SPOOL_DAMAGED: &str = "spool_damaged";
    /// The sink has deleted the flow's oldest rejected records, because the flow had too many.
    pub const REJECTED_DELETED: &str = "rejected_deleted";
    /// The backlog of an earlier holder was stored after newer records.
    pub const STORED_LATE: &str = "stored_late";
    /// A user has asked the flow to fill a range from the feed's history. The flow was not interrupted.
    pub const BACKFILL_REQUESTED: &str = "backfill_requested";
}

/// One interruption of a flow, which is one row of the table `tenure_gaps`. An object store keeps it as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Gap {
    /// The flow that was interrupted.
    pub flow: FlowId,
    /// Identifies the gap, and orders the gaps of its flow.
    pub key: GapKey,
    /// Whether the interruption was wanted.
    pub kind: GapKind,
    /// A reason code, a cause of a move, or one of [`reasons`].
    pub reason: String,
    /// A description of the interruption's cause.
    pub detail: String,
    /// The error of the latest attempt to run the flow during the gap, if it differs from `detail`.
    pub last_error: Option<String>,
    /// When the interruption began.
    pub started_at: SinkTime,
    /// False if `started_at` is the time of the last data or commit, and the interruption may have begun later.
    pub is_start_exact: bool,
    /// When the flow was reading its feed again. `None` while the gap is open.
    pub ended_at: Option<SinkTime>,
    /// The time of the last commit before the gap.
    pub last_commit_at: Option<SinkTime>,
    /// The position that was stored when the gap began.
    pub position_before: Option<String>,
    /// The position of the first new record after the gap.
    pub position_after: Option<String>,
    /// What happened to the records of the gap. `None` if the gap is open, or if another one follows before any record
    /// is stored, and has the verdict for both.
    pub records: Option<GapRecords>,
    /// The number of missing records, if `records` is [`GapRecords::Missing`] and the number is known.
    pub missing: Option<u64>,
    /// The progress of the gap's backfill, once it has begun.
    #[serde(skip)]
    pub backfill: Option<Box<BackfillProgress>>,
}

/// The primary key of a gap, apart from its flow. A later gap has a higher key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct GapKey {
    /// The fencing token of the claim or write that opened the gap.
    pub token: Token,
    /// The sequence number of the flow's last batch at that time.
    pub seq: u64,
    /// Numbers the gaps that have the same token and sequence number, from 0.
    pub part: u32,
}

/// Whether an interruption was wanted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum GapKind {
    /// Something failed: the upstream, the sink or a node.
    Failure,
    /// The flow was moved, updated or restarted.
    Planned,
    /// The flow was not meant to run. This time does not count towards its availability.
    Stopped,
}

/// What happened to the records that the upstream produced during a gap.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum GapRecords {
    /// The feed resumed at or before the stored position, a rewind has fetched the records, or their senders got an
    /// error.
    Replayed,
    /// The feed numbers its records consecutively and skipped some numbers, a broker deleted unread messages, records
    /// were dropped from a backlog, or the sink has lost commits.
    Missing,
    /// Tenure cannot determine whether records are missing.
    Unknown,
    /// The connection stayed open, a second one overlapped with it, or no poll was left out, so the records were only
    /// stored late.
    Delayed,
    /// The feed's history has supplied all records from before the gap until after it.
    Backfilled,
}

/// What a node knows about why a flow was not running, at the time when the node claims the flow's fence.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Interruption {
    /// Whether the interruption was wanted.
    pub kind: GapKind,
    /// See [`Gap::reason`].
    pub reason: &'static str,
    /// See [`Gap::detail`].
    pub detail: String,
    /// When the interruption began. If the node does not know, the time of the flow's last commit is used.
    pub since: Option<Moment>,
    /// If the interruption began on another node, the time on that node's wall clock. `since` is then the time at which
    /// the flow arrived here. The ledger ignores a time that is long before the last commit, or after the arrival.
    pub unread_since: Option<SinkTime>,
    /// When the last data arrived, if `since` is too late or unknown. The gap starts no later than that.
    pub last_data: Option<Moment>,
    /// Whether the flow has not opened its source since it was created.
    pub is_before_first_run: bool,
    /// Whether the flow's source [resumes](SourceFacts::Resumes), so that the first records after this interruption also
    /// decide an earlier gap at the same position.
    pub resumes: bool,
}

/// When a flow's connection has ended. Its pipeline ends later, because it first waits for the sink.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConnectionEnd {
    /// The upstream closed the connection at this time.
    Announced(Moment),
    /// The connection failed without notice, and delivered its last data at this time.
    Silent(Moment),
}

impl ConnectionEnd {
    /// Returns the time from which records may be missing.
    pub fn at(self) -> Moment {
        let (ConnectionEnd::Announced(at) | ConnectionEnd::Silent(at)) = self;
        at
    }
}

impl Interruption {
    /// Lets the interruption begin no later than the end of the connection.
    pub fn backdate(&mut self, end: Option<ConnectionEnd>) {
        match (end, &mut self.since) {
            (Some(ConnectionEnd::Announced(at)), Some(since)) => *since = at.min(*since),
            (Some(end), _) => _ = self.last_data.get_or_insert(end.at()),
            (None, _) => (),
        }
    }

    /// Describes an interruption that this node has observed, or whose start is unknown.
    pub fn new(kind: GapKind, reason: &'static str, detail: impl Into<String>, since: Option<Moment>) -> Interruption {
        Interruption {
            kind,
            reason,
            detail: detail.into(),
            since,
            unread_since: None,
            last_data: None,
            is_before_first_run: false,
            resumes: false,
        }
    }

    /// Describes a sink that has lost commits. The interruption began at the last commit that the sink still has.
    pub fn rewind() -> Interruption {
        let detail = "the sink lost recent commits, probably in a database failover or restore";
        Interruption::new(GapKind::Failure, reasons::SINK_REWOUND, detail, None)
    }

    /// Describes a failure.
    pub fn failure(reason: &Reason, since: Option<Moment>) -> Interruption {
        Interruption::new(GapKind::Failure, reason.code.as_str(), &reason.detail, since)
    }
}

impl Gap {
    /// Adds this gap to a flow's gaps, which are ordered by key, or replaces the one that has its key.
    pub fn put_into(&self, gaps: &mut Vec<Gap>) {
        match gaps.binary_search_by_key(&self.key, |gap| gap.key) {
            Ok(index) => gaps[index].clone_from(self),
            Err(index) => gaps.insert(index, self.clone()),
        }
    }

    /// True if records are known to be lost, even if their number is unknown.
    pub fn is_loss(&self) -> bool {
        // A broker that has lost a session cannot report how many messages it had.
        self.records == Some(GapRecords::Missing)
            || self.reason == Code::Gap.as_str() && self.records != Some(GapRecords::Backfilled)
    }
}

impl GapKind {
    /// Returns the name that the API and the ledger use.
    pub fn as_str(self) -> &'static str {
        match self {
            GapKind::Failure => "failure",
            GapKind::Planned => "planned",
            GapKind::Stopped => "stopped",
        }
    }

    /// Parses a stored name. A name that this release does not know counts as a failure.
    pub fn parse(name: &str) -> GapKind {
        [GapKind::Planned, GapKind::Stopped].into_iter().find(|it| it.as_str() == name).unwrap_or(GapKind::Failure)
    }
}

impl GapRecords {
    /// Returns the name that the API and the ledger use.
    pub fn as_str(self) -> &'static str {
        match self {
            GapRecords::Replayed => "replayed",
            GapRecords::Missing => "missing",
            GapRecords::Unknown => "unknown",
            GapRecords::Delayed => "delayed",
            GapRecords::Backfilled => "backfilled",
        }
    }

    /// Parses a stored name. A name that this release does not know becomes `Unknown`.
    pub fn parse(name: &str) -> GapRecords {
        let known = [GapRecords::Replayed, GapRecords::Missing, GapRecords::Delayed, GapRecords::Backfilled];
        known.into_iter().find(|it| it.as_str() == name).unwrap_or(GapRecords::Unknown)
    }
}
