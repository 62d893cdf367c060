//! The operations that the API needs to revoke API tokens, and to check them.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tenure_control::store_entry::revocations::{Revocation, Revocations};

use super::{BackendError, Caller};

/// The changes of revocations, which only a server makes.
pub trait RevocationBackend: Send + Sync {
    /// Revokes the tokens named `name` that were created until now, or until `through_ms` if that is later.
    fn revoke(
        &self,
        name: String,
        through_ms: Option<i64>,
        caller: Caller,
    ) -> BoxFuture<'_, Result<Revocation, BackendError>>;

    /// Removes the revocation of `name`, and returns it. `by` is the name and the creation time of the caller's token, if
    /// it can be revoked.
    fn reinstate(&self, name: String, by: Option<(String, i64)>) -> BoxFuture<'_, Result<Revocation, BackendError>>;
}

/// The records on which a server or a worker bases its decision to accept a request.
pub trait AccessBackend: Send + Sync {
    /// Reads the revocations from the store. The result includes every revocation that any server has confirmed.
    fn read_revocations(&self) -> BoxFuture<'_, Result<Revocations, BackendError>>;

    /// Returns the revocations as of this node's last contact with the store, or `None` if it does not know them.
    fn last_known_revocations(&self) -> Option<Revocations>;

    /// Returns whether the cluster has a node that sends no API token on loopback, or had one within `grace`. Returns
    /// `None` if that is not known yet.
    fn has_tokenless_nodes(&self, grace: Duration) -> Option<bool>;
}
