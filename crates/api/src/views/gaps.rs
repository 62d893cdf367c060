//! API types for the gaps in a flow's feed, and for availability.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tenure_flow_rules::gap::{GapKind, GapRecords};
use utoipa::ToSchema;

/// A flow's gaps and availability in a period of time. Times are on the sink's clock.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct GapsView {
    /// The flow's ID.
    pub flow: String,
    /// The start of the period, in RFC 3339.
    pub from: String,
    /// The start of the period, in Unix milliseconds.
    pub from_ms: i64,
    /// The end of the period, which is the current time, in RFC 3339.
    pub to: String,
    /// The end of the period, in Unix milliseconds.
    pub to_ms: i64,
    /// The time from which the flow's gaps are known, in RFC 3339. If it is later than `from`, availability covers only
    /// the time since then. Null if nothing is recorded.
    pub recorded_since: Option<String>,
    /// `recorded_since` in Unix milliseconds.
    pub recorded_since_ms: Option<i64>,
    /// The share of `expected_ms` during which the flow was reading its feed, from 0 to 1. Null if nothing is recorded,
    /// or if the flow was not meant to run at all.
    pub availability: Option<f64>,
    /// The time during which the flow was meant to run.
    pub expected_ms: u64,
    /// The part of `expected_ms` that was lost to failures.
    pub failed_ms: u64,
    /// The part of `failed_ms` during which the feed stayed connected, so that records were delayed.
    pub delayed_ms: u64,
    /// The part of `expected_ms` that was lost to moves, updates and restarts.
    pub planned_ms: u64,
    /// True if the period had more gaps than the ledger keeps for one flow, so that the oldest ones are not listed.
    pub is_truncated: bool,
    /// Why no gaps are recorded or why they cannot be read, and what to do. Null if the ledger was read.
    pub not_recorded: Option<String>,
    /// The gaps that overlap the period, oldest first.
    pub gaps: Vec<GapView>,
}

/// One interruption of a flow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct GapView {
    /// `failure`, `planned` (a move, update or restart) or `stopped` (the flow was not meant to run).
    pub kind: String,
    /// A stable code, such as `source_unreachable`, `holder_gone` or `suspended`.
    pub reason: String,
    /// A short title for the reason.
    pub title: String,
    /// A human-readable description of the cause.
    pub detail: String,
    /// The error of the latest attempt to run the flow during the gap, if it differs from `detail`.
    pub last_error: Option<String>,
    /// When the gap began, in RFC 3339.
    pub started_at: String,
    /// `started_at` in Unix milliseconds.
    pub started_at_ms: i64,
    /// False if `started_at` is an estimate, usually the time of the last data or commit before the gap.
    pub is_start_exact: bool,
    /// When the gap ended, in RFC 3339. Null if the gap is ongoing.
    pub ended_at: Option<String>,
    /// `ended_at` in Unix milliseconds.
    pub ended_at_ms: Option<i64>,
    /// The length of the gap so far, including any part before the requested period.
    pub duration_ms: u64,
    /// The position that was stored when the gap began.
    pub position_before: Option<String>,
    /// The position of the first new record after the gap.
    pub position_after: Option<String>,
    /// What happened to the records of the gap: `replayed`, `missing`, `unknown`, `delayed` or `backfilled`.
    /// Null if another gap follows before any record is stored, and has the verdict for both. An ongoing gap has `delayed` while a backlog
    /// keeps its records, and else null.
    pub records: Option<String>,
    /// The number of missing records, if `records` is `missing`.
    pub missing: Option<u64>,
    /// The progress of the gap's backfill, once it has begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backfill: Option<BackfillView>,
}

/// How far a range has been filled from the feed's history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct BackfillView {
    /// The lower end of the range: a position, or a time in RFC 3339.
    pub from: String,
    /// The upper end of the range.
    pub to: String,
    /// The furthest record so far. Null before the first page.
    pub reached: Option<String>,
    /// How much of the range is done, from 0 to 100. Null if the positions are not integers.
    pub percent: Option<u8>,
    /// The number of records that the history had in the range, including those that were already stored.
    pub records: u64,
    /// Whether the history will not be asked again.
    pub is_finished: bool,
    /// Why the range is not complete, and what to do. Null if nothing is known to be wrong.
    pub shortfall: Option<String>,
    /// Identifies the request, if a user has chosen the range.
    pub request: Option<i64>,
}

