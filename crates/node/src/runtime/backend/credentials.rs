//! Marks the credentials of applied documents, and seals those that an earlier release has stored in plain text.

pub(in crate::runtime) mod compat;

use std::{collections::BTreeMap, ops::Bound, sync::Arc, time::Duration};

use tenure_control::{
    catalog::Catalog,
    cluster_state::{ClusterState, Stored},
    store_entry::{Flow, Phase},
};
use tenure_document::{
    catalog::CatalogDocument,
    credentials::KnownParams,
    flow::{
        Spec,
        spec::{HasSecrets, Secret},
    },
    id::{CatalogName, FlowId, Revision},
};
use tenure_store::{ERASE_KEY, Txn};
use tracing::{debug, error, info};

use super::{MAX_FLOWS_PER_COMMIT, ServerBackend};
use crate::{
    backend::BackendError,
    read_model::ClusterSnapshot,
    records::{catalogs, core_revision, join, requests},
    runtime::calls::STORE_TIMEOUT,
};

/// Maximum number of flows that are examined at once, because the cluster state is locked meanwhile.
const MAX_FLOWS_PER_LOCK: usize = 1000;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// What each catalog knows about the parameters of its flows.
type Knowledge = BTreeMap<CatalogName, KnownParams>;

/// Seals the stored credentials once in each term of a coordinator.
#[derive(Default)]
pub(in crate::runtime) struct StoredCredentials {
    /// The term in which all records were found sealed, unless an older node has been in the cluster since.
    sealed_in: Option<Revision>,
    /// Whether the store still has to be asked to erase the plain text.
    needs_erasure: bool,
    has_logged_error: bool,
}

