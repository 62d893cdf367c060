//! Checks whether a node is a full member of its cluster. This is the part of readiness that does not depend on flows.

use tenure_control::session::Standing;

use super::{node::NodeHandle, store_engine::StoreEngine};
use crate::backend::NotReady;

/// Succeeds if all of the following hold:
///
/// - The node has a live session.
/// - The node has become a Raft voter, if it should be one.
/// - No `--join` address has turned out to belong to another cluster.
pub fn check(node: &NodeHandle, engine: &dyn StoreEngine) -> Result<(), NotReady> {
    if let Some(address) = engine.other_cluster() {
        return Err(NotReady(format!(
            "the --join address {address} belongs to another cluster; see `tenure cluster status`"
        )));
    }
    if let Some(why) = node.reason_to_stay_out() {
        return Err(NotReady(why));
    }
    let standing = node.status().borrow().standing;
    let why = match standing {
        Standing::Live => return engine.vote_pending().map(NotReady).map_or(Ok(()), Err),
        Standing::Unconfirmed => "the store has not confirmed this node's session recently",
        Standing::Lost => "this node has no session",
    };
    Err(NotReady(engine.last_error().map_or_else(|| why.to_owned(), |error| format!("{why}: {error}"))))
}
