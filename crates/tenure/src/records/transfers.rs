//! What the coordinator's server writes about transfers that have ended.

use tenure_core::{cluster_state::ClusterState, transfer::retired};
use tenure_store::{Guard, TXN_OPS_MAX, Txn};

use super::{as_seen, keys, store_revision};

/// Removes some of those before the latest `kept`, each with all its records. Those outlive other flows, but the id of a
/// transfer does not come again.
pub fn retire(state: &ClusterState, kept: usize) -> Option<Txn> {
    let mut txn =
        Txn::new().guard(Guard::CreatedAt(keys::OFFICE.into(), store_revision(state.office.as_ref()?.created)));
    for it in retired(state, kept).into_iter().take(TXN_OPS_MAX / 4) {
        txn = txn.guard(as_seen(keys::flow(it.id), Some(it.flow.modified)));
        txn = [keys::flow, keys::assignment, keys::verdict, keys::checkpoint]
            .iter()
            .fold(txn, |txn, key| txn.delete(key(it.id)));
    }
    (!txn.ops.is_empty()).then_some(txn)
}
