//! Looks up single records in a snapshot of the store.

use serde::de::DeserializeOwned;
use tenure_store::{Entry, Snapshot};

use super::{Undecodable, decode};

/// Returns the snapshot's entry with exactly the given key.
pub(crate) fn entry<'s>(snapshot: &'s Snapshot, key: &str) -> Option<&'s Entry> {
    snapshot.entries.binary_search_by(|entry| (*entry.key).cmp(key)).ok().map(|index| &snapshot.entries[index])
}

/// Decodes the snapshot's record with exactly the given key.
pub(crate) fn record<T: DeserializeOwned>(snapshot: &Snapshot, key: &str) -> Result<Option<T>, Undecodable> {
    entry(snapshot, key).map(decoded).transpose()
}

/// Decodes the record in a store entry. The error message includes the key.
pub(crate) fn decoded<T: DeserializeOwned>(entry: &Entry) -> Result<T, Undecodable> {
    decode(&entry.value).map_err(|error| Undecodable { why: format!("cannot read the record {}: {error}", entry.key) })
}
