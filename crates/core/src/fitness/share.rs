//! Decides whether the checks that fail on a node affect only a small share of the flows.

use std::collections::BTreeMap;

use super::{MAX_FAILURES, Needs};

/// Failures are minor if they affect at most one in this many flows.
const MIN_FLOWS_PER_AFFECTED: u64 = 4;

/// The number of flows with each [`Needs`], in a sample of the flows that a node could be assigned.
#[derive(Debug, Default)]
pub(super) struct GroupSizes {
    sizes: BTreeMap<Needs, u64>,
    total: u64,
    /// The number of flows in the groups that a node checks at startup, which are the largest.
    checked_at_start: u64,
}

impl GroupSizes {
    pub(super) fn of(flows: impl Iterator<Item = Needs>) -> GroupSizes {
        let mut sizes: BTreeMap<Needs, u64> = BTreeMap::new();
        flows.for_each(|needs| *sizes.entry(needs).or_default() += 1);
        let mut ascending: Vec<u64> = sizes.values().copied().collect();
        ascending.sort_unstable();
        let checked_at_start = ascending.iter().rev().take(MAX_FAILURES).sum();
        GroupSizes { sizes, total: ascending.iter().sum(), checked_at_start }
    }

    /// Returns true if these failures together affect a small share of the flows. Each failure comes with whether it
    /// was found at startup. Such a failure is compared only with the flows that were checked then, because the other
    /// flows are just as likely to fail.
    pub(super) fn are_minor(&self, failures: impl Iterator<Item = (Needs, bool)>) -> bool {
        let (mut count, mut affected) = (0, 0);
        for (needs, is_from_start) in failures {
            // Both kinds of share get the denominator `total * checked_at_start`.
            let scale = if is_from_start { self.total } else { self.checked_at_start };
            affected += self.sizes.get(&needs).copied().unwrap_or(0) * scale;
            count += 1;
        }
        // At the limit, the node cannot find out how many more checks would fail.
        count < MAX_FAILURES
            && self.total > 0
            && affected * MIN_FLOWS_PER_AFFECTED <= self.total * self.checked_at_start
    }
}
