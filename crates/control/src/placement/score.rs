//! Ranks the nodes that could take a flow.

/// How well a node suits a flow. Scores are compared field by field, and lower is better. Hard constraints are not
/// included, because an ineligible node is never scored.
///
/// Keep `group` before `load`. [`Score::may_go_to`] relies on that order, and so does the search for the best node when
/// it stops early.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Score {
    /// The number of flows on the node that have the same `spread` value as the flow being placed.
    pub(crate) group: u32,
    /// The total weight of the flows on the node. The total is not divided by the node's capacity, because capacity is
    /// only an upper limit and most nodes do not set one.
    pub(crate) load: u64,
    /// The node's index, which follows name order. It breaks ties the same way on every machine.
    pub(crate) node: u32,
}

impl Score {
    /// Returns true if a flow may move from this node to `other` purely to balance load. The move must not worsen a
    /// criterion that has higher priority than `load`.
    pub(crate) fn may_go_to(self, other: Score) -> bool {
        // Destructure every field, so that a new criterion does not compile until it is handled here.
        let Score { group, load: _, node: _ } = self;
        // If the flow does not set `spread`, `group` is 0 in both scores, so the move is always allowed.
        other.group < group.max(1)
    }
}
