//! The format and the retention of rejected records.

use std::collections::HashMap;

use parking_lot::Mutex;
use tenure_codec::{
    record::{Rejected, RejectionStage, Rows, tap::Tap, text::readable},
    stored_error::{NOT_WAITING_PREFIXES, row_error},
};
use tenure_pipeline::committer::RejectedRow;

/// Number of records that a flow rejects between two cleanups. A cleanup deletes the flow's oldest rejected records.
const RECORDS_PER_CLEANUP: u32 = 1_000;

/// For each flow, the number of records rejected since the last cleanup of its old rejected records.
#[derive(Default)]
pub(crate) struct CleanupCounters(Mutex<HashMap<Box<str>, u32>>);

impl CleanupCounters {
    /// Counts one rejected record, and returns true if the flow's oldest rejected records should be deleted now. This
    /// happens once every `RECORDS_PER_CLEANUP` records. It also happens for the flow's first record, because this
    /// process does not know how many are already stored.
    pub(crate) fn count_and_check(&self, flow: &str) -> bool {
        let mut kept = self.0.lock();
        match kept.get_mut(flow) {
            Some(count) => {
                *count = (*count + 1) % RECORDS_PER_CLEANUP;
                *count == 0
            }
            None => kept.insert(flow.into(), 0).is_none(),
        }
    }
}

/// Converts a row that the table rejected into a rejected record, which keeps the row's original. Its `raw` is a JSON
/// object of the cells, or the only cell if that is the entire record. The record is also reported to `tap`.
pub(crate) fn rejected_record(columns: &[Box<str>], rows: &Rows, rejected: &RejectedRow, tap: &Tap) -> Rejected {
    let (error, raw) = (row_error(&rejected.error), readable(columns, rows.row(rejected.row).iter()));
    let record = Rejected::of_row(error, raw.as_bytes(), rows, rejected.row);
    if let Some(listener) = tap.listener() {
        listener.rejected_row(rejected.row, &record);
    }
    record
}

/// Returns the SQL for the columns `stage`, `original` and `context`. `has_details` is false for a table that still has
/// the columns of release 0.3.0.
pub(crate) fn detail_columns(has_details: bool) -> &'static str {
    if has_details { "stage, original, context" } else { "NULL AS stage, NULL AS original, NULL AS context" }
}

/// Returns the SQL condition for the rows of `tenure_rejected` that await a replay.
pub(crate) fn awaits_replay(has_details: bool) -> String {
    let differs = |prefix: &&str| format!("substr(error, 1, {}) <> '{prefix}'", prefix.len());
    let without_stage = Vec::from_iter(NOT_WAITING_PREFIXES.iter().map(differs)).join(" AND ");
    let stages = RejectionStage::WAITING.map(RejectionStage::as_str).join("', '");
    if has_details { format!("coalesce(stage IN ('{stages}'), {without_stage})") } else { without_stage }
}
