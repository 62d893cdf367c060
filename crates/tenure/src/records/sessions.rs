//! Opens a node's session and updates its node record.

use std::{sync::Arc, time::Duration};

use tenure_core::{
    cluster_state::{ClusterState, Stored},
    failure_detector::Incarnation,
    fitness::SelfCheck,
    id::{NodeName, SessionId},
    record::Node,
};
use tenure_store::{Committed, Entry, Guard, LeaseId, Revision, Store, Txn, Unavailable};

use super::{decode, encode, keys, store_revision};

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
    /// The session cannot be opened at the moment, for the given reason.
    Unavailable(String),
}

/// Opens a session for `node`.
///
/// If a session with the same node name exists, it is replaced immediately only if it has the same boot ID and data
/// directory. The caller holds the lock on that directory, which proves that the previous process is gone. In all other
/// cases, the existing session must expire first.
pub async fn open(store: &dyn Store, name: &NodeName, node: &Node, ttl: Duration) -> Opened {
    match try_open(store, name, node, ttl).await {
        Ok(opened) => opened,
        Err(unavailable) => Opened::Unavailable(unavailable.why),
    }
}

async fn try_open(store: &dyn Store, name: &NodeName, node: &Node, ttl: Duration) -> Result<Opened, Unavailable> {
    let key = keys::node(name);
    let former = current(store, name).await?;
    if let Some((_, theirs)) = &former
        && !is_former_self(theirs, node)
    {
        return Ok(Opened::InUse { by: Box::new(theirs.clone()) });
    }
    // Get the new lease first to keep the gap between the two sessions short. During that gap the node does not exist,
    // and its flows may be reassigned.
    let lease = store.grant(ttl).await?;
    if let Some((_, theirs)) = &former {
        // Revoking the old lease deletes the node record, and any coordinator leadership, in one commit. Overwriting
        // the record instead would keep its creation revision, which is the old session's ID.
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
        // If the record was written, it either expires with the lease or is taken over by our next attempt.
        Committed::Unknown(why) => Ok(Opened::Unavailable(why)),
    }
}

/// Returns whether the record was left by an earlier session of this same node. This is true if this process wrote the
/// record. It is also true if another process wrote it since the machine last booted, using the data directory that the
/// caller has now locked.
fn is_former_self(theirs: &Node, node: &Node) -> bool {
    theirs.holder == node.holder
        || (!node.boot.is_empty() && theirs.boot == node.boot && theirs.data_dir_id == node.data_dir_id)
}

/// Reads the node's current record from the store.
pub async fn current(store: &dyn Store, name: &NodeName) -> Result<Option<(Entry, Node)>, Unavailable> {
    let snapshot = store.read(vec![keys::node(name)]).await?;
    let entry = snapshot.entries.into_iter().find(|entry| entry.key == keys::node(name));
    match entry {
        None => Ok(None),
        Some(entry) => match decode(&entry.value) {
            Ok(node) => Ok(Some((entry, node))),
            Err(error) => Err(Unavailable { why: format!("cannot decode node/{name} in the store: {error}") }),
        },
    }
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

/// Writes the results of a node's self-checks to its record, provided that the record has not changed since it was
/// read.
pub fn put_self_check(name: &NodeName, seen: &Stored<Arc<Node>>, self_check: Option<SelfCheck>) -> Txn {
    let (key, record) = (keys::node(name), Node { self_check, ..Node::clone(&seen.value) });
    let unchanged = Guard::Unchanged(key.clone(), store_revision(seen.modified));
    Txn::new().guard(unchanged).put_leased(key, encode(&record), LeaseId(record.lease))
}

/// Sets or clears the `suspected` flag in a node's record. Returns `None` if there is nothing to change or the session
/// has ended.
///
/// The node keeps its lease, so its strict flows still do not move until the lease expires. If the suspected node is
/// the coordinator, it loses its leadership in the same commit and can no longer write as coordinator.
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
        // Delete the leadership record. Overwriting it would keep the creation revision, which the old coordinator uses
        // as proof of its leadership.
        Some(leadership) => txn
            .guard(Guard::CreatedAt(keys::LEADERSHIP.into(), store_revision(leadership.created)))
            .delete(keys::LEADERSHIP),
        None => txn,
    })
}
