//! Counts the rejected records that a sink has deleted because a flow had too many.
//!
//! Each sink deletes them in its own way and at its own time. The flow therefore compares how many records it has
//! rejected with how many the sink has.

/// A run that has rejected fewer records does not query its sink, because many flows reject a few.
pub const MIN_CHECKED_REJECTIONS: u64 = 100;

/// One count of the rejected records in a flow's sink.
#[derive(Clone, Copy, Debug)]
pub struct RejectedSample {
    /// The number of records that the sink has.
    pub kept: u64,
    /// The number of records that the run had rejected before the query.
    pub rejected_before: u64,
    /// The most that the run can have rejected when the query ended.
    pub rejected_after: u64,
}

/// Follows the rejected records of one run of a flow.
#[derive(Debug)]
pub struct DeletedRejections {
    limit: u64,
    /// A lower bound for the number of kept records minus the run's rejections, unless more were deleted since.
    surplus: Option<i128>,
    latest: Option<RejectedSample>,
}

impl DeletedRejections {
    /// The sink keeps `limit` records. `has_replayed` is true if the run itself has deleted some.
    pub fn new(limit: u64, has_replayed: bool) -> DeletedRejections {
        DeletedRejections { limit, surplus: (!has_replayed).then_some(0), latest: None }
    }

    /// True if the sink must have deleted records since the latest sample, or soon will, now that the run has `rejected`
    /// this many.
    pub fn is_over_limit(&self, rejected: u64) -> bool {
        let (kept, earlier) = self.latest.map_or((0, 0), |sample| (sample.kept, sample.rejected_before));
        rejected > earlier && kept.saturating_add(rejected - earlier) > self.limit
    }

    /// True if a further sample is needed.
    pub fn is_due(&self, rejected: u64) -> bool {
        self.latest.is_none() || self.is_over_limit(rejected)
    }

    /// Returns the number of records that the sink has deleted since the previous sample.
    pub fn observe(&mut self, sample: RejectedSample) -> u64 {
        let surplus = |rejected: u64| i128::from(sample.kept) - i128::from(rejected);
        let (lowest, highest) = (surplus(sample.rejected_after), surplus(sample.rejected_before));
        let earlier = self.surplus.unwrap_or(lowest);
        (self.surplus, self.latest) = (Some(earlier.clamp(lowest, highest)), Some(sample));
        // Below the limit, only a user deletes records.
        if sample.kept < self.limit { 0 } else { u64::try_from(earlier - highest).unwrap_or(0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the result for each sample, which has the kept records and the rejections before and after the query.
    fn deleted<const N: usize>(has_replayed: bool, samples: [(u64, u64, u64); N]) -> [u64; N] {
        let mut count = DeletedRejections::new(1_000, has_replayed);
        samples.map(|(kept, rejected_before, rejected_after)| {
            count.observe(RejectedSample { kept, rejected_before, rejected_after })
        })
    }

    #[test]
    fn each_deleted_record_is_counted_once() {
        assert_eq!(
            deleted(false, [(900, 100, 100), (1_050, 250, 250), (1_000, 400, 400), (1_000, 400, 400)]),
            [0, 0, 200, 0]
        );
        assert_eq!(deleted(false, [(1_000, 1_500, 1_500), (1_000, 1_600, 1_600)]), [500, 100]);
    }

    #[test]
    fn a_write_during_the_query_does_not_count_as_deleted() {
        assert_eq!(deleted(false, [(1_020, 100, 150), (1_020, 150, 150)]), [0, 0]);
        assert_eq!(deleted(false, [(100, 100, 150), (1_000, 1_200, 1_200)]), [0, 200]);
    }

    #[test]
    fn records_that_a_user_or_a_replay_has_deleted_are_not_counted() {
        assert_eq!(deleted(false, [(900, 100, 100), (300, 400, 400), (1_000, 1_110, 1_110)]), [0, 0, 10]);
        assert_eq!(deleted(true, [(1_000, 1_500, 1_500), (1_000, 1_600, 1_600)]), [0, 100]);
    }
}
