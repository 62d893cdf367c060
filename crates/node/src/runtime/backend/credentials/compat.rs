//! Keeps stored credentials in plain text while a node of the previous release is in the cluster. Such a node would
//! restart a flow whose credentials are sealed, and as the coordinator it would write them in plain text again.
//!
//! Last release that needs this: 0.5.0

use tenure_control::cluster_state::ClusterState;
use tenure_document::{
    credentials::KnownParams,
    id::{CatalogName, FlowId, NodeName},
    release::Release,
};

pub(in crate::runtime) fn has_older_node<'n>(mut versions: impl Iterator<Item = (&'n NodeName, &'n str)>) -> bool {
    versions.any(|(_, version)| Release::of(version) < Release(0, 6, 0))
}

/// True if applying the flow's document again must not seal it.
pub(super) fn keeps_plain_flow(state: &ClusterState, id: &FlowId) -> bool {
    let marked = || state.flows.get(id)?.value.document.with_credentials_marked(&KnownParams::default());
    has_older_node(state.versions()) && marked().is_some()
}

/// True if applying the catalog's document again must not seal it.
pub(super) fn keeps_plain_catalog(state: &ClusterState, name: &CatalogName) -> bool {
    let marked = || state.catalogs.get(name)?.value.document.with_credentials_marked();
    has_older_node(state.versions()) && marked().is_some()
}

/// True if the catalog's rows must become the flows that the previous release makes of them.
pub(in crate::runtime) fn keeps_plain_rows(state: &ClusterState, name: &CatalogName) -> bool {
    let Some(catalog) = state.catalogs.get(name).filter(|_| has_older_node(state.versions())) else { return false };
    let (owner, known) = (catalog.owner(), catalog.value.known_params());
    let mut flows = state.flows.values().filter(|flow| flow.value.owner.as_ref() == Some(&owner));
    flows.any(|flow| flow.value.document.with_credentials_marked(&known).is_some())
}
