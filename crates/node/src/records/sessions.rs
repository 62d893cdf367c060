//! Opens a node's session and updates its node record.

use std::{sync::Arc, time::Duration};

use tenure_control::{
    admission::reason_to_stay_out,
    cluster_state::{ClusterState, Stored},
    failure_detector::Incarnation,
    fitness::SelfCheck,
    store_entry::Node,
};
use tenure_document::id::{NodeName, SessionId};
use tenure_store::{Committed, Guard, LeaseId, Revision, Snapshot, Store, Txn, Unavailable};

use super::{KeyKind, decode, encode, keys, snapshot::record, store_revision};

/// The outcome of an attempt to open a session.
#[derive(Debug)]
pub enum Opened {
    /// The session is open.
    Open {
        /// The session's ID.
        session: SessionId,
        /// The lease that backs the session.
        lease: LeaseId,
    },
    /// Another process has a session under the same node name. That session must end first.
    InUse {
        /// The node record of the other process.
        by: Box<Node>,
    },
    /// The cluster has a node whose release is too old. The text names that node and the upgrade path.
    StaysOut(String),
    /// The session cannot be opened at the moment, for the given reason.
    Unavailable(String),
}

/// Opens a session for `node`.
///
/// An existing session with the same node name normally has to expire first. It is replaced immediately if it has the
/// same boot ID and data directory. This is safe because the caller holds the lock on that directory, so the previous
/// process must have exited.
///
/// Only the first session of a process (`is_first`) waits for nodes of a release that is too old. Otherwise one such
/// node, started by mistake, would lock out every node that loses its session.
pub async fn open(store: &dyn Store, name: &NodeName, node: &Node, ttl: Duration, is_first: bool) -> Opened {
    match try_open(store, name, node, ttl, is_first).await {
        Ok(opened) => opened,
        Err(unavailable) => Opened::Unavailable(unavailable.why),
    }
}

async fn try_open(
    store: &dyn Store,
    name: &NodeName,
    node: &Node,
    ttl: Duration,
    is_first: bool,
) -> Result<Opened, Unavailable> {
    let key = keys::node(name);
    let nodes = store.read(vec![if is_first { keys::NODES.into() } else { key.clone() }]).await?;
    let former: Option<Node> = record(&nodes, &key).map_err(|error| Unavailable { why: error.why })?;
    if let Some(theirs) = &former
        && !is_former_self(theirs, node)
    {
        return Ok(Opened::InUse { by: Box::new(theirs.clone()) });
    }
    if is_first && let Some(why) = old_node_beside(name, &nodes) {
        return Ok(Opened::StaysOut(why));
    }
    // Get the new lease before ending the old session, to keep the gap between the two sessions short. During that gap
    // the node is not a cluster member, and its flows may be reassigned.
    let lease = store.grant(ttl).await?;
    if let Some(theirs) = &former {
        // Revoke the old lease. This deletes the node's store entry, and its leadership entry if it was the
        // coordinator, in one commit. Overwriting the node's entry would not give it a new session ID, because the ID
        // is the entry's creation revision.
        match store.revoke(LeaseId(theirs.lease)).await {
            Committed::Done(_) => (),
            Committed::Refused(guard) => {
                return Ok(Opened::Unavailable(format!(
                    "cannot end this node's previous session, because the store's condition {guard} no longer holds"
                )));
            }
            Committed::Unavailable(u) => return Err(u),
            Committed::Unknown(why) => return Ok(Opened::Unavailable(why)),
        }
    }
    let node = Node { lease: lease.0, ..node.clone() };
    let txn = Txn::new().guard(Guard::Absent(key.clone())).put_leased(key, encode(&node), lease);
    match store.commit(txn).await {
        Committed::Done(at) => Ok(Opened::Open { session: SessionId(at.0), lease }),
        Committed::Refused(_) => {
            Ok(Opened::Unavailable("another process has just registered the same node name".to_owned()))
        }
        Committed::Unavailable(u) => Err(u),
        // It is safe to retry even if the node's entry was written. The entry either expires with its lease or is
        // replaced by the next attempt.
        Committed::Unknown(why) => Ok(Opened::Unavailable(why)),
    }
}

