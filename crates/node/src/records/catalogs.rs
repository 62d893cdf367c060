//! Transactions on a catalog's records, made by API requests and by the catalog reconciler.

use tenure_control::{
    catalog::{Catalog, CatalogAction, CatalogSync, EarlierVersion, Stamp, reconciler::CatalogCommit, restored_fields},
    cluster_state::ClusterState,
    store_entry::Flow,
};
use tenure_document::{
    catalog::{BadRow, CatalogDocument},
    features::Features,
    flow::Document,
    id::{CatalogName, FlowId},
    release::{unread, unread_catalog},
};
use tenure_store::Txn;

use super::{
    as_seen, encode, holds, join, keys, plans,
    requests::{self, FlowAsRead},
};
use crate::backend::{ApplyEffect, BackendError, CatalogOptions, FlowChange};

/// Maximum size of the IDs and positions of the flows that one rollback rewinds. They share one store entry.
const MAX_REWIND_BYTES: usize = 256 * 1024;

/// A request to store a catalog's document.
#[derive(Clone, Copy)]
pub struct CatalogUpdate<'a> {
    /// The document, with its secrets sealed.
    pub document: &'a CatalogDocument,
    /// How the flows are changed.
    pub options: &'a CatalogOptions,
    /// For a rollback, the version that it restores.
    pub restores: Option<&'a EarlierVersion>,
    /// Who makes the request.
    pub stamp: &'a Stamp,
}

/// Returns the effect of applying a catalog document to the current state, and the transaction that applies it.
pub fn applied(state: &ClusterState, update: CatalogUpdate<'_>) -> Result<(ApplyEffect, Txn), BackendError> {
    let CatalogUpdate { document, options, restores, stamp } = update;
    let (name, keep) = (&document.catalog, options.keep_positions);
    check_applicable(state, document)?;
    if let Some(version) =
        state.catalogs.get(name).and_then(|it| it.value.rolled_back(document)).filter(|_| !options.force)
    {
        return Err(BackendError::WrongState(format!(
            "this document is version {version} of {name}, which was rolled back; correct it, or apply it with --force"
        )));
    }
    let stored_sync = state.syncs.get(name).map(|sync| &sync.value);
    let mut sync = stored_sync.cloned().unwrap_or_default();
    let (effect, catalog) = match state.catalogs.get(name).map(|existing| &*existing.value) {
        None => (ApplyEffect::Created, Catalog::new(document.clone(), Some(stamp.clone()))),
        Some(existing) if existing.document == *document => (ApplyEffect::Unchanged, existing.clone()),
        Some(existing) => (
            ApplyEffect::Updated,
            existing.replaced(document.clone(), &sync, stamp.clone(), restores.map(|it| it.version.number)),
        ),
    };
    if options.force && restores.is_none() && !sync.is_list_confirmed {
        (sync.is_list_confirmed, sync.reads_requested) = (true, sync.reads_requested + 1);
    }
    let is_new = |harm| sync.rollout.as_ref().is_some_and(|rollout| !rollout.accepted().contains(harm));
    if options.accepted.iter().any(is_new) && sync.waves().any(|wave| wave.has_failed) {
        sync.record(CatalogAction::ApproveWave, stamp.clone());
    }
    if effect == ApplyEffect::Unchanged && !keep {
        sync.rollout.iter_mut().for_each(|rollout| rollout.accept(options.accepted.clone()));
        return Ok((
            effect,
            if stored_sync.is_some() { put_sync(state, name, Some(&sync)) } else { guarded_txn(state, name) },
        ));
    }
    let is_changing = changes_flows(state, document);
    let stored = state.catalogs.get(name).map(|existing| &*existing.value);
    if let Some((stored, target)) = stored.zip(restores) {
        check_rewinds(options)?;
        sync.start_rollback(restored_fields(stored, target));
        sync.rollout.iter_mut().for_each(|rollout| rollout.rewinds = options.rewinds.clone());
    } else if is_changing {
        sync.start_version();
    }
    sync.rollout.iter_mut().for_each(|rollout| rollout.accept(options.accepted.clone()));
    if keep || is_changing {
        sync.keep_positions(keep);
    }
    // Writing the catalog's record makes the reconciler read the list again before it can clear a request to keep
    // positions.
    let mut txn = put_catalog(state, &catalog);
    // An existing catalog has no sync record during an import, and must stay paused.
    if stored_sync.is_some_and(|stored| *stored != sync) || effect == ApplyEffect::Created {
        join(&mut txn, &put_sync(state, name, Some(&sync)));
    }
    Ok((effect, txn))
}

fn check_rewinds(CatalogOptions { rewinds, .. }: &CatalogOptions) -> Result<(), BackendError> {
    if encode(rewinds).len() <= MAX_REWIND_BYTES {
        return Ok(());
    }
    Err(BackendError::WrongState(format!(
        "cannot rewind the flows, because {} flows are too many; list their positions with --dry-run, roll back without \
         --rewind, and use `tenure flow seek`",
        rewinds.len()
    )))
}

