//! Handles the API requests for catalogs, holds and sealed secrets.

use std::{collections::BTreeMap, ops::Bound, time::Duration};

use futures_util::future::BoxFuture;
use serde_json::value::RawValue;
use tenure_control::{
    catalog::{Catalog, CatalogAction, FieldChange, Owner, Stamp, Survey},
    cluster_state::ClusterState,
    store_entry::{Flow, holds::Hold},
};
use tenure_document::{
    catalog::CatalogDocument,
    flow::{
        Spec,
        spec::{HasSecrets, Secret},
    },
    host::{Host, Zone},
    id::{CatalogName, FlowId, Revision},
    release::unread_catalog,
};
use tenure_store::Txn;
use tenure_system::keyring::Keyring;

use super::{MAX_FLOWS_PER_COMMIT, ServerBackend, credentials::compat, has_clear_secret, hosts::first_hosts};
use crate::{
    backend::{
        AppliedCatalog, ApplyEffect, BackendError, Caller, CatalogBackend, CatalogChange, CatalogOptions,
        CatalogPreview, HoldChange, PruneSelection, PruneView, Rollback, backup::IMPORT_UNFINISHED, position_change,
        rollback_target,
    },
    read_model::ClusterSnapshot,
    records::{
        catalogs::{self, CatalogUpdate},
        core_revision, holds, join, requests,
    },
    runtime::{
        calls::{MAX_ATTEMPTS, STORE_TIMEOUT},
        lister,
    },
};

/// Number of flows that a catalog preview shows in full.
const MAX_PREVIEW_SAMPLES: usize = 3;
/// Maximum time for which applying a catalog waits for the rows that show which flows start again.
const POSITION_CHECK_TIMEOUT: Duration = Duration::from_secs(15);

