//! The only code that writes records to the store. It defines the key and encoding of each kind of record, and builds
//! the transactions that change them. This module makes no decisions: the guards come from the state that a state
//! machine has seen.
//!
//! | key | record | written by |
//! | --- | --- | --- |
//! | `flow/ID` | [`Flow`](tenure_control::store_entry::Flow) | users through the API, its catalog or its control plane; the holder marks it complete, and clears a finished seek or replay; the coordinator deletes it |
//! | `node/NAME` | [`Node`](tenure_control::store_entry::Node), tied to the node's lease | the node |
//! | `gateway/NAME` | [`GatewayRecord`](tenure_control::transfer::gateway::GatewayRecord), tied to the node's lease | a server that serves pull transfers |
//! | `cordon/NAME` | [`Cordon`](tenure_control::store_entry::Cordon) | operators |
//! | `office` | the coordinator's name, tied to its lease | the server that wins the election |
//! | `assign/ID` | [`Assignment`](tenure_control::store_entry::Assignment) | the coordinator; the holder, to hand over or release the flow; the holder and the second reader, to report on their connections |
//! | `inbox/NAME/ID` | [`InboxOrder`](tenure_control::store_entry::InboxOrder) | the same commit that writes the assignment, for the holder and for the second reader |
//! | `verdict/ID` | [`StopRecord`](tenure_control::store_entry::StopRecord) | the holder, or the coordinator if the flow has no holder |
//! | `checkpoint/ID/` | [`Checkpoint`](tenure_flow_rules::checkpoint::Checkpoint) | the holder of a flow with an `http` sink |
//! | `cluster` | [`ClusterRecord`](tenure_control::store_entry::ClusterRecord) | created at bootstrap; updated by the server that raises the lineage, or records or clears a loss |
//! | `loss/CLUSTER/LINEAGE` | a marker (see [`losses`]) | the servers that detect data loss in the store's database |
//! | `catalog/NAME` | [`Catalog`](tenure_control::catalog::Catalog) | users |
//! | `sync/NAME` | [`CatalogSync`](tenure_control::catalog::CatalogSync) | the catalog reconciler; users who apply, pause, approve or read the catalog |
//! | `holds` | [`Holds`](tenure_control::store_entry::holds::Holds) | operators |
//! | `revocations` | [`Revocations`](tenure_control::store_entry::revocations::Revocations) | operators |
//! | `controlplanes` | [`ControlPlaneRegistry`](tenure_control::control_plane::registry::ControlPlaneRegistry) | dataspace control planes and their operators |
//! | `sealing` | [`SealingRecord`](tenure_control::store_entry::SealingRecord) | the first server to seal a secret; servers whose cluster secret changes |

mod assignments;
mod bytes;
pub mod catalogs;
pub mod control_planes;
pub mod discard;
pub mod export;
pub mod keys;
pub mod handover;
pub mod holds;
pub mod import;
pub mod lineage;
pub mod losses;
pub mod plans;
pub mod requests;
#[cfg(test)]
mod document_properties;
#[cfg(test)]
mod properties;
pub mod restore;
pub mod revocations;
pub mod sealing;
pub mod sessions;
pub(crate) mod snapshot;
pub mod transfers;
pub mod decode_watch;

pub(crate) use assignments::put_assignment;
pub use bytes::{Undecodable, decode, encode};
pub use keys::KeyKind;
use tenure_document::id;
use tenure_store::{Guard, Key, Revision, Txn};

/// Converts the pure crates' revision type to the store's. The number is the same.
pub fn store_revision(revision: id::Revision) -> Revision {
    Revision(revision.0)
}

/// Converts the store's revision type to the pure crates'. The number is the same.
pub fn core_revision(revision: Revision) -> id::Revision {
    id::Revision(revision.0)
}

/// Returns a guard that holds while the key is still at revision `seen`, or still absent if `seen` is `None`.
pub(crate) fn as_seen(key: Key, seen: Option<id::Revision>) -> Guard {
    match seen {
        None => Guard::Absent(key),
        Some(at) => Guard::Unchanged(key, store_revision(at)),
    }
}

/// Appends the guards and operations of `more` to `all`, skipping duplicate guards.
pub fn join(all: &mut Txn, more: &Txn) {
    for guard in &more.guards {
        if !all.guards.contains(guard) {
            all.guards.push(guard.clone());
        }
    }
    all.ops.extend(more.ops.iter().cloned());
}
