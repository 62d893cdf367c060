//! What people and the reader write of a catalog.

use tenure_core::{
    catalog::{BadRow, Catalog, CatalogDocument, CatalogSync, reconciler::CatalogCommit},
    cluster_state::ClusterState,
    flow::Document,
    id::{CatalogName, FlowId},
    record::Flow,
    release::{unread, unread_catalog},
};
use tenure_store::Txn;

use super::{
    as_seen, encode, join, keys, plans,
    requests::{self, FlowAsRead},
};
use crate::api::backend::{ApplyEffect, Refusal};

/// What applying a catalog to what is there does, and the commit that does it.
pub fn applied(state: &ClusterState, document: &CatalogDocument) -> Result<(ApplyEffect, Txn), Refusal> {
    if let Some(unread) = unread_catalog(document, state.versions()) {
        return Err(Refusal::OlderNode(unread));
    }
    let name = &document.catalog;
    let record = encode(&Catalog { document: document.clone(), forget: false });
    let txn = standing(state, name);
    match state.catalogs.get(name).map(|there| &*there.value) {
        None => {
            let txn = txn.put(keys::sync(name), encode(&CatalogSync::default()));
            Ok((ApplyEffect::Created, txn.put(keys::catalog(name), record)))
        }
        Some(there) if there.forget => {
            Err(Refusal::NotNow(format!("{name} is being removed; apply it again when it is gone")))
        }
        Some(there) if !document.flow.keeps_ids_of(&there.document.flow) => Err(Refusal::Invalid(format!(
            "flow.id of {name} cannot be changed: positions hang on ids, so every feed would begin anew. If that is \
             meant, remove the catalog with its flows first"
        ))),
        Some(there) if there.document == *document => Ok((ApplyEffect::Unchanged, txn)),
        Some(_) => Ok((ApplyEffect::Updated, txn.put(keys::catalog(name), record))),
    }
}

/// Writes a catalog's record over the one that the cluster state shows.
pub fn put_catalog(state: &ClusterState, catalog: &Catalog) -> Txn {
    let name = &catalog.document.catalog;
    standing(state, name).put(keys::catalog(name), encode(catalog))
}

/// Writes what a catalog remembers over what the cluster state shows; none removes the catalog.
pub fn put_sync(state: &ClusterState, name: &CatalogName, sync: Option<&CatalogSync>) -> Txn {
    let seen = state.syncs.get(name);
    let txn = standing(state, name).guard(as_seen(keys::sync(name), seen.map(|seen| seen.modified)));
    match sync {
        Some(sync) if seen.is_some_and(|seen| seen.value == *sync) => txn,
        Some(sync) => txn.put(keys::sync(name), encode(sync)),
        None => txn.delete(keys::catalog(name)).delete(keys::sync(name)),
    }
}

/// Stands on the catalog's record being as the cluster state shows it.
fn standing(state: &ClusterState, name: &CatalogName) -> Txn {
    Txn::new().guard(as_seen(keys::catalog(name), state.catalogs.get(name).map(|seen| seen.modified)))
}

/// What the reader decided from this cluster state, as a transaction.
///
/// # Errors
/// One of the flows cannot be changed now.
pub fn commit(state: &ClusterState, commit: &CatalogCommit) -> Result<Txn, BadRow> {
    let CatalogCommit { office, owner, put, remove, sync } = commit;
    let mut txn = put_sync(state, &owner.catalog, sync.as_ref()).guard(plans::in_office(office));
    let seen = |id: &FlowId| state.flows.get(id).map(|there| FlowAsRead::within(state, id, there));
    let mut write = |id: &FlowId, flow: Flow| join(&mut txn, &requests::put_flow(id, seen(id).map(|it| it.at), &flow));
    for document in put {
        let bad = |refusal: Refusal| BadRow::of(document.id.clone(), refusal.to_string());
        let flow = with_document(state, seen(&document.id), document).map_err(bad)?;
        write(&document.id, Flow { owner: Some(owner.clone()), ..flow });
    }
    for (id, there) in remove.iter().filter_map(|id| state.flows.get_key_value(id)) {
        write(id, requests::forgotten(&there.value, false));
    }
    Ok(txn)
}

/// The record as a person's apply would leave it: what people have said of the flow stays.
fn with_document(state: &ClusterState, seen: Option<FlowAsRead<'_>>, document: &Document) -> Result<Flow, Refusal> {
    if let Some(unread) = unread(document, state.versions()) {
        return Err(Refusal::OlderNode(unread));
    }
    let Some(seen) = seen else { return Ok(Flow::new(document.clone())) };
    let changed = requests::applied(Some(seen), document)?;
    Ok(changed.map_or_else(|| Flow { requested_node: None, ..seen.flow.clone() }, |(_, flow)| flow))
}