impl CatalogBackend for ServerBackend {
    fn apply_catalog(
        &self,
        document: CatalogDocument,
        caller: Caller,
    ) -> BoxFuture<'_, Result<(ApplyEffect, Revision), BackendError>> {
        Box::pin(async move { self.store_catalog(document, &CatalogOptions::default(), caller).await })
    }

    fn apply_catalog_checked(
        &self,
        document: CatalogDocument,
        options: CatalogOptions,
        caller: Caller,
    ) -> BoxFuture<'_, Result<AppliedCatalog, BackendError>> {
        Box::pin(async move {
            let (keep, (mut positions, mut effects, mut positions_error)) =
                (options.keep_positions, Default::default());
            match self.may_change_flows(document.clone()).await {
                Ok(false) if !keep => (),
                Err(error) if !keep => positions_error = Some(error.to_string()),
                Ok(_) | Err(_) => {
                    match self.world.timeout(POSITION_CHECK_TIMEOUT, self.check_catalog(document.clone(), keep)).await {
                        Some(Ok(preview)) => (positions, effects) = (preview.positions, preview.effects),
                        // A catalog can be applied while its source is down, or out of this server's reach.
                        Some(Err(BackendError::Unreadable(why))) => positions_error = Some(why),
                        Some(Err(error)) => return Err(error),
                        None => {
                            positions_error =
                                Some(format!("reading the rows took more than {POSITION_CHECK_TIMEOUT:?}"))
                        }
                    }
                }
            }
            let name = document.catalog.clone();
            let (effect, revision) = self.store_catalog(document, &options, caller).await?;
            if keep {
                self.carry_positions(&name).await?;
            }
            Ok(AppliedCatalog { effect, revision, positions, positions_error, effects })
        })
    }

    fn check_catalog(
        &self,
        mut document: CatalogDocument,
        keep: bool,
    ) -> BoxFuture<'_, Result<CatalogPreview, BackendError>> {
        Box::pin(async move {
            self.check_nodes_can_read(&document)?;
            self.mark_catalog(&mut document);
            let keeps_plain = compat::keeps_plain_rows(self.read_model.snapshot().records(), &document.catalog);
            let keyring = self.keys.for_comparing().await?;
            keyring.seal(&mut document);
            let update = CatalogUpdate {
                document: &document,
                options: &CatalogOptions::keeping(keep),
                restores: None,
                stamp: &Stamp::default(),
            };
            let (effect, _) = catalogs::applied(self.read_model.snapshot().records(), update)?;
            let listing = self
                .list(document.clone(), &keyring, keeps_plain)
                .await
                .map_err(|error| BackendError::Unreadable(error.0))?;
            let snapshot = self.read_model.snapshot();
            let samples = listing.flows(snapshot.records()).take(MAX_PREVIEW_SAMPLES).map(|it| it.hidden()).collect();
            let created = snapshot.records().catalogs.get(&document.catalog).map_or(Revision(0), |it| it.created);
            let state = snapshot.records();
            let earlier = state.syncs.get(&document.catalog).filter(|_| !catalogs::changes_flows(state, &document));
            let stored = state.catalogs.get(&document.catalog);
            let changes = stored.map(|it| FieldChange::between(&it.value.document, &document)).unwrap_or_default();
            let rolled_back = stored.and_then(|it| it.value.rolled_back(&document));
            let owner = Owner { catalog: document.catalog, created };
            let mut survey = Survey::of(listing, &owner, document.adopt, state);
            let needs_force =
                |version| format!("this is version {version}, which was rolled back; applying it needs --force");
            survey.notices.extend(rolled_back.map(needs_force));
            survey.notices.extend((effect == ApplyEffect::Created).then(|| first_hosts(&survey)).flatten());
            let mut positions = Vec::new();
            let uncarried =
                uncarried_flows(state, &owner.catalog).filter(|id| keep && !survey.changed.contains_key(*id));
            let unchanged = uncarried.map(|id| (id, &*state.flows[id].value.document));
            for (id, new) in survey.changed.iter().map(|(id, new)| (id, &**new)).chain(unchanged) {
                let is_kept = keep || earlier.is_some_and(|sync| sync.value.keeps_position(id));
                let change = position_change(&state.flows[id].value, new, is_kept)?;
                positions.extend(change.map(|change| (id.clone(), change)));
            }
            Ok(CatalogPreview { effect, changes, effects: survey.effects(state), survey, samples, positions })
        })
    }

    fn flows_of_row(&self, name: CatalogName, row: Box<RawValue>) -> BoxFuture<'_, Result<Vec<Spec>, BackendError>> {
        Box::pin(async move {
            let stored = self.read_model.snapshot().records().catalogs.get(&name).map(|it| it.value.document.clone());
            let catalog = stored.ok_or_else(|| BackendError::NotFound { kind: "catalog", name: name.to_string() })?;
            let mut flows = lister::flows_of_row(catalog, &row, &self.keys.for_comparing().await?)
                .map_err(BackendError::Invalid)?;
            self.approve_trial(&name, &mut flows).await?;
            flows
                .into_iter()
                .map(|flow| flow.check().map_err(|all| BackendError::Invalid(all[0].to_string())))
                .collect()
        })
    }

    fn change_catalog(
        &self,
        name: CatalogName,
        change: CatalogChange,
        caller: Caller,
    ) -> BoxFuture<'_, Result<Revision, BackendError>> {
        let stamp = self.stamp(caller);
        Box::pin(async move {
            let hosts = if let CatalogChange::ApproveHosts(patterns) = &change {
                self.zones(patterns).await
            } else {
                Vec::new()
            };
            Ok(self.write(|snapshot| Ok(((), changed(snapshot, &name, &change, &hosts, &stamp)?))).await?.1)
        })
    }

    fn roll_back_catalog(
        &self,
        name: CatalogName,
        to: Option<u64>,
        options: CatalogOptions,
        caller: Caller,
    ) -> BoxFuture<'_, Result<Rollback, BackendError>> {
        let stamp = self.stamp(caller);
        Box::pin(async move {
            let plan = |snapshot: &ClusterSnapshot| {
                let state = snapshot.records();
                let Some(target) = rollback_target(state, &name, to)? else {
                    return Ok(((None, Vec::new()), catalogs::guarded_txn(state, &name)));
                };
                let (document, restores) = (&target.document, Some(target.version.number));
                let (_, txn) = catalogs::applied(
                    state,
                    CatalogUpdate { document, options: &options, restores: Some(target), stamp: &stamp },
                )?;
                Ok(((restores, FieldChange::between(&state.catalogs[&name].value.document, document)), txn))
            };
            let ((restores, changes), revision) = self.write(plan).await?;
            if options.keep_positions {
                self.carry_positions(&name).await?;
            }
            Ok(Rollback { restores, changes, revision })
        })
    }

    fn change_hold(
        &self,
        labels: BTreeMap<String, String>,
        change: HoldChange,
        caller: Caller,
    ) -> BoxFuture<'_, Result<(bool, Revision), BackendError>> {
        let hold = Hold { labels, stamp: self.stamp(caller) };
        Box::pin(self.write(move |snapshot| {
            let state = snapshot.records();
            let txn = match change {
                HoldChange::Place => holds::placed(state, &hold)?,
                HoldChange::Release => holds::released(state, &hold.labels),
            };
            Ok((!txn.ops.is_empty(), txn))
        }))
    }

    fn prune_catalog(
        &self,
        name: CatalogName,
        selection: PruneSelection,
        dry_run: bool,
    ) -> BoxFuture<'_, Result<PruneView, BackendError>> {
        Box::pin(async move { self.prune(&name, &selection, dry_run).await })
    }

    fn seal_for_comparing<'a>(&'a self, specs: &'a mut [Spec]) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.mark_flows(specs);
            if specs.iter().any(has_clear_secret)
                && let Ok(keyring) = self.keys.for_comparing().await
            {
                specs.iter_mut().for_each(|spec| keyring.seal(spec));
            }
        })
    }

    fn rekey(&self, force: bool) -> BoxFuture<'_, Result<usize, BackendError>> {
        Box::pin(async move {
            let keyring = self.keys.renew(force).await?;
            let (mut records, mut after) = (0, None);
            loop {
                let plan = |snapshot: &ClusterSnapshot| {
                    let (last, txn) = resealed_records(snapshot.records(), after.as_ref(), &keyring);
                    Ok(((last, txn.ops.len()), txn))
                };
                match self.write(plan).await?.0 {
                    (_, 0) => return Ok(records + self.reseal_control_planes(&keyring).await?),
                    (last, more) => (records, after) = (records + more, last.or(after)),
                }
            }
        })
    }
}

