//! Tracks which flows and catalogs the store's database has lost.
//!
//! After a data loss, every server that was running compares its own copy of the records with what is left in the
//! store. The total number of lost records is kept in the cluster record, and is shown to operators.
//!
//! Each loss also has its own store entry, called a *marker*. The marker counts the lost flows and catalogs found so
//! far, and shows whether they are being written back to the store. The marker is kept after an operator acknowledges
//! the loss. Otherwise a slow server could report the same loss again, or write back flows that have since been
//! removed.

use serde::{Deserialize, Serialize};
use tenure_control::store_entry::{ClusterRecord, Loss};
use tenure_store::{Entry, Guard, Key, Snapshot, Txn};

use super::{
    Undecodable, as_seen, core_revision, encode, export, keys, snapshot,
    snapshot::{decoded, entry},
};

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Marker {
    /// After a data loss, each server compares its own copy of the flows and catalogs with the store. This is the
    /// highest revision in any copy compared so far. A server whose copy is no newer has no further losses to report.
    revision: u64,
    flows: u64,
    catalogs: u64,
    /// Whether the store lost all of its data.
    is_emptied: bool,
    is_restoring: bool,
    /// Whether this data loss occurred before an earlier one had been restored or acknowledged. If so, the total in the
    /// cluster record includes both losses.
    follows_unrestored: bool,
}

/// The actions that a server must take after the store has lost data.
pub struct LossPlan {
    /// The transaction that records the loss, or `None` if another server has already recorded it.
    pub txn: Option<Txn>,
    /// The number of flows that the data loss removed or changed.
    pub flows: u64,
    /// The number of catalogs that the data loss removed or changed.
    pub catalogs: u64,
    /// Whether the store lost all of its data and no server has finished writing the records back.
    pub needs_write_back: bool,
}

/// The prefixes to read for [`plan`].
pub fn prefixes() -> Vec<Key> {
    [keys::CLUSTER, keys::LOSSES, keys::CATALOGS, keys::FLOWS, keys::CONTROL_PLANES].map(Into::into).into()
}

/// Determines what a server must do after the store has lost data. Compares `before`, the server's copy of the records
/// from before the loss, with `now`, the store's current contents.
///
/// # Errors
/// A cluster record or the loss marker is missing or unreadable.
pub fn plan(before: &Snapshot, now: &Snapshot) -> Result<LossPlan, Undecodable> {
    let ((_, former), (stored, cluster)) = (cluster_of(before)?, cluster_of(now)?);
    let key = keys::loss(&former);
    let seen: Option<Marker> = snapshot::record(now, &key)?;
    let revision = documents(before).map(|it| it.modified.0).max().unwrap_or(0);
    if let Some(seen) = seen.as_ref().filter(|seen| seen.revision >= revision) {
        return Ok(LossPlan {
            txn: None,
            flows: seen.flows,
            catalogs: seen.catalogs,
            needs_write_back: seen.is_restoring,
        });
    }
    let is_same_cluster = cluster.id == former.id;
    // The old cluster record may have listed an earlier data loss that no operator has acknowledged. If that record is
    // gone too, carry the earlier loss over to the new record.
    let total = cluster.loss.or(former.loss.filter(|_| !is_same_cluster && seen.is_none()));
    let seen = seen.unwrap_or_else(|| Marker {
        // A different cluster ID means that the old cluster record was lost and recovery created a new one. If that
        // happened at a later revision than this server's copy of the store, any flows now in the store were applied
        // after the loss. The store then counts as emptied even though it contains flows.
        is_emptied: !is_same_cluster && (stored.created > before.at || documents(now).next().is_none()),
        follows_unrestored: total.is_some_and(|loss| !loss.is_restored),
        ..Marker::default()
    });
    let count = |prefix: &str| {
        let lost = under(before, prefix).filter(|it| seen.is_emptied || !survives(it, before, now));
        // These store entries had been deleted, but have reappeared because the store lost the deletion.
        let revived = under(now, prefix).filter(|it| it.created <= before.at && entry(before, &it.key).is_none());
        (lost.count() + revived.filter(|_| is_same_cluster).count()) as u64
    };
    let (flows, catalogs) = (count(keys::FLOWS).max(seen.flows), count(keys::CATALOGS).max(seen.catalogs));
    let is_restoring = seen.is_emptied && (flows + catalogs > 0 || entry(before, keys::CONTROL_PLANES).is_some());
    let mut txn = put_marker(now, key, &Marker { revision, flows, catalogs, is_restoring, ..seen });
    if (flows, catalogs) != (seen.flows, seen.catalogs) {
        let total = total.unwrap_or_default();
        let loss = Loss {
            flows: total.flows + flows - seen.flows,
            catalogs: total.catalogs + catalogs - seen.catalogs,
            is_restored: false,
        };
        txn = put_loss(txn, stored, cluster, Some(loss));
    }
    Ok(LossPlan { txn: Some(txn), flows, catalogs, needs_write_back: is_restoring })
}

