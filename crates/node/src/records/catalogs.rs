//! Transactions on a catalog's records, made by API requests and by the catalog reconciler.

use std::collections::BTreeSet;

use tenure_core::{
    catalog::{BadRow, Catalog, CatalogDocument, CatalogSync, reconciler::CatalogCommit},
    cluster_state::ClusterState,
    features::Features,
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
use crate::backend::{ApplyEffect, BackendError, check_nodes_keep_positions};

/// Returns the effect of applying a catalog document to the current state, and the transaction that applies it.
pub fn applied(state: &ClusterState, document: &CatalogDocument) -> Result<(ApplyEffect, Txn), BackendError> {
    if let Some(unread) = unread_catalog(document, state.versions()) {
        return Err(BackendError::OlderNode(unread));
    }
    let name = &document.catalog;
    let needs = Features::of_catalog(document);
    if state.lacks(needs) && state.catalogs.get(name).is_none_or(|existing| existing.value.document != *document) {
        return Err(BackendError::MissingFeature(needs));
    }
    let record = encode(&Catalog { document: document.clone(), forget: false });
    let txn = guarded_txn(state, name);
    match state.catalogs.get(name).map(|existing| &*existing.value) {
        None => {
            let txn = txn.put(keys::sync(name), encode(&CatalogSync::default()));
            Ok((ApplyEffect::Created, txn.put(keys::catalog(name), record)))
        }
        Some(existing) if existing.forget => Err(BackendError::WrongState(format!(
            "{name} is being removed; apply it again once the removal has finished"
        ))),
        Some(existing) if !document.flow.keeps_ids_of(&existing.document.flow) => Err(BackendError::Invalid(format!(
            "cannot change flow.id of {name}: positions are stored by flow ID, so every feed would start \
             again from scratch. If you intend that, first remove the catalog together with its flows"
        ))),
        Some(existing) if existing.document == *document => Ok((ApplyEffect::Unchanged, txn)),
        Some(_) => Ok((ApplyEffect::Updated, txn.put(keys::catalog(name), record))),
    }
}

/// Like [`applied`], and also records whether the catalog's changes carry the flows' positions over. Without `keep`, an
/// earlier request stays in effect unless the document [changes the flows](changes_flows).
pub fn applied_keeping(
    state: &ClusterState,
    document: &CatalogDocument,
    keep: bool,
) -> Result<(ApplyEffect, Txn), BackendError> {
    let ((effect, txn), name) = (applied(state, document)?, &document.catalog);
    let sync = state.syncs.get(name).map(|sync| sync.value.clone());
    let was_kept = sync.as_ref().is_some_and(CatalogSync::keeps_any_position);
    if keep {
        check_nodes_keep_positions(state)?;
    } else if !was_kept || !changes_flows(state, document) {
        return Ok((effect, txn));
    }
    // Writing the catalog's record makes the reconciler read the list again before it can clear the request.
    let mut txn = put_catalog(state, &Catalog { document: document.clone(), forget: false });
    // An existing catalog has no sync record during an import, and must stay paused.
    if sync.is_some() || effect == ApplyEffect::Created {
        let sync =
            CatalogSync { keeps_positions: keep, keeps_positions_of: BTreeSet::new(), ..sync.unwrap_or_default() };
        join(&mut txn, &put_sync(state, name, Some(&sync)));
    }
    Ok((effect, txn))
}

/// Returns whether the catalog `new`, whose secrets are sealed, can change existing flows in a way that the stored catalog
/// would not.
pub fn changes_flows(state: &ClusterState, new: &CatalogDocument) -> bool {
    match state.catalogs.get(&new.catalog).map(|stored| &stored.value.document) {
        Some(old) => *old != CatalogDocument { every: old.every, removals: old.removals, ..new.clone() },
        None => new.adopt,
    }
}

/// Writes a catalog's record, provided that the stored record is still the one in `state`.
pub fn put_catalog(state: &ClusterState, catalog: &Catalog) -> Txn {
    let name = &catalog.document.catalog;
    guarded_txn(state, name).put(keys::catalog(name), encode(catalog))
}

/// Writes the catalog reconciler's state (`sync`) to the store. Passing `None` removes the catalog. The transaction
/// commits only if the catalog's store entries still match `state`.
pub fn put_sync(state: &ClusterState, name: &CatalogName, sync: Option<&CatalogSync>) -> Txn {
    let seen = state.syncs.get(name);
    let txn = guarded_txn(state, name).guard(as_seen(keys::sync(name), seen.map(|seen| seen.modified)));
    match sync {
        Some(sync) if seen.is_some_and(|seen| seen.value == *sync) => txn,
        Some(sync) => txn.put(keys::sync(name), encode(sync)),
        None => txn.delete(keys::catalog(name)).delete(keys::sync(name)),
    }
}

/// Starts a transaction that only commits if the catalog's record is still the one in `state`.
pub fn guarded_txn(state: &ClusterState, name: &CatalogName) -> Txn {
    Txn::new().guard(as_seen(keys::catalog(name), state.catalogs.get(name).map(|seen| seen.modified)))
}

/// Builds the transaction for the changes that the catalog reconciler derived from `state`.
///
/// # Errors
/// Fails if one of the flows cannot be changed at the moment.
pub fn commit(state: &ClusterState, commit: &CatalogCommit) -> Result<Txn, BadRow> {
    let CatalogCommit { leadership, owner, put, remove, sync } = commit;
    let mut txn = put_sync(state, &owner.catalog, sync.as_ref()).guard(plans::leadership_guard(leadership));
    let seen = |id: &FlowId| state.flows.get(id).map(|existing| FlowAsRead::from_state(state, id, existing));
    let mut write = |id: &FlowId, flow: Flow| join(&mut txn, &requests::put_flow(id, seen(id).map(|it| it.at), &flow));
    for document in put {
        let keep = state.syncs.get(&owner.catalog).is_some_and(|sync| sync.value.keeps_position(&document.id));
        let bad = |error: BackendError| BadRow::of(document.id.clone(), error.to_string());
        let flow = with_document(state, seen(&document.id), document, keep).map_err(bad)?;
        write(&document.id, Flow { owner: Some(owner.clone()), ..flow });
    }
    for (id, existing) in remove.iter().filter_map(|id| state.flows.get_key_value(id)) {
        write(id, requests::forgotten(&existing.value, false));
    }
    Ok(txn)
}

/// Returns the flow's store entry with `document` applied, exactly as if a user had run `apply`. Other settings that
/// users have made, such as the flow's desired state, are kept.
fn with_document(
    state: &ClusterState,
    seen: Option<FlowAsRead<'_>>,
    document: &Document,
    keep: bool,
) -> Result<Flow, BackendError> {
    if let Some(unread) = unread(document, state.versions()) {
        return Err(BackendError::OlderNode(unread));
    }
    let Some(seen) = seen else { return Ok(Flow::new(document.clone())) };
    if keep {
        check_nodes_keep_positions(state)?;
    }
    let changed = requests::applied(Some(seen), document, keep)?;
    Ok(changed.map_or_else(|| Flow { requested_node: None, ..seen.flow.clone() }, |(_, flow)| flow))
}
