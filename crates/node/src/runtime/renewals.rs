//! Renews the access tokens of the pull transfers that this cluster consumes. Only the coordinator requests new tokens.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tenure_control::transfer::{
    TransferUpdate,
    renewal::{ReaderStatus, RefreshRequest, RenewalError, RenewalSchedule, RenewedToken},
};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::Moment,
};
use tenure_system::keyring;
use tracing::{info, warn};

use super::{
    backend::ServerBackend,
    notifications::{MAX_UPDATES_PER_TICK, commit},
};
use crate::{read_model::ClusterSnapshot, records::requests};

const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for one attempt. It is longer than the timeout of the request itself, which gives a better error.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

/// The outcome of one request for a new token.
pub type RefreshOutcome = Result<RenewedToken, RenewalError>;

/// Renews tokens until the process exits. `send` sends one request, whose secrets are decrypted.
pub async fn renew(
    server: Arc<ServerBackend>,
    send: impl Fn(RefreshRequest) -> BoxFuture<'static, RefreshOutcome> + Send + Sync,
) {
    let mut schedule = RenewalSchedule::default();
    let (mut in_flight, mut tick) = (FuturesUnordered::new(), server.world.sleep(TICK_INTERVAL));
    // The revision at which there was last no renewable token.
    let mut idle_at = None;
    loop {
        tokio::select! {
            biased;
            Some((request, outcome)) = in_flight.next() => {
                record(&mut schedule, server.world.now(), &request, outcome);
                continue;
            }
            () = &mut tick => tick = server.world.sleep(TICK_INTERVAL),
        }
        let (known, now) = (server.read_model.snapshot(), server.world.now());
        let is_coordinator = known.records().is_coordinator(&server.me);
        if schedule.is_idle() && (!is_coordinator || idle_at == Some(known.revision())) {
            continue;
        }
        let due = schedule.due(now, known.records(), |id| observe(&known, now, id).filter(|_| is_coordinator));
        idle_at = schedule.is_idle().then(|| known.revision());
        in_flight.extend(due.send.into_iter().map(|request| attempt(&server, request, &send)));
        for TransferUpdate { id, replaces, flow } in due.updates.into_iter().take(MAX_UPDATES_PER_TICK) {
            commit(&server, requests::put_flow(&id, Some(replaces), &flow));
        }
    }
}

fn observe(known: &ClusterSnapshot, now: Moment, id: &FlowId) -> Option<ReaderStatus> {
    let flow = known.flow(now, id)?;
    let report = &flow.holder_status()?.report;
    Some(ReaderStatus { stage: report.stage, code: report.reason.as_ref().map(|reason| reason.code) })
}

/// Sends one request, and seals the new secrets.
async fn attempt(
    server: &ServerBackend,
    request: RefreshRequest,
    send: &(impl Fn(RefreshRequest) -> BoxFuture<'static, RefreshOutcome> + Sync),
) -> (RefreshRequest, RefreshOutcome) {
    let exchange = async {
        // Get the keys first. A failure after the request would lose a refresh token that the provider has rotated.
        let keys = server.keys.for_sealing().await;
        let keys = keys.map_err(|_| RenewalError("the cluster's encryption keys cannot be read".to_owned()))?;
        let secrets = keyring::opened(request.secrets.clone(), &*server.keys).await;
        let secrets = secrets.map_err(|reason| RenewalError(reason.detail))?;
        let mut renewed = send(RefreshRequest { secrets, ..request.clone() }).await?;
        keys.seal(&mut renewed.secrets);
        Ok(renewed)
    };
    let outcome = server.world.timeout(ATTEMPT_TIMEOUT, exchange).await;
    (request, outcome.unwrap_or_else(|| Err(RenewalError(format!("the attempt took longer than {ATTEMPT_TIMEOUT:?}")))))
}

/// Records an outcome. Only the first of consecutive failures is logged, and the flow's reason shows the latest one.
fn record(schedule: &mut RenewalSchedule, now: Moment, request: &RefreshRequest, outcome: RefreshOutcome) {
    let (flow, error) = (&request.flow, outcome.as_ref().err().cloned());
    let outcome =
        outcome.map_err(|why| Reason::new(Code::SourceFailed, format!("cannot renew the access token: {why}")));
    match (schedule.record_attempt(now, request, outcome), error) {
        (Some(0), Some(RenewalError(why))) => {
            warn!(%flow, why, "cannot renew the transfer's access token; retrying with backoff")
        }
        (Some(failures @ 1..), None) => info!(%flow, failures, "renewed the transfer's access token"),
        _ => (),
    }
}
