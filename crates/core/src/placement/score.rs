//! How good a node is for a flow.

/// Lower is better, field by field. Hard constraints are no part of it: a node that may not have the flow is never scored.
/// [`Score::may_go_to`] and the early end of the layout's search rest on `group` coming before `load`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Score {
    /// How many flows of the same spread value it has.
    pub(crate) group: u32,
    /// The weight it carries. Absolute, not in proportion to its capacity: capacity is a limit,
    /// and most nodes have none.
    pub(crate) load: u64,
    /// Last, so that equal nodes are chosen the same way everywhere. Nodes are in name order.
    pub(crate) node: u32,
}

impl Score {
    /// True if a flow may leave its node for that one only to even out weight: what comes before weight must not suffer.
    pub(crate) fn may_go_to(self, other: Score) -> bool {
        // Named one by one, so that a new rule has to be decided here, too.
        let Score { group, load: _, node: _ } = self;
        // A flow without a group counts none, not even itself.
        other.group < group.max(1)
    }
}
