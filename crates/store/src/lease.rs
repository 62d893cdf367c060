//! Leases, which expire unless they are renewed.

use serde::{Deserialize, Serialize};

use crate::Revision;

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
