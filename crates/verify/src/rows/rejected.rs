//! Decides whether rejected records explain missing rows.

use std::ops::RangeInclusive;

use serde_json::Value;

use super::tally::{Tally, size};
use crate::target::Sequence;

/// If a flow has at least this number of records in `tenure_rejected`, its older records may have been deleted. Release
/// 0.1.0 keeps only this number of rejected records per flow, and nodes of that release may still be writing to the
/// sink.
const PRUNING_THRESHOLD: i64 = 1_000;

/// A flow's records in `tenure_rejected`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RejectedRecords {
    /// The number of records. The oldest ones may already have been deleted.
    pub count: i64,
    /// The number of records that were truncated and therefore cannot be parsed.
    pub cut: i64,
    /// The number of entries that record a loss at a broker. They are included in `count`.
    pub losses: i64,
    /// The sequence numbers found in the records.
    pub numbers: Vec<i64>,
}

impl RejectedRecords {
    /// Returns whether the record at `position` may have been rejected. `position` comes from the flow's fence row.
    ///
    /// The record advanced the position, so the codec parsed it, and only the sink's table could have rejected it. In
    /// that case `numbers` contains the record's sequence number, unless the saved copy of the record was truncated.
    /// If `are_opaque` is true, any record whose number could not be read may be the one.
    pub(super) fn may_hold(&self, position: i64, are_opaque: bool) -> bool {
        self.cut > 0 || are_opaque && self.count > self.numbers.len() as i64 || self.numbers.contains(&position)
    }

    /// Returns true if it is possible that all of the flow's records were rejected. That requires at least one rejected
    /// record per committed batch. `batches` is the number of committed batches.
    pub(super) fn may_be_all(&self, batches: i64) -> bool {
        self.count > 0 && self.count >= batches.min(PRUNING_THRESHOLD)
    }

    /// Returns whether the rejected records can account for the missing sequence numbers. Each missing number must be
    /// matched by one rejected record whose own number could not be read.
    pub(super) fn may_explain(&self, left: &[&Tally]) -> bool {
        let needed = left.iter().map(|left| self.needed(left)).fold(0, i64::saturating_add);
        needed <= self.count - self.losses - self.numbers.len() as i64
    }

    /// Returns how many of the missing sequence numbers must be explained by a rejected record. If old rejected records
    /// may have been deleted, the count excludes numbers below that of the oldest remaining record. Those numbers may
    /// belong to the deleted records.
    fn needed(&self, left: &Tally) -> i64 {
        if self.count < PRUNING_THRESHOLD {
            return left.missing;
        }
        let Some(oldest) = self.numbers.iter().min().filter(|_| left.more_holes == 0) else { return 0 };
        let above = |hole: &RangeInclusive<i64>| size(&((*hole.start()).max(oldest + 1)..=*hole.end()));
        left.holes.iter().map(above).fold(0, i64::saturating_add)
    }
}

/// Extracts the sequence number from a rejected record. `raw` is either the original record, or the rejected row as a
/// JSON object keyed by column name.
pub fn rejected_number(raw: &[u8], sequence: &Sequence) -> Option<i64> {
    let json: Value = serde_json::from_slice(raw).ok()?;
    let found = json.get(&sequence.column).or_else(|| json.pointer(sequence.pointer.as_deref()?))?;
    found.as_i64().or_else(|| found.as_str()?.parse().ok())
}