impl ServerBackend {
    async fn store_catalog(
        &self,
        mut document: CatalogDocument,
        options: &CatalogOptions,
        caller: Caller,
    ) -> Result<(ApplyEffect, Revision), BackendError> {
        self.check_nodes_can_read(&document)?;
        self.mark_catalog(&mut document);
        self.seal(std::slice::from_mut(&mut document)).await?;
        let stamp = self.stamp(caller);
        let update = CatalogUpdate { document: &document, options, restores: None, stamp: &stamp };
        let plan = |snapshot: &ClusterSnapshot| {
            let (effect, txn) = catalogs::applied(snapshot.records(), update)?;
            let same = snapshot.records().catalogs.get(&document.catalog).filter(|_| txn.ops.is_empty());
            Ok(((effect, same.map(|existing| existing.modified)), txn))
        };
        let ((effect, unchanged), at) = self.write(plan).await?;
        Ok((effect, unchanged.unwrap_or(at)))
    }

    /// Carries over the positions of the catalog's stopped flows that are already in their new table. The reconciler
    /// would not write them, because their documents are up to date.
    async fn carry_positions(&self, name: &CatalogName) -> Result<(), BackendError> {
        let plan = |snapshot: &ClusterSnapshot| {
            let (state, mut txn) = (snapshot.records(), Txn::new());
            for id in uncarried_flows(state, name).take(MAX_FLOWS_PER_COMMIT) {
                let existing = &state.flows[id];
                let scopes = existing.value.scopes_after(&existing.value.document, true);
                let one =
                    requests::put_flow(id, Some(existing.modified), &Flow { scopes, ..Flow::clone(&existing.value) });
                if !txn.has_room_for(&one) {
                    break;
                }
                join(&mut txn, &one);
            }
            Ok((txn.ops.len(), txn))
        };
        while self.write(plan).await?.0 > 0 {}
        Ok(())
    }