/// An accepted request for a backfill.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct BackfillRequestView {
    /// The flow's ID.
    pub flow: String,
    /// The value of `backfill.request` in the gap that shows the progress.
    pub request: i64,
}

/// The availability of a set of flows in a period of time.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct AvailabilityView {
    /// The start of the period, in RFC 3339.
    pub from: String,
    /// The start of the period, in Unix milliseconds.
    pub from_ms: i64,
    /// The end of the period, which is the current time, in RFC 3339.
    pub to: String,
    /// The end of the period, in Unix milliseconds.
    pub to_ms: i64,
    /// The share of `expected_ms` during which the flows were reading their feeds, from 0 to 1. It does not cover the
    /// flows that `flows_not_recorded` counts. Null if `expected_ms` is 0.
    pub availability: Option<f64>,
    /// The time during which the flows were meant to run, summed over all flows.
    pub expected_ms: u64,
    /// The part of `expected_ms` that was lost to failures.
    pub failed_ms: u64,
    /// The part of `failed_ms` during which the feed stayed connected, so that records were delayed.
    pub delayed_ms: u64,
    /// The part of `expected_ms` that was lost to moves, updates and restarts.
    pub planned_ms: u64,
    /// The number of flows whose availability is unknown.
    pub flows_not_recorded: usize,
    /// The number of records that are known to be missing, summed over all flows.
    pub missing: u64,
    /// The number of gaps that may have lost further records, summed over all flows.
    pub unknown_gaps: usize,
    /// The flows: first those whose availability is unknown, then the others from the lowest availability upwards.
    pub flows: Vec<FlowAvailabilityView>,
}

/// The availability of one flow.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FlowAvailabilityView {
    /// The flow's ID.
    pub flow: String,
    /// The flow's labels.
    pub labels: BTreeMap<String, String>,
    /// The share of `expected_ms` during which the flow was reading its feed, from 0 to 1. Null if nothing is recorded,
    /// or if the flow was not meant to run at all.
    pub availability: Option<f64>,
    /// The number of gaps.
    pub gaps: usize,
    /// The time during which the flow was meant to run.
    pub expected_ms: u64,
    /// The part of `expected_ms` that was lost to failures.
    pub failed_ms: u64,
    /// The part of `failed_ms` during which the feed stayed connected, so that records were delayed.
    pub delayed_ms: u64,
    /// The part of `expected_ms` that was lost to moves, updates and restarts.
    pub planned_ms: u64,
    /// The number of records that are known to be missing.
    pub missing: u64,
    /// The number of gaps that may have lost further records. It includes an ongoing outage.
    pub unknown_gaps: usize,
    /// Whether the flow has an ongoing gap although it should be running.
    pub is_down: bool,
    /// True if the flow's gaps are known for only a part of the period.
    pub is_partial: bool,
    /// True if the period had more gaps than the ledger keeps for one flow.
    pub is_truncated: bool,
    /// Why no gaps are recorded or why they cannot be read, and what to do. Null if the ledger was read.
    pub not_recorded: Option<String>,
}

impl GapsView {
    /// Returns the number of records that are known to be missing.
    pub fn missing(&self) -> u64 {
        self.gaps.iter().filter_map(|gap| gap.missing).fold(0, u64::saturating_add)
    }

    /// Returns the number of gaps that may have lost records which [`GapsView::missing`] does not count.
    pub fn unknown_gaps(&self) -> usize {
        let is_uncounted = |gap: &&GapView| {
            let records = gap.records.as_deref().map(GapRecords::parse);
            matches!(records, Some(GapRecords::Unknown | GapRecords::Missing)) && gap.missing.is_none()
        };
        // Gaps that follow one another directly get one outcome, when the last of them ends.
        let mut undecided = self.gaps.iter().rev().take_while(|gap| gap.records.is_none());
        let has_outage = undecided.any(|gap| gap.kind != GapKind::Stopped.as_str());
        self.gaps.iter().filter(is_uncounted).count() + usize::from(has_outage)
    }
}
