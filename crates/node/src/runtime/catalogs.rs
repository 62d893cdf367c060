//! The task that drives the catalog reconciler state machine. Each server runs one.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tenure_control::{
    catalog::{
        Catalog, CatalogStatus, HarmedFlows,
        reconciler::{CatalogCommit, Effect, Input, Knowledge, ListReaderId, Reconciler},
    },
    cluster_state::ClusterState,
    coordinator::BatchResult,
};
use tenure_document::{
    flow::spec::{HasSecrets, Secret},
    id::FlowId,
};
use tenure_system::keyring::Keyring;
use tracing::{info, warn};

use super::{
    backend::{
        ServerBackend,
        credentials::{StoredCredentials, compat},
    },
    calls::STORE_TIMEOUT,
};
use crate::records::{catalogs, plans};

const TICK_INTERVAL: Duration = Duration::from_millis(500);

/// Reconciles the catalogs while this server is the coordinator. `broadcast` sends a catalog's status to the other
/// servers.
///
/// Run this on the threads that run pipelines. Processing a catalog with many rows takes seconds, and the other threads
/// must stay free to renew sessions.
pub async fn reconcile(server: Arc<ServerBackend>, broadcast: impl Fn(&CatalogStatus) + Send) {
    let mut machine = Reconciler::new(server.me.clone());
    let mut in_flight: FuturesUnordered<BoxFuture<'_, Input>> = FuturesUnordered::new();
    let (mut revisions, status) = (server.read_model.revisions(), server.node.status());
    let mut stored_credentials = StoredCredentials::default();
    loop {
        if stored_credentials.seal_if_due(&server).await {
            // The pending changes may have credentials in plain text.
            machine = Reconciler::new(server.me.clone());
            in_flight.clear();
        }
        let awaited = machine.awaits();
        let reached = async { drop(revisions.wait_for(|now| Some(*now) >= awaited).await) };
        let input = tokio::select! {
            biased;
            Some(input) = in_flight.next() => input,
            () = reached, if awaited.is_some() => Input::Tick,
            () = server.world.sleep(TICK_INTERVAL) => Input::Tick,
        };
        let (now, session, mut to_broadcast) = (server.world.now(), status.borrow().session, Vec::new());
        let snapshot = server.read_model.snapshot();
        let activity = |id: &FlowId| snapshot.activity(now, id);
        let output = |id: &FlowId| snapshot.output(now, id);
        let has_backlog = |id: &FlowId| snapshot.has_backlog(now, id);
        let known = Knowledge {
            state: snapshot.records(),
            at: snapshot.revision(),
            session,
            activity: &activity,
            output: &output,
            unix_ms: server.world.unix_micros() / 1000,
            has_backlog: &has_backlog,
        };
        for effect in machine.step(now, known, input) {
            match effect {
                Effect::Read(reader, catalog) => in_flight.push(Box::pin(read(&server, reader, catalog))),
                Effect::Commit(reader, decided) => in_flight.push(commit(&server, known.state, reader, &decided)),
                Effect::Report(status) => {
                    log(snapshot.catalog_status(&status.catalog).map(|(before, _)| before), &status);
                    to_broadcast.push(status);
                }
            }
        }
        drop(snapshot);
        for status in to_broadcast {
            broadcast(&status);
            server.read_model.catalog_reported(now, status);
        }
    }
}

async fn read(server: &ServerBackend, reader: ListReaderId, catalog: Arc<Catalog>) -> Input {
    let document = &catalog.document;
    let listed = async {
        // Avoid creating sealing keys in a cluster that has no secrets.
        let has_secrets = !document.secrets.is_empty() || document.has_secret(Secret::is_sealed);
        let keyring = if has_secrets { server.keys.for_sealing().await } else { Ok(Keyring::random()) };
        let (keyring, mut opened) = (keyring.map_err(|error| error.to_string())?, document.clone());
        keyring.open(&mut opened);
        server.check_nodes_can_read(&opened).map_err(|error| error.to_string())?;
        let keeps_plain = compat::keeps_plain_rows(server.read_model.snapshot().records(), &document.catalog);
        let mut listing = server.list(opened, &keyring, keeps_plain).await?;
        // Only the rows show whether a catalog that declares no secret has credentials.
        let mut has_credentials = false;
        if !has_secrets {
            listing.change_secrets(&mut |secret| has_credentials |= secret.is_sealed());
        }
        if has_credentials {
            keyring.open(&mut listing);
            server.keys.for_sealing().await.map_err(|error| error.to_string())?.seal(&mut listing);
        }
        Ok(listing)
    };
    Input::Read(reader, listed.await)
}

/// Returns a future that commits the reconciler's changes. The transaction is built immediately, from the same cluster
/// state that the reconciler used.
fn commit<'s>(
    server: &'s ServerBackend,
    state: &ClusterState,
    reader: ListReaderId,
    decided: &CatalogCommit,
) -> BoxFuture<'s, Input> {
    let txn = catalogs::commit(state, decided, server.world.unix_micros() / 1000);
    let (catalog, removed) = (decided.owner.catalog.clone(), decided.remove.clone());
    Box::pin(async move {
        let result = match txn {
            Ok(txn) => server.world.timeout(server.store.scale_timeout(STORE_TIMEOUT), server.store.commit(txn)).await,
            Err(row) => return Input::Unwritable(reader, row),
        };
        let result = result.map_or(BatchResult::Unknown, plans::batch_result);
        if matches!(result, BatchResult::Done(_)) && !removed.is_empty() {
            info!(%catalog, flows = ?removed, "removing flows that belong to a catalog");
        }
        Input::CommitFinished(reader, result)
    })
}

/// Logs a catalog's problems when they first appear.
fn log(before: Option<&CatalogStatus>, now: &CatalogStatus) {
    let catalog = &now.catalog;
    if let Some(error) = now.error.as_ref().filter(|_| before.is_none_or(|before| before.error != now.error)) {
        warn!(%catalog, ?error, "cannot read or use a catalog's rows; its flows are left unchanged");
    }
    let holds = |status: &CatalogStatus| status.held_removals.is_some() || status.failed_wave.is_some();
    if holds(now) && !before.is_some_and(holds) {
        let cause = now.failed_wave.as_ref().map(|wave| HarmedFlows::summary(&wave.harms));
        warn!(%catalog, cause, "a catalog is holding back removals or changes; run `tenure catalog show` for details");
    }
}
