//! What a node needs from its store's engine, besides the operations of the store.

use futures_util::future::BoxFuture;
use tenure_document::id::NodeName;
use tenure_store::Snapshot;

use crate::backend::{BackendError, DatabaseStatus, Raft};

/// The status and the membership of a store engine. It is implemented for the real engines and by the simulator.
pub trait StoreEngine: Send + Sync {
    /// Returns the engine's name, such as `embedded`.
    fn name(&self) -> &'static str;

    /// Returns the engine's current status.
    fn store_status(&self) -> StoreStatus;

    /// Removes a server from the Raft group.
    ///
    /// # Errors
    /// The store has no Raft group, the group has no server with that name, or it could not commit the removal.
    fn remove_member(&self, name: NodeName) -> BoxFuture<'_, Result<(), BackendError>>;

    /// The error of the last request to the store, if that failed.
    fn last_error(&self) -> Option<String> {
        None
    }

    /// Returns an address from `--join` that belongs to a different cluster, if there is one.
    fn other_cluster(&self) -> Option<String> {
        None
    }

    /// Returns why this server is not ready, if it should become a Raft voter but is not one yet.
    fn vote_pending(&self) -> Option<String> {
        None
    }

    /// If the store's database has lost data since the last call, returns this server's copy from before the loss.
    fn take_lost(&self) -> Option<Snapshot> {
        None
    }
}

/// The status that a store engine reports.
#[derive(Clone, Debug, Default)]
pub struct StoreStatus {
    /// The status of the Raft group, for the embedded store.
    pub raft: Option<Raft>,
    /// The status of the database, for a store in an external database.
    pub database: Option<DatabaseStatus>,
    /// Whether the store can currently accept writes, as far as this node knows.
    pub quorum: bool,
}
