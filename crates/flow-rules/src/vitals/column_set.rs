//! A compact set of a flow's columns, for status reports.

use serde::{Deserialize, Serialize};

/// A set of a flow's columns, with one bit for each index. In a table with more than 64 columns, some share a bit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ColumnSet(pub u64);

impl ColumnSet {
    /// The set without any column.
    pub const NONE: ColumnSet = ColumnSet(0);
    /// The set of all columns.
    pub const ALL: ColumnSet = ColumnSet(u64::MAX);

    /// Returns the set of the columns with these indexes.
    pub fn of(indexes: impl IntoIterator<Item = usize>) -> ColumnSet {
        ColumnSet(indexes.into_iter().fold(0, |bits, index| bits | (1_u64 << (index % 64))))
    }

    /// True if the set has the column with this index.
    pub fn contains(self, index: usize) -> bool {
        self.0 & ColumnSet::of([index]).0 != 0
    }

    /// True if the set has no column.
    pub fn is_empty(&self) -> bool {
        *self == ColumnSet::NONE
    }
}
