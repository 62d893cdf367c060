//! The events that a watch delivers.

use serde::{Deserialize, Serialize};

use crate::{Entry, Key, Revision};

/// An event delivered by a watch. A reconnect appears as [`Change::Begin`], not as an error.
///
/// A watch delivers two kinds of sequence:
///
/// - A full listing is `Begin`, one `Has` for each entry, and then `Ready`.
/// - Incremental changes are any number of `Put` and `Gone` events, followed by `At`.
///
/// A listing may occur at any point between changes. The client keeps the last complete listing and applies the changes
/// to it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Change {
    /// Starts a full listing of the watched entries. When `Ready` arrives, the listing replaces the client's copy of
    /// those entries. If the watch closes before `Ready`, the client must discard the partial listing.
    Begin,
    /// One entry of a listing.
    Has(Entry),
    /// The listing is complete as of this revision. Keys that it did not include do not exist.
    Ready(Revision),
    /// A key was written at revision `entry.modified`.
    Put(Entry),
    /// A key was deleted at this revision.
    Gone(Key, Revision),
    /// All changes up to this revision have been delivered, so a new watch can resume from this revision. This event is
    /// sent after changes. It is also sent to watches that have had no changes.
    At(Revision),
}

impl Change {
    /// Returns the key that was listed, written or deleted.
    pub fn key(&self) -> Option<&Key> {
        match self {
            Change::Has(entry) | Change::Put(entry) => Some(&entry.key),
            Change::Gone(key, _) => Some(key),
            Change::Begin | Change::Ready(_) | Change::At(_) => None,
        }
    }

    /// Returns the revision of the change or progress marker. In a listing, only the final `Ready` has one.
    pub fn revision(&self) -> Option<Revision> {
        match self {
            Change::Put(entry) => Some(entry.modified),
            Change::Gone(_, at) | Change::Ready(at) | Change::At(at) => Some(*at),
            Change::Begin | Change::Has(_) => None,
        }
    }

    /// Returns the combined size of the key and the value, in bytes. Watch queues and the change history use this to
    /// measure their size.
    pub fn size(&self) -> usize {
        match self {
            Change::Has(entry) | Change::Put(entry) => entry.key.len() + entry.value.len(),
            Change::Gone(key, _) => key.len(),
            Change::Begin | Change::Ready(_) | Change::At(_) => 0,
        }
    }
}
