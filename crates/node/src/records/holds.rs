//! Transactions on the cluster's holds, which suspend the flows that get certain labels.

use std::collections::BTreeMap;

use tenure_control::{
    cluster_state::ClusterState,
    store_entry::{
        Flow,
        holds::{Hold, Holds, MAX_HOLD_LABEL_BYTES, MAX_HOLDS},
    },
};
use tenure_store::{Guard, Snapshot, Txn};

use super::{as_seen, core_revision, encode, keys, snapshot};
use crate::backend::BackendError;

/// Returns `new`, suspended if a hold requires that. `old` is the flow's stored record. The commit must have
/// [`guard`], so that no flow slips past a hold that is being placed.
pub fn applied_to(state: &ClusterState, old: Option<&Flow>, new: Flow, now_ms: i64) -> Flow {
    match &state.holds {
        Some(holds) => holds.value.apply(old, new, now_ms),
        None => new,
    }
}

/// Returns a guard that holds while the holds are those in `state`.
pub fn guard(state: &ClusterState) -> Guard {
    as_seen(keys::HOLDS.into(), state.holds.as_ref().map(|holds| holds.modified))
}

/// Places a hold. The transaction writes nothing if the hold exists.
///
/// # Errors
/// Fails if the hold exceeds a limit.
pub fn placed(state: &ClusterState, hold: &Hold) -> Result<Txn, BackendError> {
    added(current(state), std::slice::from_ref(hold), guard(state))
}

/// Releases the hold with exactly these labels. The transaction writes nothing if there is none.
pub fn released(state: &ClusterState, labels: &BTreeMap<String, String>) -> Txn {
    let (mut holds, txn) = (current(state), Txn::new().guard(guard(state)));
    let Some(index) = holds.holds.iter().position(|hold| hold.labels == *labels) else { return txn };
    holds.holds.remove(index);
    txn.put(keys::HOLDS, encode(&holds))
}

/// Adds the holds of an export to those in `target`, a snapshot of their key.
///
/// # Errors
/// Fails if the stored holds cannot be read, or if a limit is exceeded.
pub fn imported(target: &Snapshot, holds: &[Hold]) -> Result<Txn, BackendError> {
    let seen = snapshot::entry(target, keys::HOLDS).map(|entry| core_revision(entry.modified));
    added(snapshot::record(target, keys::HOLDS)?.unwrap_or_default(), holds, as_seen(keys::HOLDS.into(), seen))
}

fn current(state: &ClusterState) -> Holds {
    state.holds.as_ref().map(|holds| holds.value.clone()).unwrap_or_default()
}

fn added(mut holds: Holds, more: &[Hold], guard: Guard) -> Result<Txn, BackendError> {
    let mut is_changed = false;
    for hold in more {
        let bytes: usize = hold.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        if !(1..=MAX_HOLD_LABEL_BYTES).contains(&bytes) {
            return Err(BackendError::Invalid(format!(
                "the labels of a hold must have 1 to {MAX_HOLD_LABEL_BYTES} bytes"
            )));
        }
        is_changed |= holds.add(hold.clone());
    }
    if holds.holds.len() > MAX_HOLDS {
        return Err(BackendError::WrongState(format!(
            "a cluster can have at most {MAX_HOLDS} holds; list them with `tenure flow holds`, and release some with \
             `tenure flow resume --label`"
        )));
    }
    let txn = Txn::new().guard(guard);
    Ok(if is_changed { txn.put(keys::HOLDS, encode(&holds)) } else { txn })
}
