//! Implements the API's `Backend` trait for a server, using the store and the server's in-memory view of the cluster.

mod backup;
mod catalogs;
mod control_planes;
pub(super) mod credentials;
mod hosts;
mod prune;
mod revocations;
mod transfers;

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, future::BoxFuture, stream};
use prometheus_client::registry::Registry;
use tenure_connector::world::World;
use tenure_control::{
    cluster_state::{ClusterState, Stored, UnreadableCause},
    placement::plan::can_have,
    store_entry::{Cordon, Flow, history::Stamp},
    transfer::ID_PREFIX,
};
use tenure_document::{
    features::Features,
    flow::{
        Spec,
        spec::{HasSecrets, Secret},
    },
    id::{FlowId, NodeName, Revision},
    moment::Moment,
    release::unread,
};
use tenure_flow_rules::scope::PositionChange;
use tenure_store::{MAX_TXN_BYTES, Store, Txn};

use super::{
    calls::{self, MAX_ATTEMPTS},
    cluster_keys::ClusterKeys,
    lister::Lister,
    node::NodeHandle,
    preview, standing,
    store_engine::StoreEngine,
};
use crate::{
    backend::{
        ApplyEffect, ApplyOutcome, Backend, BackendError, Caller, CatalogBackend, ClusterStatus, FlowChange, IfMatch,
        NotReady, PlanPreview, backup::BackupBackend, position_change, tokens::RevocationBackend,
    },
    read_model::{ClusterSnapshot, ReadModel},
    records::{encode, holds, join, keys, requests},
};

/// Maximum number of flows in one commit when many are applied at once.
const MAX_FLOWS_PER_COMMIT: usize = 64;
/// Generous estimate of the bytes that one flow adds to a commit on top of its document. It covers the other fields of
/// the flow's store entry, and the transaction guard.
const RECORD_OVERHEAD_BYTES: usize = 1024;
/// Maximum number of concurrent commits for one apply request.
const MAX_CONCURRENT_COMMITS: usize = 4;
/// Maximum time that a response is delayed until this server's view of the cluster includes the request's commit.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The components that a server uses to handle API requests.
pub struct ServerBackend {
    /// The clock.
    pub world: Arc<dyn World>,
    /// The node's name.
    pub me: NodeName,
    /// The coordination store.
    pub store: Arc<dyn Store>,
    /// This server's view of the cluster.
    pub read_model: ReadModel,
    /// The store engine, which reports the store's status.
    pub engine: Arc<dyn StoreEngine>,
    /// Handle to the local node.
    pub node: NodeHandle,
    /// The node's metrics.
    pub registry: Registry,
    /// The encryption keys for sealed secrets.
    pub keys: Arc<ClusterKeys>,
    /// Reads the rows of catalogs.
    pub lister: Lister,
    /// Whether this server acts as a data plane, which runs transfers for external control planes. If so, users cannot
    /// create flows whose IDs start with `dps.`, because those IDs are reserved for transfers.
    pub is_data_plane: bool,
}

impl Backend for ServerBackend {
    fn me(&self) -> &NodeName {
        &self.me
    }

    fn now(&self) -> Moment {
        self.world.now()
    }

    fn read_model(&self) -> &ReadModel {
        &self.read_model
    }

