//! The flows and catalogs that a server was started with (`--flows`), applied as soon as the cluster takes them.

use std::{sync::Arc, time::Duration};

use tenure_core::flow::Spec;
use tracing::{error, info};

use super::backend::ServerBackend;
use crate::{
    api::{
        backend::{Backend, CatalogBackend, Refusal},
        condition::IfMatch,
    },
    documents::Gathered,
};

const AGAIN: Duration = Duration::from_secs(1);

pub(super) async fn apply(server: Arc<ServerBackend>, all: Gathered) {
    while server.ready().is_err() {
        server.world.sleep(Duration::from_millis(100)).await;
    }
    if !all.found.is_empty() {
        flows(&server, all.found.into_iter().map(|found| found.spec).collect()).await;
    }
    for found in all.catalogs {
        while let Err(refusal) = server.apply_catalog(found.document.clone()).await {
            if !passes(&refusal) {
                error!(catalog = %found.document.catalog, %refusal, "a catalog of --flows was not applied");
                break;
            }
            server.world.sleep(AGAIN).await;
        }
    }
}

async fn flows(server: &ServerBackend, mut left: Vec<Spec>) {
    loop {
        let outcomes = server.apply(left.clone(), IfMatch::default()).await;
        let mut again = Vec::new();
        for (spec, outcome) in left.into_iter().zip(outcomes) {
            match outcome.result {
                Ok(_) => (),
                Err(refusal) if passes(&refusal) => again.push(spec),
                Err(refusal) => error!(flow = %outcome.flow, %refusal, "a flow of --flows was not applied"),
            }
        }
        if again.is_empty() {
            return info!("the flows of --flows are applied");
        }
        left = again;
        server.world.sleep(AGAIN).await;
    }
}

/// True if the same call may succeed later.
fn passes(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::Unavailable(_) | Refusal::Unknown(_) | Refusal::Raced)
}
