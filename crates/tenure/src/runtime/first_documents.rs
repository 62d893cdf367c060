//! Applies the flows and catalogs given with `--flows` as soon as the cluster accepts them.

use std::{sync::Arc, time::Duration};

use futures_util::future::{join, join_all};
use tenure_core::{catalog::CatalogDocument, flow::Spec};
use tracing::{error, info, warn};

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
    // A document that waits for an older node to leave must not hold up the others.
    let catalogs = join_all(all.catalogs.into_iter().map(|found| catalog(&server, found.document)));
    let left = flows(&server, all.found.into_iter().map(|found| found.spec).collect(), false).await;
    join(flows(&server, left, true), catalogs).await;
}

async fn catalog(server: &ServerBackend, document: CatalogDocument) {
    let (catalog, mut has_warned) = (&document.catalog, false);
    while let Err(refusal) = server.apply_catalog(document.clone()).await {
        if matches!(refusal, Refusal::OlderNode(_)) {
            if !std::mem::replace(&mut has_warned, true) {
                warn!(%catalog, error = %refusal, "cannot apply a catalog from --flows yet; waiting for the nodes on older releases to leave");
            }
        } else if !passes(&refusal) {
            return error!(%catalog, error = %refusal, "cannot apply a catalog from --flows; skipping it");
        }
        server.world.sleep(AGAIN).await;
    }
}

/// Applies flows. Flows that an older node cannot read are retried if `awaits_older_nodes` is set, and returned
/// otherwise.
async fn flows(server: &ServerBackend, mut left: Vec<Spec>, awaits_older_nodes: bool) -> Vec<Spec> {
    let mut postponed = Vec::new();
    while !left.is_empty() {
        let outcomes = server.apply(left.clone(), IfMatch::default()).await;
        let mut again = Vec::new();
        for (spec, outcome) in left.into_iter().zip(outcomes) {
            match outcome.result {
                Ok(_) => (),
                Err(Refusal::OlderNode(_)) if awaits_older_nodes => again.push(spec),
                Err(refusal @ Refusal::OlderNode(_)) => {
                    warn!(flow = %spec.id, error = %refusal, "cannot apply a flow from --flows yet; waiting for the nodes on older releases to leave");
                    postponed.push(spec);
                }
                Err(refusal) if passes(&refusal) => again.push(spec),
                Err(refusal) => {
                    error!(flow = %outcome.flow, error = %refusal, "cannot apply a flow from --flows; skipping it")
                }
            }
        }
        left = again;
        if !left.is_empty() {
            server.world.sleep(AGAIN).await;
        } else if postponed.is_empty() {
            info!("applied the flows from --flows");
        }
    }
    postponed
}

/// Returns whether the same request may succeed if it is retried.
fn passes(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::Unavailable(_) | Refusal::Unknown(_) | Refusal::Raced)
}