    fn apply(&self, specs: Vec<Spec>, only_if: IfMatch) -> BoxFuture<'_, Vec<ApplyOutcome>> {
        Box::pin(self.apply_all(specs, only_if, false))
    }

    fn apply_keeping_positions(&self, specs: Vec<Spec>, only_if: IfMatch) -> BoxFuture<'_, Vec<ApplyOutcome>> {
        Box::pin(self.apply_all(specs, only_if, true))
    }

    fn change(
        &self,
        flow: FlowId,
        change: FlowChange,
        only_if: IfMatch,
        caller: Caller,
    ) -> BoxFuture<'_, Result<Revision, BackendError>> {
        Box::pin(async move {
            let at = self.change_flow(&flow, &change, &only_if, &self.stamp(caller)).await?;
            self.wait_for_revision(at).await;
            Ok(at)
        })
    }

    fn cordon(&self, node: NodeName, cordon: Option<Cordon>) -> BoxFuture<'_, Result<Revision, BackendError>> {
        Box::pin(async move {
            let known = {
                let snapshot = self.read_model.snapshot();
                snapshot.records().nodes.contains_key(&node) || snapshot.records().cordons.contains_key(&node)
            };
            if !known {
                return Err(BackendError::NotFound { kind: "node", name: node.to_string() });
            }
            let at = self.commit(requests::put_cordon(&node, cordon)).await?;
            self.wait_for_revision(at).await;
            Ok(at)
        })
    }

    fn cluster(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(async move {
            let status = self.engine.store_status();
            let snapshot = self.read_model.snapshot();
            let facts = snapshot.records().cluster.as_ref().map(|s| s.value.clone());
            ClusterStatus {
                engine: self.engine.name(),
                id: facts.as_ref().map(|c| c.id.clone()).unwrap_or_default(),
                lineage: facts.map_or(0, |c| c.lineage),
                raft: status.raft,
                database: status.database,
                revision: snapshot.revision(),
                quorum: status.quorum,
            }
        })
    }

    fn remove_member(&self, name: NodeName) -> BoxFuture<'_, Result<(), BackendError>> {
        self.engine.remove_member(name)
    }

    fn plan(&self) -> BoxFuture<'_, Result<PlanPreview, BackendError>> {
        Box::pin(async move {
            let snapshot = self.read_model.snapshot();
            Ok(preview::plan_preview(snapshot.records(), snapshot.revision()))
        })
    }

    fn ready(&self) -> Result<(), NotReady> {
        standing::check(&self.node, &*self.engine)?;
        match self.read_model.snapshot().is_complete() {
            true => Ok(()),
            false => Err(NotReady("the cluster state has not been fully loaded yet".to_owned())),
        }
    }

    fn registry(&self) -> &Registry {
        &self.registry
    }

    fn catalogs(&self) -> Result<&dyn CatalogBackend, BackendError> {
        Ok(self)
    }

    fn backups(&self) -> Result<&dyn BackupBackend, BackendError> {
        Ok(self)
    }

    fn revocations(&self) -> Result<&dyn RevocationBackend, BackendError> {
        Ok(self)
    }
}

impl ServerBackend {
    fn stamp(&self, Caller { token, note }: Caller) -> Stamp {
        Stamp { at_ms: self.world.unix_micros() / 1000, by: token, note }
    }

    /// Seals any plaintext secrets in the documents.
    async fn seal(&self, documents: &mut [impl HasSecrets]) -> Result<(), BackendError> {
        if documents.iter().any(has_clear_secret) {
            let keyring = self.keys.for_sealing().await?;
            documents.iter_mut().for_each(|document| keyring.seal(document));
        }
        Ok(())
    }

    /// Waits until this server's view of the cluster has caught up with revision `at`. A timeout is ignored, because
    /// the commit that created the revision has already succeeded.
    async fn wait_for_revision(&self, at: Revision) {
        let mut revisions = self.read_model.revisions();
        drop(self.world.timeout(CATCH_UP_TIMEOUT, revisions.wait_for(|now| *now >= at)).await);
    }

    /// Applies flows. With `keep`, they carry their positions over.
    async fn apply_all(&self, mut specs: Vec<Spec>, only_if: IfMatch, keep: bool) -> Vec<ApplyOutcome> {
        self.mark_flows(&mut specs);
        if let Err(error) = self.seal(&mut specs).await {
            let refused = |spec: &Spec| ApplyOutcome::of(spec, Err(error.clone()));
            return specs.iter().map(refused).collect();
        }
        let chunks = chunks(specs);
        let outcomes: Vec<Vec<ApplyOutcome>> = stream::iter(chunks)
            .map(|chunk| self.apply_chunk(chunk, &only_if, keep))
            .buffered(MAX_CONCURRENT_COMMITS)
            .collect()
            .await;
        let outcomes: Vec<ApplyOutcome> = outcomes.into_iter().flatten().collect();
        let last = outcomes.iter().filter_map(|o| o.result.as_ref().ok()).map(|(_, at)| *at).max();
        if let Some(at) = last {
            self.wait_for_revision(at).await;
        }
        outcomes
    }

    /// Applies a chunk of flows in one commit. If that commit conflicts or is too large, applies them one by one.
    async fn apply_chunk(&self, specs: Vec<Spec>, only_if: &IfMatch, keep: bool) -> Vec<ApplyOutcome> {
        let planned: Vec<Result<Planned, BackendError>> = {
            let snapshot = self.read_model.snapshot();
            let cluster_state = snapshot.records();
            let plan = |spec: &Spec| {
                let existing = cluster_state.flows.get(&spec.id);
                plan_apply(self, &snapshot, spec, existing, only_if, keep)
            };
            specs.iter().map(plan).collect()
        };
        let mut txn = Txn::new();
        planned.iter().flatten().for_each(|planned| join(&mut txn, &planned.txn));
        // The flows were split into chunks by the size of their new documents. Each flow's store entry also contains
        // its earlier documents, so the commit may still be too large.
        let shared = match txn.validation_error() {
            Some(_) => None,
            None if txn.guards.is_empty() => Some(Ok(Revision(0))),
            None => Some(self.commit(txn).await),
        };
        let mut outcomes = Vec::with_capacity(specs.len());
        for (spec, planned) in specs.iter().zip(planned) {
            outcomes.push(match (planned, &shared) {
                (Err(error), _) => ApplyOutcome::of(spec, Err(error)),
                (Ok(planned), Some(Ok(at))) => planned.outcome(spec, *at),
                (Ok(_), None | Some(Err(BackendError::Raced))) => self.apply_one(spec, only_if, keep).await,
                (Ok(_), Some(Err(error))) => ApplyOutcome::of(spec, Err(error.clone())),
            });
        }
        outcomes
    }

