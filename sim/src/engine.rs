//! The engine of the simulated store, which has no members and always reports a quorum.

use futures_util::future::BoxFuture;
use tenure_document::id::NodeName;
use tenure_node::{
    backend::BackendError,
    runtime::store_engine::{StoreEngine, StoreStatus},
};

pub(crate) struct SimulatedEngine;

impl StoreEngine for SimulatedEngine {
    fn name(&self) -> &'static str {
        "simulated"
    }

    fn store_status(&self) -> StoreStatus {
        StoreStatus { quorum: true, ..StoreStatus::default() }
    }

    fn remove_member(&self, name: NodeName) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move { Err(BackendError::NotFound { kind: "member", name: name.to_string() }) })
    }
}
