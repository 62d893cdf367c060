//! The store entry that lists the revoked API tokens.

use tenure_control::store_entry::revocations::{MAX_REVOCATIONS, Revocations};
use tenure_store::{Snapshot, Txn};

use super::{Undecodable, as_seen, core_revision, encode, keys, snapshot};
use crate::backend::BackendError;

/// Returns the revocations in a snapshot that covers [`keys::REVOCATIONS`].
///
/// # Errors
/// Fails if the entry cannot be decoded.
pub fn stored(snapshot: &Snapshot) -> Result<Revocations, Undecodable> {
    Ok(snapshot::record(snapshot, keys::REVOCATIONS)?.unwrap_or_default())
}

/// Returns a transaction that replaces the revocations, provided that they are still as in the snapshot `seen`.
///
/// # Errors
/// Fails if there are too many revocations.
pub fn put(seen: &Snapshot, all: &Revocations) -> Result<Txn, BackendError> {
    let seen = snapshot::entry(seen, keys::REVOCATIONS).map(|entry| core_revision(entry.modified));
    let txn = Txn::new().guard(as_seen(keys::REVOCATIONS.into(), seen));
    match all.revocations.len() {
        0 => Ok(txn.delete(keys::REVOCATIONS)),
        1..=MAX_REVOCATIONS => Ok(txn.put(keys::REVOCATIONS, encode(all))),
        _ => Err(BackendError::WrongState(format!(
            "a cluster can revoke the tokens of at most {MAX_REVOCATIONS} names; list them with `tenure token \
             --revoked`, and remove those whose tokens have expired with `tenure token NAME --reinstate`"
        ))),
    }
}