    /// Creates or updates one flow. Reads the existing flow directly from the store, because this server's cached copy
    /// may be stale.
    async fn apply_one(&self, spec: &Spec, only_if: &IfMatch, keep: bool) -> ApplyOutcome {
        for _ in 0..MAX_ATTEMPTS {
            let existing = match self.read_flow(&spec.id).await {
                Ok(existing) => existing,
                Err(_) if self.read_model.snapshot().records().unreadable.flow(&spec.id).is_some() => None,
                Err(error) => return ApplyOutcome::of(spec, Err(error)),
            };
            let planned = {
                let snapshot = self.read_model.snapshot();
                plan_apply(self, &snapshot, spec, existing.as_ref(), only_if, keep)
            };
            let planned = match planned {
                Ok(planned) => planned,
                Err(error) => return ApplyOutcome::of(spec, Err(error)),
            };
            match self.commit(planned.txn.clone()).await {
                Ok(at) => return planned.outcome(spec, at),
                Err(BackendError::Raced) => (),
                Err(error) => return ApplyOutcome::of(spec, Err(error)),
            }
        }
        ApplyOutcome::of(spec, Err(BackendError::Raced))
    }

    async fn change_flow(
        &self,
        id: &FlowId,
        change: &FlowChange,
        only_if: &IfMatch,
        stamp: &Stamp,
    ) -> Result<Revision, BackendError> {
        for _ in 0..MAX_ATTEMPTS {
            let Some(existing) = self.read_flow(id).await? else {
                return Err(BackendError::NotFound { kind: "flow", name: id.to_string() });
            };
            if !only_if.allows(existing.modified) {
                return Err(BackendError::Stale { now: existing.modified });
            }
            let changed = {
                let snapshot = self.read_model.snapshot();
                // Users may not remove a flow that a catalog manages. The exception is a flow that the catalog is
                // already removing, because a user may need to force that removal.
                if let (FlowChange::Forget { .. }, Some(catalog)) = (change, snapshot.owner_of(&existing.value))
                    && !existing.value.forget
                {
                    return Err(BackendError::Owned(catalog.clone()));
                }
                let now = existing.modified.max(snapshot.revision());
                let seen = requests::FlowAsRead::from_state(snapshot.records(), id, &existing);
                let lineage = snapshot.records().cluster.as_ref().map_or(0, |cluster| cluster.value.lineage);
                let changed = requests::changed(id, seen, change, lineage, now)?;
                if let FlowChange::Move { to } = change {
                    if is_on(snapshot.records(), id, to) {
                        return Ok(existing.modified);
                    }
                    may_move(snapshot.records(), id, to)?;
                }
                changed
            };
            let Some(mut flow) = changed else { return Ok(existing.modified) };
            if let Some(action) = change.action() {
                flow = flow.with_action(action, stamp.clone());
            } else if let (FlowChange::Acknowledge { .. }, Some(acknowledged)) = (change, &mut flow.acknowledged) {
                acknowledged.stamp = stamp.clone();
            }
            match self.commit(requests::put_flow(id, Some(existing.modified), &flow)).await {
                Err(BackendError::Raced) => (),
                finished => return finished,
            }
        }
        Err(BackendError::Raced)
    }

    async fn read_flow(&self, id: &FlowId) -> Result<Option<Stored<Arc<Flow>>>, BackendError> {
        calls::read(&*self.world, &*self.store, keys::flow(id)).await
    }

    async fn commit(&self, txn: Txn) -> Result<Revision, BackendError> {
        self.check_admitted()?;
        calls::commit(&*self.world, &*self.store, txn).await
    }

    /// Fails while this node stays out of the cluster. It does not know which documents the older nodes can read.
    fn check_admitted(&self) -> Result<(), BackendError> {
        self.node.reason_to_stay_out().map_or(Ok(()), |why| Err(BackendError::Unavailable(why)))
    }
}

