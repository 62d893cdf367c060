//! Handles a control plane's request about a transfer by repeating read, decide and commit until there is a response.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tenure_connect::keyring;
use tenure_core::{
    flow::spec::{Secret, Text},
    id::{FlowId, Revision},
    lifecycle::Records,
    record::Flow,
    release::unread,
    transfer::{
        TransferState,
        rules::{Denial, Signal, SignalDecision, Verb, decide},
    },
};

use super::{ServerBackend, calls};
use crate::{
    api::backend::{NotSignaled, Refusal, Signaled, TransferBackend},
    records::{keys, requests},
};

/// Maximum time to work on a request. The control plane handles all transfers on a single thread, so it is better to
/// fail quickly and let it retry.
const CALL_WITHIN: Duration = Duration::from_secs(5);
/// Timeout for one attempt. It limits the wait for a request that was sent to a store leader that has since failed.
const TRY_WITHIN: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(50);

/// The outcome of one attempt.
enum Tried {
    Decided(Result<Signaled, Denial>),
    Committed,
    /// A stop is in progress according to the flow record at this revision.
    Stopping(Revision),
}

impl TransferBackend for ServerBackend {
    fn signal(
        &self,
        flow: FlowId,
        mut signal: Signal,
        stop_within: Duration,
    ) -> BoxFuture<'_, Result<Signaled, NotSignaled>> {
        Box::pin(async move {
            let stopped_by = self.world.now().after(stop_within);
            let mut until = self.world.now().after(CALL_WITHIN);
            while self.world.now() < until {
                let patience = TRY_WITHIN.min(until.since(self.world.now()));
                match self.world.within(patience, self.try_signal(&flow, &mut signal)).await {
                    Some(Ok(Tried::Decided(answer))) => return answer.map_err(NotSignaled::Denied),
                    Some(Ok(Tried::Stopping(at))) => {
                        let stopped =
                            self.world.within(stopped_by.since(self.world.now()), self.stop_of(&flow, &signal, at));
                        stopped.await.ok_or(NotSignaled::StopPending)?;
                        until = self.world.now().after(CALL_WITHIN);
                    }
                    Some(Ok(Tried::Committed) | Err(Refusal::Raced)) | None => (),
                    Some(Err(Refusal::Unavailable(_) | Refusal::Unknown(_))) => self.world.sleep(PAUSE).await,
                    Some(Err(refusal)) => return Err(NotSignaled::Refused(refusal)),
                }
            }
            Err(NotSignaled::Unavailable)
        })
    }
}

impl ServerBackend {
    async fn try_signal(&self, id: &FlowId, signal: &mut Signal) -> Result<Tried, Refusal> {
        self.seal(std::slice::from_mut(signal)).await?;
        let read = calls::read_all(&*self.world, &*self.store, vec![keys::flow(id), keys::verdict(id)]).await?;
        let (there, verdict) =
            (calls::record::<Arc<Flow>>(&read, keys::flow(id))?, calls::record(&read, keys::verdict(id))?);
        let records = there.as_ref().map(|flow| Records { id, flow, assignment: None, verdict: verdict.as_ref() });
        match (decide(records, signal), &there) {
            (Err(denial), _) => Ok(Tried::Decided(Err(denial))),
            (Ok(SignalDecision::Answer(state)), Some(there)) => {
                Ok(Tried::Decided(Ok(self.signaled(&there.value, signal, state).await?)))
            }
            (Ok(SignalDecision::Wait | SignalDecision::Answer(_)), _) => {
                Ok(Tried::Stopping(there.as_ref().map(|it| it.modified).unwrap_or_default()))
            }
            (Ok(SignalDecision::Commit(flow)), _) => {
                let older = unread(&flow.document, self.read_model.snapshot().records().versions());
                older.filter(|_| there.is_none()).map_or(Ok(()), |older| Err(Refusal::OlderNode(older)))?;
                self.commit(requests::put_flow(id, there.as_ref().map(|it| it.modified), &flow))
                    .await
                    .map(|_| Tried::Committed)
            }
        }
    }

    async fn signaled(&self, flow: &Flow, signal: &Signal, state: TransferState) -> Result<Signaled, Refusal> {
        let profile = flow.transfer.iter().map(|transfer| transfer.profile.as_str()).collect();
        let Some(ingest) =
            flow.document.source.ingest.as_ref().filter(|_| matches!(signal.verb, Verb::Create(..) | Verb::Resume(_)))
        else {
            return Ok(Signaled { state, profile, token: None });
        };
        match keyring::opened(Text::Secret(ingest.token.clone()), &*self.keys).await {
            Ok(Text::Secret(Secret::Value(token))) => Ok(Signaled { state, profile, token: Some(token) }),
            _ => Err(Refusal::Unavailable("cannot decrypt the transfer's access token".to_owned())),
        }
    }

    /// Waits until this server's read model shows that the request no longer needs to wait for the stop.
    async fn stop_of(&self, id: &FlowId, signal: &Signal, since: Revision) {
        let mut revisions = self.read_model.revisions();
        let waits = || {
            let known = self.read_model.snapshot();
            known.revision() < since || decide(Records::find(known.records(), id), signal) == Ok(SignalDecision::Wait)
        };
        while waits() && revisions.changed().await.is_ok() {}
    }
}