fn check_applicable(state: &ClusterState, document: &CatalogDocument) -> Result<(), BackendError> {
    if let Some(unread) = unread_catalog(document, state.versions()) {
        return Err(BackendError::OlderNode(unread));
    }
    let (name, needs) = (&document.catalog, Features::of_catalog(document));
    let existing = state.catalogs.get(name).map(|existing| &*existing.value);
    if state.lacks(needs) && existing.is_none_or(|existing| existing.document != *document) {
        return Err(BackendError::MissingFeature(needs));
    }
    let splits = existing.and_then(|existing| existing.document.split.as_ref()).zip(document.split.as_ref());
    match existing {
        Some(existing) if existing.forget => Err(BackendError::WrongState(format!(
            "{name} is being removed; apply it again once the removal has finished"
        ))),
        Some(existing) if !document.flow.keeps_ids_of(&existing.document.flow) => Err(BackendError::Invalid(format!(
            "cannot change flow.id of {name}: positions are stored by flow ID, so every feed would start \
             again from scratch. If you intend that, first remove the catalog together with its flows"
        ))),
        Some(_) if splits.is_some_and(|(old, new)| old.param != new.param) => Err(BackendError::Invalid(format!(
            "cannot change split.param of {name}: the items would be divided again, and resume from the positions of \
             other items. Keep the parameter's name, or first remove the catalog together with its flows"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Returns whether the catalog `new`, whose secrets are sealed, can change existing flows in a way that the stored catalog
/// would not.
pub fn changes_flows(state: &ClusterState, new: &CatalogDocument) -> bool {
    match state.catalogs.get(&new.catalog).map(|stored| &stored.value.document) {
        Some(old) => {
            *old != CatalogDocument { every: old.every, removals: old.removals, guard: old.guard, ..new.clone() }
        }
        None => new.adopt,
    }
}

/// Writes a catalog's record, provided that the stored record is still the one in `state`.
pub fn put_catalog(state: &ClusterState, catalog: &Catalog) -> Txn {
    let name = &catalog.document.catalog;
    guarded_txn(state, name).put(keys::catalog(name), encode(&catalog.marked()))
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

/// Builds the transaction for the changes that the catalog reconciler derived from `state`. `now_ms` dates the
/// history of the flows that a hold suspends.
///
/// # Errors
/// Fails if one of the flows cannot be changed at the moment.
pub fn commit(state: &ClusterState, commit: &CatalogCommit, now_ms: i64) -> Result<Txn, BadRow> {
    let CatalogCommit { leadership, owner, put, remove, sync } = commit;
    let mut txn = put_sync(state, &owner.catalog, sync.as_ref()).guard(plans::leadership_guard(leadership));
    if !put.is_empty() {
        txn = txn.guard(holds::guard(state));
    }
    let seen = |id: &FlowId| state.flows.get(id).map(|existing| FlowAsRead::from_state(state, id, existing));
    let mut write = |id: &FlowId, flow: Flow| join(&mut txn, &requests::put_flow(id, seen(id).map(|it| it.at), &flow));
    for document in put {
        let keep = state.syncs.get(&owner.catalog).is_some_and(|sync| sync.value.keeps_position(&document.id));
        let bad = |error: BackendError| BadRow::of(document.id.clone(), error.to_string());
        let flow = with_document(state, seen(&document.id), document, keep).map_err(bad)?;
        let flow = rewound(state, &owner.catalog, flow);
        let flow = holds::applied_to(state, seen(&document.id).map(|it| it.flow), flow, now_ms);
        write(&document.id, Flow { owner: Some(owner.clone()), ..flow });
    }
    for (id, existing) in remove.iter().filter_map(|id| state.flows.get_key_value(id)) {
        write(id, requests::forgotten(&existing.value, false));
    }
    Ok(txn)
}

/// Adds the seek that a rollback has requested. It shares a commit with the restored document, so that neither version
/// stores a record before the rewind.
fn rewound(state: &ClusterState, catalog: &CatalogName, flow: Flow) -> Flow {
    let (id, lineage) = (&flow.document.id, state.cluster.as_ref().map_or(0, |cluster| cluster.value.lineage));
    let sought = || {
        let (sync, existing) = (state.syncs.get(catalog)?, state.flows.get(id)?);
        let seek = FlowChange::Seek { position: sync.value.rollout.as_ref()?.rewinds.get(id)?.clone() };
        let seen = FlowAsRead { flow: &flow, ..FlowAsRead::from_state(state, id, existing) };
        requests::changed(id, seen, &seek, lineage, existing.modified.max(sync.modified)).ok()?
    };
    sought().unwrap_or(flow)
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
    if let Some(record) = state.unreadable.flow(&document.id) {
        return Err(BackendError::WrongState(record.to_string()));
    }
    let Some(seen) = seen else { return Ok(Flow::new(document.clone())) };
    let changed = requests::applied(Some(seen), document, keep)?;
    Ok(changed.map_or_else(|| Flow { requested_node: None, ..seen.flow.clone() }, |(_, flow)| flow))
}
