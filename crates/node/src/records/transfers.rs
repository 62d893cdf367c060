//! The writes for transfers that no control plane requests: the registration of a gateway, and the cleanup.

use tenure_control::{
    cluster_state::ClusterState,
    transfer::{gateway::GatewayRecord, retired},
};
use tenure_document::id::{NodeName, SessionId};
use tenure_store::{Guard, LeaseId, MAX_TXN_OPS, Txn};

use super::{as_seen, encode, keys, store_revision};

/// Builds a transaction that writes the record of a server's gateway. Returns `None` if `state` does not show the
/// server's session.
pub fn put_gateway(state: &ClusterState, me: &NodeName, session: SessionId, record: GatewayRecord) -> Option<Txn> {
    let node = state.incarnation(me, session)?;
    let txn = Txn::new().guard(Guard::CreatedAt(keys::node(me), store_revision(node.created)));
    Some(txn.put_leased(keys::gateway(me), encode(&record), LeaseId(node.value.lease)))
}

/// Builds a transaction that deletes a batch of finished transfers with all their store records. The `kept` most recent
/// transfers are not deleted.
///
/// An ordinary flow keeps its assignment and stop record after removal, in case its ID is reused. A transfer's ID is
/// never reused, so its assignment and stop record are deleted too.
pub fn retire(state: &ClusterState, kept: usize) -> Option<Txn> {
    let mut txn =
        Txn::new().guard(Guard::CreatedAt(keys::LEADERSHIP.into(), store_revision(state.leadership.as_ref()?.created)));
    for it in retired(state, kept).into_iter().take(MAX_TXN_OPS / 4) {
        txn = txn.guard(as_seen(keys::flow(it.id), Some(it.flow.modified)));
        txn = [keys::flow, keys::assignment, keys::stop_record, keys::checkpoint]
            .iter()
            .fold(txn, |txn, key| txn.delete(key(it.id)));
    }
    (!txn.ops.is_empty()).then_some(txn)
}
