//! Leases, which expire unless they are renewed.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Revision;

/// The ID of a lease. IDs increase from 1 and are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LeaseId(pub u64);

/// The response to a lease renewal.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Renewal {
    /// The lease was renewed. It lasts at least one TTL from the time at which the store received the renewal.
    Alive {
        /// A revision that had already been committed when the store responded. If a watch does not reach this revision
        /// soon, the watch has stalled.
        committed: Revision,
    },
    /// The lease has ended, or never existed. This result is final.
    Gone,
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "lease {}", self.0)
    }
}
