//! Notifies the external control plane that requested a transfer when the transfer has started, failed or finished.
//! Also removes old finished transfers. Only the coordinator does this work.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tenure_control::transfer::{
    MAX_ENDED_TRANSFERS, TransferUpdate,
    monitor::{FlowObservation, TransferMonitor},
    notifications::{Notification, NotificationSchedule, SendResult, TransferEvent},
};
use tenure_document::{id::FlowId, moment::Moment};
use tenure_store::Txn;
use tracing::warn;

use super::{backend::ServerBackend, calls};
use crate::{
    read_model::ClusterSnapshot,
    records::{requests, transfers},
};

const TICK_INTERVAL: Duration = Duration::from_millis(250);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of transfers that are updated in one tick. The rest follow in later ticks.
pub(super) const MAX_UPDATES_PER_TICK: usize = 128;

/// Sends notifications and removes old transfers until the process exits. `send` makes one attempt to deliver a
/// notification. A transfer is reported as failed once it has kept failing for `fail_after`.
pub async fn notify(
    server: Arc<ServerBackend>,
    fail_after: Duration,
    send: impl Fn(Notification) -> BoxFuture<'static, SendResult> + Send + Sync,
) {
    let (mut schedule, mut monitor) = (NotificationSchedule::default(), TransferMonitor::new(fail_after));
    let (mut in_flight, mut tick) = (FuturesUnordered::new(), server.world.sleep(TICK_INTERVAL));
    // The revision at which there was last no notification to send and no transfer to remove. New work of these kinds
    // can only come from a change in the store.
    let mut idle_at = None;
    loop {
        tokio::select! {
            biased;
            Some((flow, delivery)) = in_flight.next() => {
                if schedule.record_attempt(server.world.now(), &flow, delivery) && delivery != SendResult::Accepted {
                    warn!(%flow, "giving up on a notification, because the control plane keeps rejecting it");
                }
                continue;
            }
            () = &mut tick => tick = server.world.sleep(TICK_INTERVAL),
        }
        let (known, now) = (server.read_model.snapshot(), server.world.now());
        let is_idle = idle_at == Some(known.revision());
        if !known.records().is_coordinator(&server.me) || is_idle && monitor.is_idle() {
            continue;
        }
        let mut updates = monitor.updates(now, known.records(), |id| observe(&known, now, id));
        if !is_idle {
            let due = schedule.due(now, known.records());
            in_flight.extend(due.send.into_iter().map(|notification| attempt(&server, notification, &send)));
            updates.extend(due.done);
            let retire = transfers::retire(known.records(), MAX_ENDED_TRANSFERS);
            idle_at = (schedule.is_idle() && retire.is_none()).then(|| known.revision());
            retire.into_iter().for_each(|txn| commit(&server, txn));
        }
        for TransferUpdate { id, replaces, flow } in updates.into_iter().take(MAX_UPDATES_PER_TICK) {
            commit(&server, requests::put_flow(&id, Some(replaces), &flow));
        }
    }
}

fn observe<'a>(known: &'a ClusterSnapshot, now: Moment, id: &FlowId) -> Option<FlowObservation<'a>> {
    let report = &known.flow(now, id)?.holder_status()?.report;
    Some(FlowObservation {
        token: report.token,
        stage: report.stage,
        reason: report.reason.as_ref(),
        position: report.position.as_deref(),
        has_committed: report.rates.committed > 0,
    })
}

/// Makes one attempt to deliver a notification, with its access token decrypted.
async fn attempt(
    server: &ServerBackend,
    mut notification: Notification,
    send: &(impl Fn(Notification) -> BoxFuture<'static, SendResult> + Sync),
) -> (FlowId, SendResult) {
    let flow = notification.flow.clone();
    if let TransferEvent::Failed(code) = notification.event {
        warn!(%flow, reason = code.as_str(), "the transfer has failed; notifying the control plane");
    }
    let deliver = async {
        if let Some(token) = &mut notification.token {
            *token = server.opened_token(token).await.ok()?;
        }
        Some(send(notification).await)
    };
    (flow, server.world.timeout(RESPONSE_TIMEOUT, deliver).await.flatten().unwrap_or(SendResult::Failed))
}

/// Commits a transaction in the background. Errors are ignored, because the work then remains pending and is retried on
/// a later tick.
pub(super) fn commit(server: &ServerBackend, txn: Txn) {
    let (world, store) = (Arc::clone(&server.world), Arc::clone(&server.store));
    server.world.spawn(Box::pin(async move { drop(calls::commit(&*world, &*store, txn).await) }));
}
