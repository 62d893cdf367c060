//! How an upstream derives positions from the numbers of its records, which are always 1, 2, 3 and so on.

/// The position of an outlier.
const FAR_AHEAD: u64 = 1_000_000_000;

/// The positions of a feed's records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Numbering {
    /// A record's position is its number.
    Consecutive,
    /// The upstream restarts after this record. It closes its connections, and counts from 1 again.
    RestartsAfter(u64),
    /// The position of this record is far ahead of all others.
    Outlier(u64),
    /// This many consecutive records share each position.
    Shared(u64),
}

impl Numbering {
    /// Returns the position of a record.
    pub fn position(self, record: u64) -> u64 {
        match self {
            Numbering::RestartsAfter(last) if record > last => record - last,
            Numbering::Outlier(outlier) if record == outlier => FAR_AHEAD,
            Numbering::Shared(count) => record.div_ceil(count),
            Numbering::Consecutive | Numbering::RestartsAfter(_) | Numbering::Outlier(_) => record,
        }
    }

    /// Returns the last record that a connection which resumes at `position` does not get. `newest` is the feed's newest
    /// record.
    pub(super) fn resume_after(self, position: u64, newest: u64) -> u64 {
        match self {
            Numbering::Consecutive => position,
            Numbering::RestartsAfter(last) if newest > last => (last + position).min(newest),
            Numbering::RestartsAfter(_) | Numbering::Outlier(_) => position.min(newest),
            // The client may have only some of the records at this position.
            Numbering::Shared(count) => position.saturating_sub(1) * count,
        }
    }

    /// Returns the last record of a connection that opens while `newest` is the feed's newest record.
    pub(super) fn last_of_connection(self, newest: u64) -> u64 {
        match self {
            Numbering::RestartsAfter(last) if newest <= last => last,
            _ => u64::MAX,
        }
    }
}