/// Returns true if the registrations of control planes differ from those before the data loss.
pub fn has_changed_control_planes(before: &Snapshot, now: &Snapshot) -> bool {
    let [before, now] = [before, now].map(|snapshot| entry(snapshot, keys::CONTROL_PLANES).map(|it| &it.value));
    before != now
}

/// Returns the transactions that write the cordons and the encryption keys back to the store, because an import does
/// not restore them. The keys are written unchanged, so the same cluster secrets can still decrypt them. Each
/// transaction is rejected if its store entry already exists.
pub fn put_back(before: &Snapshot) -> Vec<Txn> {
    let put = |it: &Entry| Txn::new().guard(Guard::Absent(it.key.clone())).put(it.key.clone(), it.value.clone());
    let keyrings = [keys::SEALING, keys::RECORD_KEYS].into_iter().filter_map(|key| entry(before, key));
    under(before, keys::CORDONS).chain(keyrings).map(put).collect()
}

/// Returns the transaction to commit after the lost records have been written back to the store. It marks the
/// write-back as finished. Returns `None` if another server has already marked it. `now` must contain the cluster
/// record and the loss markers (the entries under `loss/`).
///
/// # Errors
/// A cluster record or the loss marker is unreadable.
pub fn finish(before: &Snapshot, now: &Snapshot, is_complete: bool) -> Result<Option<Txn>, Undecodable> {
    let key = keys::loss(&cluster_of(before)?.1);
    let Some(marker) = snapshot::record::<Marker>(now, &key)?.filter(|it| it.is_restoring) else {
        return Ok(None);
    };
    let (stored, cluster) = cluster_of(now)?;
    let is_restored = is_complete && !marker.follows_unrestored;
    let loss = cluster.loss.map(|loss| Loss { is_restored, ..loss });
    Ok(Some(put_loss(put_marker(now, key, &Marker { is_restoring: false, ..marker }), stored, cluster, loss)))
}

/// Returns the transaction that acknowledges a data loss by clearing it from the cluster record. Returns `None` if no
/// data loss is recorded.
///
/// # Errors
/// The cluster record is missing or unreadable.
pub fn acknowledge(now: &Snapshot) -> Result<Option<Txn>, Undecodable> {
    let (stored, cluster) = cluster_of(now)?;
    Ok(cluster.loss.is_some().then(|| put_loss(Txn::new(), stored, cluster, None)))
}

fn cluster_of(snapshot: &Snapshot) -> Result<(&Entry, ClusterRecord), Undecodable> {
    let stored = entry(snapshot, keys::CLUSTER)
        .ok_or_else(|| Undecodable { why: "the cluster has not been bootstrapped yet".to_owned() })?;
    Ok((stored, decoded(stored)?))
}

fn under<'s>(snapshot: &'s Snapshot, prefix: &'s str) -> impl Iterator<Item = &'s Entry> {
    snapshot.entries.iter().filter(move |it| it.key.starts_with(prefix))
}

fn documents(snapshot: &Snapshot) -> impl Iterator<Item = &Entry> {
    under(snapshot, keys::CATALOGS).chain(under(snapshot, keys::FLOWS))
}

/// Returns whether a flow or catalog survived the store's data loss unchanged. If the stored bytes differ, the decoded
/// values are compared, because recovery rewrites the store entries of unchanged flows too.
fn survives(former: &Entry, before: &Snapshot, now: &Snapshot) -> bool {
    let Some(current) = entry(now, &former.key) else { return false };
    let is_same = || {
        let difference = if former.key.starts_with(keys::FLOWS) {
            export::flow_difference(&export::stored_flow(before, former)?, &export::stored_flow(now, current)?)
        } else {
            export::catalog_difference(&decoded(former)?, &decoded(current)?)
        };
        Ok::<_, Undecodable>(difference.is_none())
    };
    current.value == former.value || is_same() == Ok(true)
}

fn put_marker(now: &Snapshot, key: Key, marker: &Marker) -> Txn {
    let seen = entry(now, &key).map(|it| core_revision(it.modified));
    Txn::new().guard(as_seen(key.clone(), seen)).put(key, encode(marker))
}

fn put_loss(txn: Txn, stored: &Entry, cluster: ClusterRecord, loss: Option<Loss>) -> Txn {
    let txn = txn.guard(Guard::Unchanged(stored.key.clone(), stored.modified));
    txn.put(keys::CLUSTER, encode(&ClusterRecord { loss, ..cluster }))
}
