//! Helpers for store requests whose result a caller is waiting for. Each has a timeout and reports failure with the
//! API's error type.

use std::time::Duration;

use serde::de::DeserializeOwned;
use tenure_connector::world::World;
use tenure_control::cluster_state::Stored;
use tenure_document::id::Revision;
use tenure_store::{Committed, Key, Snapshot, Store, Txn};

use crate::{
    backend::BackendError,
    records::{core_revision, decode_watch},
};

/// Base timeout for one store request. The actual timeout is scaled in proportion to the configured RPC timeout.
pub(super) const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of attempts for a change that conflicts with concurrent writes.
pub(super) const MAX_ATTEMPTS: usize = 5;

/// Reads one record from the store.
pub(super) async fn read<T: DeserializeOwned>(
    world: &dyn World,
    store: &dyn Store,
    key: Key,
) -> Result<Option<Stored<T>>, BackendError> {
    record(&read_all(world, store, vec![key.clone()]).await?, key)
}

/// Reads all entries under the given key prefixes from the store.
pub(super) async fn read_all(
    world: &dyn World,
    store: &dyn Store,
    prefixes: Vec<Key>,
) -> Result<Snapshot, BackendError> {
    match world.timeout(store.scale_timeout(STORE_TIMEOUT), store.read(prefixes)).await {
        Some(read) => read.map_err(|unavailable| BackendError::Unavailable(unavailable.why)),
        None => Err(BackendError::Unavailable("timed out reading from the store".to_owned())),
    }
}

pub(super) fn record<T: DeserializeOwned>(snapshot: &Snapshot, key: Key) -> Result<Option<Stored<T>>, BackendError> {
    // The read was by prefix, so the snapshot may also contain longer keys.
    let Some(entry) = snapshot.entries.iter().find(|entry| entry.key == key) else { return Ok(None) };
    decode_watch::stored(entry).map(Some).map_err(|error| {
        let with_fix = decode_watch::unreadable(entry, &error).map(|record| record.to_string());
        BackendError::WrongState(with_fix.unwrap_or_else(|| format!("cannot read the record {key}: {error}")))
    })
}

pub(super) async fn commit(world: &dyn World, store: &dyn Store, txn: Txn) -> Result<Revision, BackendError> {
    match world.timeout(store.scale_timeout(STORE_TIMEOUT), store.commit(txn)).await {
        Some(Committed::Done(at)) => Ok(core_revision(at)),
        Some(Committed::Refused(_)) => Err(BackendError::Raced),
        Some(Committed::Unavailable(unavailable)) => Err(BackendError::Unavailable(unavailable.why)),
        Some(Committed::Unknown(why)) => Err(BackendError::Unknown(why)),
        None => Err(BackendError::Unknown("timed out waiting for the store to confirm the commit".to_owned())),
    }
}
