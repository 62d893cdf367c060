//! Ranks the nodes that could take a flow.

/// How well a node suits a flow. Scores compare field by field, and lower is better. Hard constraints are not included,
/// because an ineligible node is never scored. [`Score::may_go_to`] and the early exit in the layout's search both rely
/// on `group` coming before `load`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Score {
    /// The number of flows with the same spread value on the node.
    pub(crate) group: u32,
    /// The total weight on the node. It is absolute rather than relative to capacity, because capacity is only a limit
    /// and most nodes have none.
    pub(crate) load: u64,
    /// The node's index, which follows name order. It breaks ties the same way on every machine.
    pub(crate) node: u32,
}

impl Score {
    /// Returns true if a flow may move from this node to `other` just to balance weight. The move must not worsen any
    /// criterion that ranks above weight.
    pub(crate) fn may_go_to(self, other: Score) -> bool {
        // Destructure every field, so that a new criterion does not compile until it is handled here.
        let Score { group, load: _, node: _ } = self;
        // For a flow without a spread group both counts are 0, and the move is always allowed.
        other.group < group.max(1)
    }
}
