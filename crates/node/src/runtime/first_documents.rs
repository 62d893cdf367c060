//! Applies the flows and catalogs given with `--flows` as soon as the cluster accepts them.

use std::{sync::Arc, time::Duration};

use futures_util::future::{join, join_all};
use tenure_document::{catalog::CatalogDocument, flow::Spec, load::LoadedDocuments};
use tracing::{error, info, warn};

use super::backend::ServerBackend;
use crate::backend::{Backend, BackendError, Caller, CatalogBackend, IfMatch};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Applies the documents, and retries while the cluster cannot accept them yet.
pub async fn apply(server: Arc<ServerBackend>, all: LoadedDocuments) {
    while server.ready().is_err() {
        server.world.sleep(Duration::from_millis(100)).await;
    }
    // Apply the documents concurrently, so that one that must wait for a node on an older release to leave does not
    // hold up the others.
    let catalogs = join_all(all.catalogs.into_iter().map(|found| catalog(&server, found.document)));
    let left = flows(&server, all.flows.into_iter().map(|found| found.spec).collect(), false).await;
    join(flows(&server, left, true), catalogs).await;
}

async fn catalog(server: &ServerBackend, document: CatalogDocument) {
    let (catalog, mut has_warned) = (&document.catalog, false);
    let caller = Caller { token: None, note: Some(format!("from --flows, at the start of {}", server.me)) };
    while let Err(refusal) = server.apply_catalog(document.clone(), caller.clone()).await {
        if let Some(change) = awaited_change(&refusal) {
            if !std::mem::replace(&mut has_warned, true) {
                warn!(%catalog, error = %refusal, "cannot apply a catalog from --flows yet; waiting for {change}");
            }
        } else if !is_transient(&refusal) {
            return error!(%catalog, error = %refusal, "cannot apply a catalog from --flows; skipping it");
        }
        server.world.sleep(RETRY_INTERVAL).await;
    }
}

/// Applies the flows in `left`.
///
/// The cluster rejects a flow if some node runs an older release that cannot read the flow's document, or if no node
/// has a feature that the flow needs. If `awaits_nodes` is true, this function keeps retrying such flows. If it is
/// false, it returns them to the caller.
async fn flows(server: &ServerBackend, mut left: Vec<Spec>, awaits_nodes: bool) -> Vec<Spec> {
    let mut postponed = Vec::new();
    while !left.is_empty() {
        let outcomes = server.apply(left.clone(), IfMatch::default()).await;
        let mut again = Vec::new();
        for (spec, outcome) in left.into_iter().zip(outcomes) {
            let Err(refusal) = outcome.result else { continue };
            match awaited_change(&refusal) {
                Some(_) if awaits_nodes => again.push(spec),
                Some(change) => {
                    warn!(flow = %spec.id, error = %refusal, "cannot apply a flow from --flows yet; waiting for {change}");
                    postponed.push(spec);
                }
                None if is_transient(&refusal) => again.push(spec),
                None => {
                    error!(flow = %outcome.flow, error = %refusal, "cannot apply a flow from --flows; skipping it")
                }
            }
        }
        left = again;
        if !left.is_empty() {
            server.world.sleep(RETRY_INTERVAL).await;
        } else if postponed.is_empty() {
            info!("applied the flows from --flows");
        }
    }
    postponed
}

/// Returns the change among the cluster's nodes after which the same request would succeed.
fn awaited_change(refusal: &BackendError) -> Option<&'static str> {
    match refusal {
        BackendError::OlderNode(_) => Some("the nodes on older releases to leave"),
        BackendError::MissingFeature(_) => Some("a node with the feature to join"),
        _ => None,
    }
}

/// Returns whether the same request may succeed if it is retried.
fn is_transient(refusal: &BackendError) -> bool {
    matches!(refusal, BackendError::Unavailable(_) | BackendError::Unknown(_) | BackendError::Raced)
}
