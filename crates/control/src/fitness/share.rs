//! Decides whether the checks that fail on a node affect only a small share of the flows.

use std::collections::BTreeMap;

use super::{MAX_FAILURES, Needs};

/// Failures are minor if they affect at most one in this many flows.
pub(super) const MIN_FLOWS_PER_AFFECTED: u64 = 4;

/// The number of flows with each [`Needs`], in a sample of the flows that a node could be assigned.
#[derive(Debug)]
pub(super) struct GroupSizes {
    sizes: BTreeMap<Needs, u64>,
    total: u64,
    /// The number of flows outside the groups that a node checks at startup, which are the largest.
    unchecked: u64,
}

impl GroupSizes {
    /// Counts the flows. A flow without needs belongs to no group.
    pub(super) fn of(flows: impl Iterator<Item = Option<Needs>>) -> GroupSizes {
        let (mut sizes, mut total) = (BTreeMap::<Needs, u64>::new(), 0);
        flows.inspect(|_| total += 1).flatten().for_each(|needs| *sizes.entry(needs).or_default() += 1);
        let mut ascending: Vec<u64> = sizes.values().copied().collect();
        ascending.sort_unstable();
        let unchecked = ascending.iter().rev().skip(MAX_FAILURES).sum();
        GroupSizes { sizes, total, unchecked }
    }

    /// Returns true if these failures together affect a small share of the flows. Each failure comes with whether it
    /// was found at startup. The groups that were not checked then are assumed to fail as often as those that were. The
    /// size of a failed group says nothing about other groups, so it counts only once.
    pub(super) fn are_minor(&self, failures: impl Iterator<Item = (Needs, bool)>) -> bool {
        let (mut count, mut affected) = (0, 0);
        for (needs, is_from_start) in failures {
            let estimated = if is_from_start { self.unchecked / MAX_FAILURES as u64 } else { 0 };
            affected += self.sizes.get(&needs).copied().unwrap_or(0) + estimated;
            count += 1;
        }
        // At the limit, the node cannot find out how many more checks would fail.
        count < MAX_FAILURES && self.total > 0 && affected * MIN_FLOWS_PER_AFFECTED <= self.total
    }
}
