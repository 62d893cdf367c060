//! The store entry that holds the registrations of control planes.

use tenure_control::control_plane::registry::ControlPlaneRegistry;
use tenure_store::{Snapshot, Txn};

use super::{Undecodable, as_seen, core_revision, encode, keys, snapshot};

/// Returns the registrations in a snapshot that covers [`keys::CONTROL_PLANES`].
///
/// # Errors
/// Fails if the entry cannot be decoded.
pub fn registry(snapshot: &Snapshot) -> Result<ControlPlaneRegistry, Undecodable> {
    Ok(snapshot::record(snapshot, keys::CONTROL_PLANES)?.unwrap_or_default())
}

/// Returns a transaction that replaces the registrations, provided that they are still as in the snapshot `seen`.
pub fn put(seen: &Snapshot, registry: &ControlPlaneRegistry) -> Txn {
    let seen = snapshot::entry(seen, keys::CONTROL_PLANES).map(|entry| core_revision(entry.modified));
    let txn = Txn::new().guard(as_seen(keys::CONTROL_PLANES.into(), seen));
    if registry.planes.is_empty() {
        txn.delete(keys::CONTROL_PLANES)
    } else {
        txn.put(keys::CONTROL_PLANES, encode(registry))
    }
}
