//! Records which flows and catalogs the store's database has lost.
//!
//! After a loss, every server that was running compares its own copy of the records with what is left in the store. The
//! total number of lost records, which operators see, is kept in the cluster record.
//!
//! Each loss also has a *marker* record. It holds the counts so far, and whether the lost records are being written
//! back. The marker is kept after an operator acknowledges the loss. Otherwise a slow server could report the same loss
//! again, or write back flows that have since been removed.

use serde::{Deserialize, Serialize};
use tenure_core::record::{ClusterRecord, Loss};
use tenure_store::{Entry, Guard, Key, Snapshot, Txn};

use super::{
    Undecodable, as_seen, core_revision, encode,
    export::{self, decoded, entry},
    keys,
};

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Marker {
    /// The highest revision of any flow or catalog that the servers have compared with the store so far. A server whose
    /// copy is no newer than this has nothing to add.
    revision: u64,
    flows: u64,
    catalogs: u64,
    /// Whether the store lost all of its data.
    is_emptied: bool,
    is_restoring: bool,
    /// Whether the total in the cluster record includes an earlier loss that has not been restored or acknowledged.
    follows_unrestored: bool,
}

/// The actions that a server must take after the store has lost data.
pub struct LossPlan {
    /// The transaction that records the loss, or `None` if another server has already recorded it.
    pub txn: Option<Txn>,
    /// How many flows are missing or differ.
    pub flows: u64,
    /// How many catalogs are missing or differ.
    pub catalogs: u64,
    /// Whether the store lost all of its data and no server has finished writing the records back.
    pub needs_write_back: bool,
}

/// The prefixes to read for [`plan`].
pub fn prefixes() -> Vec<Key> {
    [keys::CLUSTER, keys::LOSSES, keys::CATALOGS, keys::FLOWS].map(Into::into).into()
}

/// Compares a server's copy of the records from before a loss with the store's current contents, and returns what the
/// server must do.
///
/// # Errors
/// A cluster record or the marker is missing or unreadable.
pub fn plan(before: &Snapshot, now: &Snapshot) -> Result<LossPlan, Undecodable> {
    let ((_, former), (stored, cluster)) = (cluster_of(before)?, cluster_of(now)?);
    let key = keys::loss(&former);
    let seen: Option<Marker> = export::record(now, &key)?;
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
    // If the old cluster record was lost too, carry over any unacknowledged loss that it held.
    let total = cluster.loss.or(former.loss.filter(|_| !is_same_cluster && seen.is_none()));
    let seen = seen.unwrap_or_else(|| Marker {
        // A different cluster ID means that the old cluster record was lost and recovery created a new one, at a
        // revision above all earlier ones. The store then counts as emptied even if it contains flows, because they
        // must have been applied after the loss.
        is_emptied: !is_same_cluster && (stored.created > before.at || documents(now).next().is_none()),
        follows_unrestored: total.is_some_and(|loss| !loss.is_restored),
        ..Marker::default()
    });
    let count = |prefix: &str| {
        let lost = under(before, prefix).filter(|it| seen.is_emptied || !survives(it, before, now));
        // These records have reappeared because their deletion was lost.
        let revived = under(now, prefix).filter(|it| it.created <= before.at && entry(before, &it.key).is_none());
        (lost.count() + revived.filter(|_| is_same_cluster).count()) as u64
    };
    let (flows, catalogs) = (count(keys::FLOWS).max(seen.flows), count(keys::CATALOGS).max(seen.catalogs));
    let is_restoring = seen.is_emptied && flows + catalogs > 0;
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

/// Returns the transactions that write back the cordons and the sealing record, which an import does not restore. The
/// sealing record is written unchanged, so every cluster secret that could decrypt it still can. Each transaction is
/// rejected if its record already exists.
pub fn put_back(before: &Snapshot) -> Vec<Txn> {
    let put = |it: &Entry| Txn::new().guard(Guard::Absent(it.key.clone())).put(it.key.clone(), it.value.clone());
    under(before, keys::CORDONS).chain(entry(before, keys::SEALING)).map(put).collect()
}

/// Returns the transaction that marks a write-back as finished, or `None` if another server has already done so. `now`
/// must contain the cluster record and the markers.
///
/// # Errors
/// A cluster record or the marker is unreadable.
pub fn finish(before: &Snapshot, now: &Snapshot, is_complete: bool) -> Result<Option<Txn>, Undecodable> {
    let key = keys::loss(&cluster_of(before)?.1);
    let Some(marker) = export::record::<Marker>(now, &key)?.filter(|it| it.is_restoring) else { return Ok(None) };
    let (stored, cluster) = cluster_of(now)?;
    let is_restored = is_complete && !marker.follows_unrestored;
    let loss = cluster.loss.map(|loss| Loss { is_restored, ..loss });
    Ok(Some(put_loss(put_marker(now, key, &Marker { is_restoring: false, ..marker }), stored, cluster, loss)))
}

/// Returns the transaction that clears the loss from the cluster record, or `None` if no loss is recorded.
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

/// Returns whether a flow or catalog is unchanged after the loss. Comparing bytes is not enough, because recovery
/// rewrites flow records.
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