struct Planned {
    effect: ApplyEffect,
    txn: Txn,
    /// The revision of the stored flow, if applying the document changes nothing.
    unchanged: Option<Revision>,
    position: Option<PositionChange>,
}

impl Planned {
    fn outcome(&self, spec: &Spec, committed: Revision) -> ApplyOutcome {
        let result = Ok((self.effect, self.unchanged.unwrap_or(committed)));
        ApplyOutcome { position: self.position.clone(), ..ApplyOutcome::of(spec, result) }
    }
}

fn has_clear_secret(document: &impl HasSecrets) -> bool {
    document.has_secret(|secret| matches!(secret, Secret::Value(_)))
}

/// Splits the specs into chunks that each fit in one commit.
fn chunks(specs: Vec<Spec>) -> Vec<Vec<Spec>> {
    let mut chunks: Vec<Vec<Spec>> = Vec::new();
    let mut bytes = 0;
    for spec in specs {
        let size = encode(spec.document()).len() + RECORD_OVERHEAD_BYTES;
        match chunks.last_mut().filter(|chunk| chunk.len() < MAX_FLOWS_PER_COMMIT && bytes + size <= MAX_TXN_BYTES) {
            Some(chunk) => {
                bytes += size;
                chunk.push(spec);
            }
            None => {
                bytes = size;
                chunks.push(vec![spec]);
            }
        }
    }
    chunks
}

/// Plans the transaction that applies one spec. Fails if the spec is rejected.
fn plan_apply(
    server: &ServerBackend,
    snapshot: &ClusterSnapshot,
    spec: &Spec,
    existing: Option<&Stored<Arc<Flow>>>,
    only_if: &IfMatch,
    keep: bool,
) -> Result<Planned, BackendError> {
    // A damaged record is replaced as if the flow were new. A record of a newer release is intact, so it is kept.
    let stored_at = match snapshot.records().unreadable.flow(&spec.id).filter(|_| existing.is_none()) {
        None => existing.map(|s| s.modified),
        Some(record) => match record.cause {
            UnreadableCause::Damaged(_) => Some(record.modified),
            UnreadableCause::Needs(_) => return Err(BackendError::WrongState(record.to_string())),
        },
    };
    let has = stored_at.unwrap_or(Revision(0));
    if !only_if.allows(has) {
        return Err(BackendError::Stale { now: has });
    }
    if let Some(catalog) = existing.and_then(|existing| snapshot.owner_of(&existing.value)) {
        return Err(BackendError::Owned(catalog.clone()));
    }
    if server.is_data_plane && existing.is_none() && spec.id.as_str().starts_with(ID_PREFIX) {
        return Err(BackendError::Transfer);
    }
    let cluster_state = snapshot.records();
    let seen = existing.map(|existing| requests::FlowAsRead::from_state(cluster_state, &spec.id, existing));
    match requests::applied(seen, spec.document(), keep)? {
        // The flow looks unchanged, but this server's cached copy may be stale. Make the commit check that the stored
        // flow is still at the cached revision.
        None => {
            let unchanged = existing.map(|s| s.modified);
            Ok(Planned {
                effect: ApplyEffect::Unchanged,
                txn: requests::as_seen(&spec.id, unchanged),
                unchanged,
                position: None,
            })
        }
        Some((effect, flow)) => {
            if let Some(unread) = unread(spec.document(), cluster_state.versions()) {
                return Err(BackendError::OlderNode(unread));
            }
            let needs = Features::of_flow(spec.document());
            if cluster_state.lacks(needs) {
                return Err(BackendError::MissingFeature(needs));
            }
            let now_ms = server.world.unix_micros() / 1000;
            let flow = holds::applied_to(cluster_state, existing.map(|it| &*it.value), flow, now_ms);
            let txn = requests::put_flow(&spec.id, stored_at, &flow).guard(holds::guard(cluster_state));
            let position = existing.map(|it| position_change(&it.value, spec.document(), keep));
            Ok(Planned { effect, txn, unchanged: None, position: position.transpose()?.flatten() })
        }
    }
}

fn is_on(cluster_state: &ClusterState, id: &FlowId, node: &NodeName) -> bool {
    cluster_state.assignments.get(id).is_some_and(|a| a.value.is_active() && a.value.node == *node)
}

/// Checks that the target node of a move exists and is allowed to run the flow.
fn may_move(cluster_state: &ClusterState, id: &FlowId, to: &NodeName) -> Result<(), BackendError> {
    if !cluster_state.nodes.contains_key(to) {
        return Err(BackendError::NotFound { kind: "node", name: to.to_string() });
    }
    can_have(cluster_state, id, to)
        .map_err(|why| BackendError::WrongState(format!("cannot move the flow to {to}: {}", why.reason().detail)))
}
