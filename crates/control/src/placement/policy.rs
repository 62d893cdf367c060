//! The placement settings that an operator can configure.

/// The placement policy. The defaults suit any cluster, and no setting can override a hard constraint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Policy {
    /// Whether to move running flows to even out the nodes' weights and the flows' `spread` groups. If false, a flow
    /// moves only if an operator requests it, or if its node is draining, shutting down or no longer suitable.
    pub rebalance: bool,
    /// Maximum difference in weight between the fullest and the emptiest node before flows are rebalanced. If this is
    /// zero, the planner makes every move that reduces the difference.
    pub slack: u64,
}

impl Default for Policy {
    fn default() -> Policy {
        Policy { rebalance: true, slack: 0 }
    }
}
