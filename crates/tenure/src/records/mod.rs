//! The only writer of records: each kind's key and bytes, and the transactions that Tenure makes of
//! them. Nothing here decides; guards are taken from what a machine has seen.
//!
//! | key | record | written by |
//! | --- | --- | --- |
//! | `flow/ID` | [`Flow`](tenure_core::record::Flow) | people, through the API, its catalog or its control plane; its holder completes it; the coordinator forgets it |
//! | `node/NAME` | [`Node`](tenure_core::record::Node), tied to the node's lease | the node |
//! | `cordon/NAME` | [`Cordon`](tenure_core::record::Cordon) | people |
//! | `office` | the coordinator's name, tied to its lease | the server that wins it |
//! | `assign/ID` | [`Assignment`](tenure_core::record::Assignment) | the coordinator; the holder hands over and lets go |
//! | `inbox/NAME/ID` | [`InboxOrder`](tenure_core::record::InboxOrder) | in the same commit as the assignment |
//! | `verdict/ID` | [`StopRecord`](tenure_core::record::StopRecord) | the holder, or the coordinator where nobody holds |
//! | `checkpoint/ID/` | [`Checkpoint`](tenure_core::checkpoint::Checkpoint) | the holder of a flow with an `http` sink |
//! | `cluster` | [`ClusterRecord`](tenure_core::record::ClusterRecord) | once, at bootstrap; the server that raises its lineage, or records or clears a loss |
//! | `loss/CLUSTER/LINEAGE` | a marker (see [`losses`]) | the servers that notice a loss in the store's database |
//! | `catalog/NAME` | [`Catalog`](tenure_core::catalog::Catalog) | people |
//! | `sync/NAME` | [`CatalogSync`](tenure_core::catalog::CatalogSync) | its reader; people who approve, or ask for a read |
//! | `sealing` | [`SealingRecord`](tenure_core::record::SealingRecord) | the server that seals first; servers whose secret changes |

mod bytes;
pub mod catalogs;
pub mod export;
pub mod keys;
pub mod handover;
pub mod import;
pub mod lineage;
pub mod losses;
pub mod plans;
pub mod requests;
#[cfg(test)]
mod properties;
pub mod restore;
pub mod sealing;
pub mod sessions;
pub mod transfers;
pub mod decode_watch;

pub use bytes::{Undecodable, decode, encode};
pub use keys::KeyKind;

use tenure_core::id;
use tenure_store::{Guard, Key, Revision, Txn};

/// The machines' revision and the store's are the same number.
pub fn store_revision(revision: id::Revision) -> Revision {
    Revision(revision.0)
}

/// The machines' revision and the store's are the same number.
pub fn core_revision(revision: Revision) -> id::Revision {
    id::Revision(revision.0)
}

/// Holds while the key is at the revision that was seen, or absent as it was.
fn as_seen(key: Key, seen: Option<id::Revision>) -> Guard {
    match seen {
        None => Guard::Absent(key),
        Some(at) => Guard::Unchanged(key, store_revision(at)),
    }
}

/// Adds everything of `more` to `all`; a guard that both carry is judged once.
pub fn join(all: &mut Txn, more: &Txn) {
    for guard in &more.guards {
        if !all.guards.contains(guard) {
            all.guards.push(guard.clone());
        }
    }
    all.ops.extend(more.ops.iter().cloned());
}
