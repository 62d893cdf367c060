//! Samples two properties of a flow's rows that are normal for some feeds, and harmful if an edit has caused them.

use serde::{Deserialize, Serialize};

use super::ColumnSet;

/// A time that differs from the clock by more than this many milliseconds, which is a year, counts as distant.
const MAX_NEAR_MILLIS: u64 = 366 * 24 * 60 * 60 * 1000;
/// The number of batches that are sampled at the start of a run. After those, one in this many is sampled.
const SAMPLED_BATCHES: u64 = 32;

/// What the samples have shown since the flow's pipeline was last changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Drift {
    /// Whether a row had a lower position than the one before it, or than the one from which the flow resumed.
    pub has_gone_back: bool,
    /// The columns in which a time was more than a year from the clock.
    pub sometimes_distant: ColumnSet,
    /// The columns in which all times were.
    pub always_distant: ColumnSet,
}

/// Collects a [`Drift`].
#[derive(Debug, Default)]
pub struct DriftWatch {
    has_gone_back: bool,
    batches: u32,
    near: ColumnSet,
    distant: ColumnSet,
}

impl Drift {
    /// The value for a flow whose positions rise, and whose times are recent.
    pub const NONE: Drift =
        Drift { has_gone_back: false, sometimes_distant: ColumnSet::NONE, always_distant: ColumnSet::NONE };

    /// True if this is [`Drift::NONE`].
    pub fn is_none(&self) -> bool {
        *self == Drift::NONE
    }
}

impl DriftWatch {
    /// Counts a batch with rows, and returns whether to sample it.
    pub fn takes_sample(&mut self) -> bool {
        self.batches = self.batches.wrapping_add(1);
        u64::from(self.batches) <= SAMPLED_BATCHES || u64::from(self.batches) % SAMPLED_BATCHES == 0
    }

    /// Notes a row whose position is lower than the previous one.
    pub fn note_lower_position(&mut self) {
        self.has_gone_back = true;
    }

    /// Notes the time in a column. Both times are in milliseconds since 1970.
    pub fn note_time(&mut self, column: usize, time: i64, clock: i64) {
        let columns = if time.abs_diff(clock) > MAX_NEAR_MILLIS { &mut self.distant } else { &mut self.near };
        columns.0 |= ColumnSet::of([column]).0;
    }

    pub(super) fn drift(&self) -> Drift {
        let DriftWatch { has_gone_back, near, distant, .. } = *self;
        Drift { has_gone_back, sometimes_distant: distant, always_distant: ColumnSet(distant.0 & !near.0) }
    }
}
