//! Calls of the store that somebody waits for: each ends in time, and fails in the API's words.

use std::time::Duration;

use serde::de::DeserializeOwned;
use tenure_connect::world::World;
use tenure_core::{cluster_state::Stored, id::Revision};
use tenure_store::{Committed, Key, Snapshot, Store, Txn};

use crate::{
    api::backend::Refusal,
    records::{core_revision, decode_watch},
};

/// How long the store may take for one call, with default settings.
pub(super) const PATIENCE: Duration = Duration::from_secs(5);
/// How often a change is tried that races with others.
pub(super) const TRIES: usize = 5;

/// The record that the store holds now.
pub(super) async fn read<T: DeserializeOwned>(
    world: &dyn World,
    store: &dyn Store,
    key: Key,
) -> Result<Option<Stored<T>>, Refusal> {
    record(&read_all(world, store, vec![key.clone()]).await?, key)
}

/// What the store holds under these prefixes now.
pub(super) async fn read_all(world: &dyn World, store: &dyn Store, prefixes: Vec<Key>) -> Result<Snapshot, Refusal> {
    match world.within(store.scale_timeout(PATIENCE), store.read(prefixes)).await {
        Some(read) => read.map_err(|unavailable| Refusal::Unavailable(unavailable.why)),
        None => Err(Refusal::Unavailable("the store did not answer".to_owned())),
    }
}

pub(super) fn record<T: DeserializeOwned>(snapshot: &Snapshot, key: Key) -> Result<Option<Stored<T>>, Refusal> {
    // The prefix of one key may be another's whole key.
    let Some(entry) = snapshot.entries.iter().find(|entry| entry.key == key) else { return Ok(None) };
    let unreadable = |error| Refusal::NotNow(format!("the record {key} cannot be read: {error}"));
    decode_watch::stored(entry).map(Some).map_err(unreadable)
}

pub(super) async fn commit(world: &dyn World, store: &dyn Store, txn: Txn) -> Result<Revision, Refusal> {
    match world.within(store.scale_timeout(PATIENCE), store.commit(txn)).await {
        Some(Committed::Done(at)) => Ok(core_revision(at)),
        Some(Committed::Refused(_)) => Err(Refusal::Raced),
        Some(Committed::Unavailable(unavailable)) => Err(Refusal::Unavailable(unavailable.why)),
        Some(Committed::Unknown(why)) => Err(Refusal::Unknown(why)),
        None => Err(Refusal::Unknown("the store did not answer in time".to_owned())),
    }
}