    /// Returns whether applying the catalog can change existing flows in a way that the stored catalog would not.
    async fn may_change_flows(&self, mut new: CatalogDocument) -> Result<bool, BackendError> {
        self.mark_catalog(&mut new);
        self.keys.for_comparing().await?.seal(&mut new);
        Ok(catalogs::changes_flows(self.read_model.snapshot().records(), &new))
    }

    /// Rejects a catalog if any live node runs a release that is too old to read the catalog. Call this before the
    /// catalog's secrets are encrypted, because the check must read any placeholders in them.
    pub(in crate::runtime) fn check_nodes_can_read(&self, document: &CatalogDocument) -> Result<(), BackendError> {
        let unread = unread_catalog(document, self.read_model.snapshot().records().versions());
        unread.map_or(Ok(()), |unread| Err(BackendError::OlderNode(unread)))
    }

    /// Commits the transaction that `plan` builds from the current cluster state. Plans again if a concurrent write
    /// conflicts with it.
    pub(super) async fn write<T>(
        &self,
        plan: impl Fn(&ClusterSnapshot) -> Result<(T, Txn), BackendError>,
    ) -> Result<(T, Revision), BackendError> {
        for _ in 0..MAX_ATTEMPTS {
            if let Some(Ok(now)) = self.world.timeout(STORE_TIMEOUT, self.store.read(Vec::new())).await {
                self.wait_for_revision(core_revision(now.at)).await;
            }
            let (planned, txn) = plan(&self.read_model.snapshot())?;
            match self.commit(txn).await {
                Ok(at) => {
                    self.wait_for_revision(at).await;
                    return Ok((planned, at));
                }
                Err(BackendError::Raced) => (),
                Err(error) => return Err(error),
            }
        }
        Err(BackendError::Raced)
    }
}

/// Returns the catalog's flows that would carry their positions over if their own documents were applied again.
fn uncarried_flows<'s>(state: &'s ClusterState, name: &'s CatalogName) -> impl Iterator<Item = &'s FlowId> {
    state.flows.iter().filter_map(move |(id, stored)| {
        let flow: &Flow = &stored.value;
        let is_own = !flow.forget && state.owner_of(flow).is_some_and(|owner| owner.catalog == *name);
        (is_own && flow.can_still_carry() && flow.position_change(&flow.document, true).is_some()).then_some(id)
    })
}