impl StoredCredentials {
    /// Seals the records if that is due, and returns true if it may have changed any. No catalog may be compared with
    /// its flows meanwhile, because a key that is not sealed yet would look like a changed row.
    pub(in crate::runtime) async fn seal_if_due(&mut self, server: &ServerBackend) -> bool {
        let mut has_changed = false;
        loop {
            let term = {
                let snapshot = server.read_model.snapshot();
                let state = snapshot.records();
                let is_due = state.is_coordinator(&server.me) && !compat::has_older_node(state.versions());
                state.leadership.as_ref().filter(|_| is_due).map(|leadership| leadership.created)
            };
            if term.is_none() || term == self.sealed_in {
                self.sealed_in = term;
                if term.is_some() && self.needs_erasure {
                    self.needs_erasure = !server.request_erasure().await;
                }
                return has_changed;
            }
            match server.seal_stored_credentials().await {
                Ok(0) => {
                    self.sealed_in = term;
                    self.needs_erasure |= server.lacks_erasure().await;
                }
                Ok(records) => {
                    info!(records, "sealed the credentials that an earlier release has stored in plain text");
                    (self.sealed_in, self.needs_erasure, has_changed) = (term, true, true);
                }
                // Without the keys, no catalog can change a flow that has credentials. Other catalogs must continue.
                Err(BackendError::WrongState(why)) => {
                    if !std::mem::replace(&mut self.has_logged_error, true) {
                        error!("cannot seal the credentials that are stored in plain text, because {why}");
                    }
                    return has_changed;
                }
                Err(error) => {
                    debug!(%error, "cannot seal the stored credentials; retrying in {RETRY_DELAY:?}");
                    has_changed = true;
                    server.world.sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}

impl ServerBackend {
    /// Marks the credentials that are written in flow documents.
    pub(super) fn mark_flows(&self, specs: &mut [Spec]) {
        for spec in specs {
            if let Some(marked) = spec.with_credentials_marked(&KnownParams::default())
                && !compat::keeps_plain_flow(self.read_model.snapshot().records(), &spec.id)
                && let Ok(marked) = marked.check()
            {
                *spec = marked;
            }
        }
    }

    /// Marks the credentials that are written in a catalog's templates.
    pub(super) fn mark_catalog(&self, document: &mut CatalogDocument) {
        if let Some(marked) = document.with_credentials_marked()
            && !compat::keeps_plain_catalog(self.read_model.snapshot().records(), &document.catalog)
        {
            *document = marked;
        }
    }

    /// Returns the number of records that it has changed. Needs no keys unless the cluster has secrets or credentials.
    async fn seal_stored_credentials(&self) -> Result<usize, BackendError> {
        let stored = Vec::from_iter(self.read_model.snapshot().records().catalogs.values().map(|it| it.value.clone()));
        let (mut knowledge, mut records) = (Knowledge::new(), 0);
        for mut catalog in stored.iter().map(|catalog| Catalog::clone(catalog)) {
            if catalog.with_credentials_marked().is_some() {
                records += self.seal_catalog(&catalog.document.catalog).await?;
            }
            if catalog.has_secret(Secret::is_sealed) {
                self.keys.for_comparing().await?.open(&mut catalog);
            }
            knowledge.insert(catalog.document.catalog.clone(), catalog.known_params());
        }
        Ok(records + self.seal_flows(&self.plain_flows(&knowledge).await, &knowledge).await?)
    }

    /// True if the store may have plain text that no coordinator has asked it to erase.
    async fn lacks_erasure(&self) -> bool {
        let sealed = {
            let snapshot = self.read_model.snapshot();
            let state = snapshot.records();
            let is_upgraded = state.cluster.as_ref().is_some_and(|cluster| !cluster.value.began_sealed);
            state.flows.values().filter_map(|it| it.value.sealed_from).max().or(is_upgraded.then_some(Revision(0)))
        };
        let Some(sealed) = sealed else { return false };
        let stored = self.world.timeout(STORE_TIMEOUT, self.store.read(vec![ERASE_KEY.into()])).await;
        let request = stored.and_then(Result::ok).and_then(|stored| stored.entries.first().map(|it| it.modified));
        request.is_none_or(|request| core_revision(request) < sealed)
    }

    /// Asks the store to erase the plain text, once no node's inbox has a copy. Returns true if it has asked.
    async fn request_erasure(&self) -> bool {
        let has_copies = {
            let snapshot = self.read_model.snapshot();
            let state = snapshot.records();
            let is_behind = |(id, flow): (&FlowId, &Stored<Arc<Flow>>)| {
                let assignment = state.assignments.get(id).filter(|it| it.value.phase != Phase::Released);
                assignment.is_some_and(|it| Some(it.value.generation) <= flow.value.sealed_from)
            };
            state.flows.iter().any(is_behind)
        };
        !has_copies && self.commit(Txn::new().put(ERASE_KEY, [])).await.is_ok()
    }

    async fn seal_catalog(&self, name: &CatalogName) -> Result<usize, BackendError> {
        let keyring = self.keys.for_sealing().await?;
        let plan = |snapshot: &ClusterSnapshot| {
            let state = snapshot.records();
            let txn = state.catalogs.get(name).and_then(|it| it.value.with_credentials_marked()).map(|mut catalog| {
                keyring.seal(&mut catalog);
                catalogs::put_catalog(state, &catalog)
            });
            let txn = txn.filter(|txn| txn.validation_error().is_none()).unwrap_or_default();
            Ok((txn.ops.len(), txn))
        };
        Ok(self.write(plan).await?.0)
    }

    async fn plain_flows(&self, knowledge: &Knowledge) -> Vec<FlowId> {
        let (mut plain, mut from) = (Vec::new(), Bound::Unbounded);
        loop {
            {
                let snapshot = self.read_model.snapshot();
                let state = snapshot.records();
                let mut flows = state.flows.range::<FlowId, _>((from, Bound::Unbounded));
                let some = flows.by_ref().take(MAX_FLOWS_PER_LOCK);
                plain.extend(
                    some.filter(|(_, it)| marked(state, &it.value, knowledge).is_some()).map(|it| it.0.clone()),
                );
                let Some((next, _)) = flows.next() else { return plain };
                from = Bound::Included(next.clone());
            }
            self.world.sleep(Duration::from_millis(1)).await;
        }
    }

    async fn seal_flows(&self, mut ids: &[FlowId], knowledge: &Knowledge) -> Result<usize, BackendError> {
        let mut records = 0;
        while !ids.is_empty() {
            let keyring = self.keys.for_sealing().await?;
            let plan = |snapshot: &ClusterSnapshot| {
                let (state, mut txn, mut done) = (snapshot.records(), Txn::new(), 0);
                for id in ids.iter().take(MAX_FLOWS_PER_COMMIT) {
                    if let Some(existing) = state.flows.get(id)
                        && let Some(flow) = marked(state, &existing.value, knowledge)
                    {
                        let mut flow = Flow { sealed_from: Some(existing.modified), requested_node: None, ..flow };
                        keyring.seal(&mut flow);
                        let one = requests::put_flow(id, Some(existing.modified), &flow);
                        if done > 0 && !txn.has_room_for(&one) {
                            break;
                        }
                        // A record that has become too large for the store must not hold up the others.
                        if one.validation_error().is_none() {
                            join(&mut txn, &one);
                        }
                    }
                    done += 1;
                }
                Ok(((done, txn.ops.len()), txn))
            };
            let (done, written) = self.write(plan).await?.0;
            (ids, records) = (&ids[done..], records + written);
        }
        Ok(records)
    }
}

fn marked(state: &ClusterState, flow: &Flow, knowledge: &Knowledge) -> Option<Flow> {
    let known = state.owner_of(flow).and_then(|owner| knowledge.get(&owner.catalog));
    flow.with_credentials_marked(known.unwrap_or(&KnownParams::default()))
}
