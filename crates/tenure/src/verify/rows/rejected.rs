//! What records that were kept aside explain.

use std::ops::RangeInclusive;

use super::{
    super::target::Sequence,
    tally::{Tally, size},
};
use serde_json::Value;

/// When there are so many records of a flow in `tenure_rejected`, older ones may have made way: release 0.1.0
/// kept no more, and its nodes may write here still.
const MAY_MAKE_WAY: i64 = 1_000;

/// A flow's records in `tenure_rejected`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RejectedRecords {
    /// How many are there; the oldest may have made way.
    pub count: i64,
    /// Of how many the end was cut off, so that nobody can read them.
    pub cut: i64,
    /// The numbers that were found in them.
    pub numbers: Vec<i64>,
}

impl RejectedRecords {
    /// True if the record of this position may be among them. A record that cannot be read at all moves
    /// no position, so it is one whose row the table refused; and of that only a cut one hides its number.
    pub(super) fn may_hold(&self, position: i64) -> bool {
        self.cut > 0 || self.numbers.contains(&position)
    }

    /// True if there may have been nothing else in so many batches: each holds a record at least.
    pub(super) fn may_be_all(&self, batches: i64) -> bool {
        self.count > 0 && self.count >= batches.min(MAY_MAKE_WAY)
    }

    /// True if these may be the missing numbers, each of which takes a record that tells no number.
    pub(super) fn may_explain(&self, left: &[&Tally]) -> bool {
        let needed = left.iter().map(|left| self.needed(left)).fold(0, i64::saturating_add);
        needed <= self.count - self.numbers.len() as i64
    }

    /// What made way for newer records is older than those that are there: above the least number of
    /// them, each must be accounted for.
    fn needed(&self, left: &Tally) -> i64 {
        if self.count < MAY_MAKE_WAY {
            return left.missing;
        }
        let Some(oldest) = self.numbers.iter().min().filter(|_| left.more_holes == 0) else { return 0 };
        let above = |hole: &RangeInclusive<i64>| size(&((*hole.start()).max(oldest + 1)..=*hole.end()));
        left.holes.iter().map(above).fold(0, i64::saturating_add)
    }
}

/// The number in a record that was kept aside: a row as JSON by its columns, or the record itself.
pub fn number_aside(raw: &[u8], sequence: &Sequence) -> Option<i64> {
    let json: Value = serde_json::from_slice(raw).ok()?;
    let found = json.get(&sequence.column).or_else(|| json.pointer(sequence.pointer.as_deref()?))?;
    found.as_i64().or_else(|| found.as_str()?.parse().ok())
}
