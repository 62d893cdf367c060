//! Handles a control plane's request about a transfer. The handler reads the transfer's records from the store, decides
//! what to do, and commits any change. It repeats these steps until it can respond.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tenure_control::{
    cluster_state::Stored,
    lifecycle::Records,
    store_entry::Flow,
    transfer::{
        TransferState, access_token,
        gateway::{self, GatewayDenial, GatewayRecords},
        rules::{Denial, Signal, SignalDecision, Verb, decide},
    },
};
use tenure_document::{
    flow::{
        Document, Reason,
        spec::{Secret, Text},
    },
    id::{FlowId, Revision},
    release::unread,
};
use tenure_store::Snapshot;
use tenure_system::keyring;

use super::{ServerBackend, calls};
use crate::{
    backend::{BackendError, SignalError, SignalOutcome, TransferBackend},
    records::{KeyKind, keys, requests},
};

/// Maximum time to work on a request. The control plane handles all transfers on a single thread, so it is better to
/// fail quickly and let it retry.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for one attempt. It limits the wait for a request that was sent to a store leader that has since failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The outcome of one attempt.
enum AttemptOutcome {
    Decided(Result<SignalOutcome, Denial>),
    Committed,
    /// The transfer is still stopping. The value is the latest revision of the flow's record and the gateways' records.
    Stopping(Revision),
}

impl TransferBackend for ServerBackend {
    fn signal(
        &self,
        flow: FlowId,
        mut signal: Signal,
        stop_timeout: Duration,
    ) -> BoxFuture<'_, Result<SignalOutcome, SignalError>> {
        Box::pin(async move {
            let stopped_by = self.world.now().after(stop_timeout);
            let mut until = self.world.now().after(REQUEST_TIMEOUT);
            while self.world.now() < until {
                let timeout = ATTEMPT_TIMEOUT.min(until.since(self.world.now()));
                match self.world.timeout(timeout, self.try_signal(&flow, &mut signal)).await {
                    Some(Ok(AttemptOutcome::Decided(response))) => return response.map_err(SignalError::Denied),
                    Some(Ok(AttemptOutcome::Stopping(at))) => {
                        let stopped = self
                            .world
                            .timeout(stopped_by.since(self.world.now()), self.wait_for_stop(&flow, &signal, at));
                        stopped.await.ok_or(SignalError::StopPending)?;
                        until = self.world.now().after(REQUEST_TIMEOUT);
                    }
                    Some(Ok(AttemptOutcome::Committed) | Err(BackendError::Raced)) | None => (),
                    Some(Err(BackendError::Unavailable(_) | BackendError::Unknown(_))) => {
                        self.world.sleep(RETRY_DELAY).await
                    }
                    Some(Err(error)) => return Err(SignalError::Refused(error)),
                }
            }
            Err(SignalError::Unavailable)
        })
    }

    fn admit(&self, flow: &FlowId) -> Result<Stored<Arc<Flow>>, GatewayDenial> {
        let known = self.read_model.snapshot();
        gateway::admit(known.records(), &self.me, self.node.valid_session(self.world.now()), flow).cloned()
    }

    fn unseal(&self, document: Document) -> BoxFuture<'_, Result<Document, Reason>> {
        Box::pin(keyring::opened(document, &*self.keys))
    }
}

impl ServerBackend {
    async fn try_signal(&self, id: &FlowId, signal: &mut Signal) -> Result<AttemptOutcome, BackendError> {
        self.seal(std::slice::from_mut(signal)).await?;
        let prefixes = vec![keys::flow(id), keys::stop_record(id), keys::GATEWAYS.into()];
        let read = calls::read_all(&*self.world, &*self.store, prefixes).await?;
        let (existing, stop_record) =
            (calls::record::<Arc<Flow>>(&read, keys::flow(id))?, calls::record(&read, keys::stop_record(id))?);
        let records =
            existing.as_ref().map(|flow| Records { id, flow, assignment: None, stop_record: stop_record.as_ref() });
        let gateways = gateway_records(&read)?;
        match (decide(records, signal).map(|it| it.after_gateways(existing.as_ref(), &gateways)), &existing) {
            (Err(denial), _) => Ok(AttemptOutcome::Decided(Err(denial))),
            (Ok(SignalDecision::Respond(state)), Some(existing)) => {
                Ok(AttemptOutcome::Decided(Ok(self.signaled(&existing.value, signal, state).await?)))
            }
            (Ok(SignalDecision::Wait | SignalDecision::Respond(_)), _) => {
                // A view without the latest record of a gateway could show the stop as confirmed, and never wait.
                let revisions = existing.iter().map(|it| it.modified).chain(gateways.values().map(|it| it.modified));
                Ok(AttemptOutcome::Stopping(revisions.max().unwrap_or_default()))
            }
            (Ok(SignalDecision::Commit(flow)), _) => {
                let is_new = existing.as_ref().is_none_or(|existing| existing.value.document != flow.document);
                let older = unread(&flow.document, self.read_model.snapshot().records().versions());
                older.filter(|_| is_new).map_or(Ok(()), |older| Err(BackendError::OlderNode(older)))?;
                self.commit(requests::put_flow(id, existing.as_ref().map(|it| it.modified), &flow))
                    .await
                    .map(|_| AttemptOutcome::Committed)
            }
        }
    }

    async fn signaled(
        &self,
        flow: &Flow,
        signal: &Signal,
        state: TransferState,
    ) -> Result<SignalOutcome, BackendError> {
        let profile = flow.transfer.iter().map(|transfer| transfer.profile.as_str()).collect();
        let has_address = matches!(signal.verb, Verb::Create(..) | Verb::Resume(_)) && !state.is_pending();
        let token = match access_token(flow).filter(|_| has_address) {
            Some(token) => Some(self.opened_token(token).await?),
            None => None,
        };
        let lacks_renewal = flow.transfer.as_ref().is_some_and(|it| it.pulls) && flow.token_grant().is_none();
        Ok(SignalOutcome { state, profile, token, gateway: flow.gateway().cloned(), lacks_renewal })
    }

    /// Decrypts a transfer's access token. The result is a [`Secret::Value`].
    pub(in crate::runtime) async fn opened_token(&self, token: &Secret) -> Result<Secret, BackendError> {
        match keyring::opened(Text::Secret(token.clone()), &*self.keys).await {
            Ok(Text::Secret(token @ Secret::Value(_))) => Ok(token),
            _ => Err(BackendError::Unavailable("cannot decrypt the transfer's access token".to_owned())),
        }
    }

    /// Waits until the transfer's flow is no longer stopping, so that the request can be retried. Cached cluster state
    /// from before revision `since` is ignored.
    async fn wait_for_stop(&self, id: &FlowId, signal: &Signal, since: Revision) {
        let mut revisions = self.read_model.revisions();
        let waits = || {
            let known = self.read_model.snapshot();
            let state = known.records();
            let decision = decide(Records::find(state, id), signal);
            let decision = decision.map(|it| it.after_gateways(state.flows.get(id), &state.gateways));
            known.revision() < since || decision == Ok(SignalDecision::Wait)
        };
        while waits() && revisions.changed().await.is_ok() {}
    }
}

fn gateway_records(read: &Snapshot) -> Result<GatewayRecords, BackendError> {
    let mut records = GatewayRecords::new();
    for entry in &read.entries {
        if let Some(KeyKind::Gateway(name)) = keys::parse(&entry.key) {
            records.extend(calls::record(read, entry.key.clone())?.map(|record| (name, record)));
        }
    }
    Ok(records)
}
