//! The placement settings that an operator can configure.

/// The placement policy. The defaults suit any cluster, and no setting can override a hard constraint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Policy {
    /// Whether to move running flows to balance weight and spread. If false, a flow only moves when it must: its node
    /// is draining, shutting down or no longer suitable, or an operator requested the move.
    pub rebalance: bool,
    /// The difference in weight between the fullest and the emptiest node that is tolerated without rebalancing. With
    /// zero, any move that narrows the gap is made.
    pub slack: u64,
}

impl Default for Policy {
    fn default() -> Policy {
        Policy { rebalance: true, slack: 0 }
    }
}
