//! Notifies the external control plane that requested a transfer when the transfer has finished. Also removes old
//! finished transfers. Only the coordinator does this work.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tenure_core::{
    id::FlowId,
    lifecycle::Records,
    transfer::{
        FoundTransfer, MAX_ENDED_TRANSFERS,
        notifications::{Delivery, Notification, NotificationSchedule},
    },
};
use tenure_store::Txn;
use tracing::warn;

use super::{backend::ServerBackend, calls};
use crate::records::{requests, transfers};

const TICK_INTERVAL: Duration = Duration::from_millis(250);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends notifications and removes old transfers until the process exits. `send` makes one attempt to deliver a
/// notification.
pub async fn notify(server: Arc<ServerBackend>, send: impl Fn(Notification) -> BoxFuture<'static, Delivery> + Send) {
    let (mut notifier, mut in_flight, mut tick) =
        (NotificationSchedule::default(), FuturesUnordered::new(), server.world.sleep(TICK_INTERVAL));
    // The revision at which there was last nothing to do. New work can only come from a change in the store.
    let mut idle_at = None;
    loop {
        tokio::select! {
            biased;
            Some((flow, delivery)) = in_flight.next() => {
                if notifier.record_attempt(server.world.now(), &flow, delivery) {
                    mark_notified(&server, &flow, delivery);
                }
                continue;
            }
            () = &mut tick => tick = server.world.sleep(TICK_INTERVAL),
        }
        let known = server.read_model.snapshot();
        if known.records().is_coordinator(&server.me) && idle_at != Some(known.revision()) {
            for (flow, notification) in notifier.due(server.world.now(), known.records()) {
                let attempt = server.world.timeout(RESPONSE_TIMEOUT, send(notification));
                in_flight.push(attempt.map(|delivery| (flow, delivery.unwrap_or(Delivery::Failed))));
            }
            let retire = transfers::retire(known.records(), MAX_ENDED_TRANSFERS);
            idle_at = (notifier.is_idle() && retire.is_none()).then(|| known.revision());
            commit(&server, retire);
        }
    }
}

fn mark_notified(server: &ServerBackend, flow: &FlowId, delivery: Delivery) {
    if delivery != Delivery::Accepted {
        warn!(%flow, "giving up on notifying the control plane that a transfer has ended, after one minute of rejections");
    }
    let known = server.read_model.snapshot();
    let found = Records::find(known.records(), flow).and_then(FoundTransfer::of);
    commit(server, found.map(|found| requests::put_flow(flow, Some(found.at), &found.notified())));
}

/// Commits a transaction in the background. Errors are ignored, because the work then remains pending and is retried on
/// a later tick.
fn commit(server: &ServerBackend, txn: Option<Txn>) {
    let Some(txn) = txn else { return };
    let (world, store) = (Arc::clone(&server.world), Arc::clone(&server.store));
    server.world.spawn(Box::pin(async move { drop(calls::commit(&*world, &*store, txn).await) }));
}
