//! Counts the batches of the flows with `commits: packed`. Such a flow falls back to ordinary commits if it cannot pack
//! them, so a run could otherwise pass without testing packed commits.

use std::collections::BTreeSet;

use tenure_sim::event::Event;

use crate::{sink::FenceChange, testbed::Testbed};

/// The batches of the flows that have the option.
#[derive(Clone, Copy, Default)]
pub(crate) struct PackedCounts {
    /// The number of all their batches.
    pub(crate) batches: usize,
    /// The number of batches that were packed.
    pub(crate) packed: usize,
}

impl PackedCounts {
    pub(crate) fn of(bed: &Testbed, changes: &[FenceChange]) -> PackedCounts {
        let flows: BTreeSet<&str> =
            bed.flows().filter(|(feed, _)| bed.is_packed(*feed)).map(|(_, name)| name).collect();
        let is_counted = |change: &&FenceChange| {
            let Event::Committed { flow, .. } = &change.event else { return false };
            flows.contains(flow.as_str())
        };
        let batches = || changes.iter().filter(is_counted);
        PackedCounts { batches: batches().count(), packed: batches().filter(|change| change.is_packed).count() }
    }

    /// Returns whether most batches were packed. The first batch after a claim or a failed commit never is.
    pub(crate) fn is_enough(self) -> bool {
        self.packed * 2 > self.batches
    }
}
