//! The stored data: keys, values, and the revisions of the commits that wrote them.

use std::{fmt, sync::Arc};

use serde::{Deserialize, Serialize};

/// A key: UTF-8 text of at most [`MAX_KEY_BYTES`](crate::MAX_KEY_BYTES) bytes. Slashes have no special meaning to the
/// store.
pub type Key = Arc<str>;
/// A value: at most [`MAX_VALUE_BYTES`](crate::MAX_VALUE_BYTES) bytes.
pub type Value = Arc<[u8]>;

/// The sequence number that the store assigns to a commit. Zero is the state before the first commit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(pub u64);

/// The ID of a lease. IDs increase from 1 and are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LeaseId(pub u64);

/// A key with its value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The key.
    pub key: Key,
    /// The value.
    #[serde(with = "crate::value_bytes")]
    pub value: Value,
    /// The revision at which the key was created, or recreated after a deletion.
    pub created: Revision,
    /// The revision at which the key was last written.
    pub modified: Revision,
    /// The lease that the key is attached to, if any.
    pub lease: Option<LeaseId>,
}

/// All entries under some prefixes, as of one revision, in key order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Snapshot {
    /// The revision at which the entries were read.
    pub at: Revision,
    /// The entries, in key order.
    pub entries: Vec<Entry>,
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.0)
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "lease {}", self.0)
    }
}