/// Returns whether the store entry `theirs` was left by an earlier session of this node. That is true in two cases:
///
/// - This process wrote the entry.
/// - Another process wrote it since the machine last booted, and used the data directory that the caller has now
///   locked.
fn is_former_self(theirs: &Node, node: &Node) -> bool {
    theirs.holder == node.holder
        || (!node.boot.is_empty() && theirs.boot == node.boot && theirs.data_dir_id == node.data_dir_id)
}

/// Applies [`reason_to_stay_out`] to the records of all nodes other than `me`.
fn old_node_beside(me: &NodeName, nodes: &Snapshot) -> Option<String> {
    let others = nodes.entries.iter().filter_map(|entry| match keys::parse(&entry.key) {
        Some(KeyKind::Node(name)) if name != *me => Some((name, decode::<Node>(&entry.value).ok()?.version)),
        _ => None,
    });
    let others: Vec<(NodeName, String)> = others.collect();
    reason_to_stay_out(others.iter().map(|(name, version)| (name, version.as_str())))
}

/// Marks the node as leaving in its record.
pub async fn mark_leaving(
    store: &dyn Store,
    name: &NodeName,
    session: SessionId,
    node: &Node,
    lease: LeaseId,
) -> Committed {
    let key = keys::node(name);
    let node = Node { leaving: true, lease: lease.0, ..node.clone() };
    let txn =
        Txn::new().guard(Guard::CreatedAt(key.clone(), Revision(session.0))).put_leased(key, encode(&node), lease);
    store.commit(txn).await
}

/// Builds the transaction that stores a node's self-check results and build features.
///
/// It succeeds only if the node's store entry has not
/// changed since `seen` was read.
pub fn put_self_check(name: &NodeName, seen: &Stored<Arc<Node>>, self_check: Option<SelfCheck>) -> Txn {
    let (key, record) = (keys::node(name), Node { self_check, ..Node::clone(&seen.value) });
    let unchanged = Guard::Unchanged(key.clone(), store_revision(seen.modified));
    Txn::new().guard(unchanged).put_leased(key, encode(&record), LeaseId(record.lease))
}

/// Builds the transaction that sets or clears a node's `suspected` flag. Returns `None` if there is nothing to change
/// or the session has ended.
///
/// A suspected node keeps its lease, so its strict flows do not move until the lease expires. If the node is the
/// coordinator, it loses its leadership in the same commit and can no longer write as coordinator.
pub fn suspect(incarnation: &Incarnation, suspected: bool, cluster_state: &ClusterState) -> Option<Txn> {
    let is_coordinator = suspected && cluster_state.is_coordinator(&incarnation.node);
    let node = cluster_state.incarnation(&incarnation.node, incarnation.session)?;
    if node.value.suspected == suspected && !is_coordinator {
        return None;
    }
    let (key, lease) = (keys::node(&incarnation.node), LeaseId(node.value.lease));
    let record = Node { suspected, ..Node::clone(&node.value) };
    let unchanged = Guard::Unchanged(key.clone(), store_revision(node.modified));
    let txn = Txn::new().guard(unchanged).put_leased(key, encode(&record), lease);
    Some(match cluster_state.leadership.as_ref().filter(|_| is_coordinator) {
        // Delete the leadership entry instead of overwriting it, so that the coordinator can no longer write. Its
        // writes are conditional on the entry's creation revision, which overwriting would not change.
        Some(leadership) => txn
            .guard(Guard::CreatedAt(keys::LEADERSHIP.into(), store_revision(leadership.created)))
            .delete(keys::LEADERSHIP),
        None => txn,
    })
}
