//! Deletes a record that cannot be decoded, and keeps the records that depend on it consistent.

use tenure_control::{
    catalog::CatalogSync,
    cluster_state::{ClusterState, Fact, UnreadableRecord},
};
use tenure_document::id::FlowId;
use tenure_store::{Snapshot, Txn};

use super::{KeyKind, as_seen, encode, keys};

/// Builds the transaction that deletes `record`, unless it has been written since. `inboxes` is a snapshot of the keys
/// under [`keys::INBOXES`].
pub fn discard(state: &ClusterState, record: &UnreadableRecord, inboxes: &Snapshot) -> Txn {
    let key = record.key.as_str();
    let txn = Txn::new().guard(as_seen(key.into(), Some(record.modified)));
    match &record.absence {
        // The holder stops when its order disappears, as it does after a failover.
        Fact::Flow(id, _) => release(delete_orders(txn.delete(key), id, inboxes), id, state),
        Fact::Assignment(id, _) => delete_orders(txn.delete(key), id, inboxes),
        Fact::Catalog(name, _) => txn.delete(key).delete(keys::sync(name)),
        // A catalog without a sync record is never read.
        Fact::Sync(..) => txn.put(key, encode(&CatalogSync::default())),
        Fact::Node(..)
        | Fact::Cordon(..)
        | Fact::StopRecord(..)
        | Fact::Leadership(_)
        | Fact::Cluster(_)
        | Fact::Sealing(_)
        | Fact::Holds(_)
        | Fact::Revocations(_)
        | Fact::Gateway(..)
        | Fact::Unreadable(_) => txn.delete(key),
    }
}

/// Returns the lineage that must be exceeded before the record `key` is discarded. A flow without an assignment starts
/// again at its first epoch, so the sink's fence would otherwise reject its token.
pub fn lineage_to_exceed(state: &ClusterState, key: &str) -> Option<u64> {
    let record = state.unreadable.iter().find(|record| record.key == key)?;
    state.cluster.as_ref().filter(|_| matches!(record.absence, Fact::Assignment(..))).map(|it| it.value.lineage)
}

fn delete_orders(txn: Txn, id: &FlowId, inboxes: &Snapshot) -> Txn {
    let is_of_flow = |key: &str| matches!(keys::parse(key), Some(KeyKind::Order(_, flow)) if flow == *id);
    inboxes.entries.iter().filter(|entry| is_of_flow(&entry.key)).fold(txn, |txn, entry| txn.delete(entry.key.clone()))
}

fn release(txn: Txn, id: &FlowId, state: &ClusterState) -> Txn {
    let Some(assignment) = state.assignments.get(id) else { return txn };
    txn.guard(as_seen(keys::assignment(id), Some(assignment.modified)))
        .put(keys::assignment(id), encode(&assignment.value.lost().with_second(None)))
}
