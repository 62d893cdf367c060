//! Decides whether rejected records explain missing rows.

use std::ops::RangeInclusive;

use super::{
    super::target::Sequence,
    tally::{Tally, size},
};
use serde_json::Value;

/// Once a flow has this many records in `tenure_rejected`, older ones may have been deleted. Release 0.1.0 kept no more
/// than this, and its nodes may still be writing to the sink.
const PRUNING_THRESHOLD: i64 = 1_000;

/// A flow's records in `tenure_rejected`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RejectedRecords {
    /// The number of records. The oldest ones may already have been deleted.
    pub count: i64,
    /// The number of records that were truncated and therefore cannot be parsed.
    pub cut: i64,
    /// The sequence numbers found in the records.
    pub numbers: Vec<i64>,
}

impl RejectedRecords {
    /// Returns whether the record at this position may be among the rejected ones. An unparsable record does not
    /// advance the position, so it must be a record whose row the table rejected. The number of such a record is known
    /// unless it was truncated.
    pub(super) fn may_hold(&self, position: i64) -> bool {
        self.cut > 0 || self.numbers.contains(&position)
    }

    /// Returns whether these records may be the entire contents of that many batches, each of which holds at least one
    /// record.
    pub(super) fn may_be_all(&self, batches: i64) -> bool {
        self.count > 0 && self.count >= batches.min(PRUNING_THRESHOLD)
    }

    /// Returns whether the rejected records can account for the missing numbers. Each missing number needs one record
    /// whose number is unknown.
    pub(super) fn may_explain(&self, left: &[&Tally]) -> bool {
        let needed = left.iter().map(|left| self.needed(left)).fold(0, i64::saturating_add);
        needed <= self.count - self.numbers.len() as i64
    }

    /// Returns how many missing numbers need a rejected record to explain them. Deleted records are older than the
    /// remaining ones, so every number above the lowest remaining one must be accounted for.
    fn needed(&self, left: &Tally) -> i64 {
        if self.count < PRUNING_THRESHOLD {
            return left.missing;
        }
        let Some(oldest) = self.numbers.iter().min().filter(|_| left.more_holes == 0) else { return 0 };
        let above = |hole: &RangeInclusive<i64>| size(&((*hole.start()).max(oldest + 1)..=*hole.end()));
        left.holes.iter().map(above).fold(0, i64::saturating_add)
    }
}

/// Extracts the sequence number from a rejected record, which is either a row as a JSON object keyed by column, or the
/// original record.
pub fn rejected_number(raw: &[u8], sequence: &Sequence) -> Option<i64> {
    let json: Value = serde_json::from_slice(raw).ok()?;
    let found = json.get(&sequence.column).or_else(|| json.pointer(sequence.pointer.as_deref()?))?;
    found.as_i64().or_else(|| found.as_str()?.parse().ok())
}