/// `hosts` are the patterns of [`CatalogChange::ApproveHosts`], after their lookup.
fn changed(
    snapshot: &ClusterSnapshot,
    name: &CatalogName,
    change: &CatalogChange,
    hosts: &[(Host, Zone)],
    stamp: &Stamp,
) -> Result<Txn, BackendError> {
    let state = snapshot.records();
    let Some(catalog) = state.catalogs.get(name) else {
        return Err(BackendError::NotFound { kind: "catalog", name: name.to_string() });
    };
    let status = snapshot.catalog_status(name).map(|(status, _)| status);
    let stored = state.syncs.get(name);
    let mut sync = stored.map(|it| it.value.clone()).unwrap_or_default();
    match *change {
        CatalogChange::Remove { with_flows: false } => return Ok(catalogs::put_sync(state, name, None)),
        CatalogChange::Remove { with_flows: true } => {
            let mut txn = catalogs::put_catalog(state, &Catalog { forget: true, ..Catalog::clone(&catalog.value) });
            // Create the catalog's sync record if it is missing. Otherwise the reconciler would skip this catalog and
            // never remove it.
            if stored.is_none() {
                join(&mut txn, &catalogs::put_sync(state, name, Some(&sync)));
            }
            return Ok(txn);
        }
        _ if stored.is_none() => {
            return Err(BackendError::WrongState(format!("{name} is paused: {IMPORT_UNFINISHED}")));
        }
        CatalogChange::Read => sync.reads_requested += 1,
        CatalogChange::ApproveHosts(_) => sync.approve_hosts(hosts),
        CatalogChange::Pause | CatalogChange::Resume if sync.is_paused == (*change == CatalogChange::Pause) => (),
        CatalogChange::Pause => {
            sync.is_paused = true;
            sync.record(CatalogAction::Pause, stamp.clone());
        }
        CatalogChange::Resume => {
            sync.is_paused = false;
            sync.record(CatalogAction::Resume, stamp.clone());
        }
        CatalogChange::Approve(digest) => {
            let failed = status.into_iter().flat_map(|it| it.failed_wave.iter().chain(&it.earlier_failed_waves));
            let harms = failed.filter(|wave| wave.digest == digest).flat_map(|wave| &wave.harms);
            if let Some(held) = status.and_then(|it| it.held_removals.as_ref()).filter(|held| held.digest == digest) {
                if sync.approved.replace(digest) != Some(digest) {
                    sync.record(CatalogAction::ApproveRemovals(held.count), stamp.clone());
                }
            } else if sync.approve_wave(digest, harms.map(|it| it.harm.clone())) {
                sync.record(CatalogAction::ApproveWave, stamp.clone());
            } else {
                let why = format!(
                    "{digest} does not match the changes of {name} that are waiting for approval; see `tenure \
                     catalog show {name}`"
                );
                return Err(BackendError::WrongState(why));
            }
        }
    }
    Ok(catalogs::put_sync(state, name, Some(&sync)))
}

/// Builds a transaction that re-encrypts some of the secrets that still use an old key. The transaction covers either
/// one catalog or one batch of flows. The batch starts after the flow ID `after`. Also returns the ID of the last flow
/// in the batch.
fn resealed_records(state: &ClusterState, after: Option<&FlowId>, keyring: &Keyring) -> (Option<FlowId>, Txn) {
    for existing in state.catalogs.values() {
        if let Some(catalog) = resealed(&*existing.value, keyring) {
            return (None, catalogs::put_catalog(state, &catalog));
        }
    }
    let (mut last, mut txn) = (None, Txn::new());
    for (id, existing) in
        state.flows.range::<FlowId, _>((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    {
        let Some(flow) = resealed(&*existing.value, keyring) else { continue };
        let one = requests::put_flow(id, Some(existing.modified), &Flow { requested_node: None, ..flow });
        if txn.ops.len() == MAX_FLOWS_PER_COMMIT || !txn.has_room_for(&one) {
            break;
        }
        join(&mut txn, &one);
        last = Some(id.clone());
    }
    (last, txn)
}

/// Re-seals a document with the current key. Returns `None` if none of its secrets uses an old key.
pub(super) fn resealed<D: HasSecrets>(document: &D, keyring: &Keyring) -> Option<D> {
    let is_old = |secret: &Secret| matches!(secret, Secret::Sealed(sealed) if sealed.key() != keyring.current() && keyring.has(sealed.key()));
    let mut document = document.clone();
    document.has_secret(is_old).then(|| {
        keyring.open(&mut document);
        keyring.seal(&mut document);
        document
    })
}
