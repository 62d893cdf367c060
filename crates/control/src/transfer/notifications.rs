//! Notifies a control plane that a transfer has started, failed or completed. There is no queue. Instead, the stored
//! transfer shows which notifications are outstanding, so a new coordinator continues where the previous one left off.
//!
//! A transfer has only one notification in progress at a time, so its notifications arrive in order.

use std::{collections::BTreeMap, time::Duration};

use tenure_document::{
    base_url::BaseUrl,
    flow::{reason::Code, spec::Secret},
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::supervisor::backoff_span;

use super::{FoundTransfer, TransferApi, TransferState, TransferUpdate, access_token, gateway::Gateway};
use crate::{cluster_state::ClusterState, lifecycle::Records, store_entry::Flow};

/// How long to keep retrying a notification that the control plane rejects. A rejection can be temporary: the control
/// plane may receive the notification before it receives the response to its own `start` request.
const REJECTION_RETRY_PERIOD: Duration = Duration::from_secs(60);
/// How long to keep retrying `prepared` or `started` while the control plane responds with 500. EDC responds so to a
/// repetition of a notification that it has already accepted, which would otherwise block all later notifications.
const ERROR_RETRY_PERIOD: Duration = Duration::from_secs(600);
const MAX_IN_FLIGHT: usize = 32;

/// The event that a notification reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferEvent {
    /// A consumer that answered `PREPARING` is ready.
    Prepared,
    /// The flow of a provider that answered `STARTING` is running.
    Started,
    /// The transfer's flow has failed with this reason.
    Failed(Code),
    /// All data has been transferred.
    Completed,
}

/// A notification that is due to be sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Notification {
    /// The transfer's ID as given by its control plane.
    pub transfer: String,
    /// The text from which the notification's message ID is derived. Every delivery attempt uses the same text.
    pub message: String,
    /// The callback URL from the request that created the transfer, if it had one.
    pub callback: Option<BaseUrl>,
    /// The ID of the control plane that created the transfer, if it is known.
    pub control_plane: Option<String>,
    /// The API to use.
    pub api: TransferApi,
    /// The event to report.
    pub event: TransferEvent,
    /// For [`TransferEvent::Failed`], the status of the HTTP response that is the cause.
    pub failed_status: Option<u16>,
    /// The transfer's state.
    pub state: TransferState,
    /// The name of the transfer's profile.
    pub profile: String,
    /// The ID of the transfer's flow.
    pub flow: FlowId,
    /// The access token, if the notification includes this cluster's data address.
    pub token: Option<Secret>,
    /// How the gateways serve the transfer, if they do.
    pub gateway: Option<Gateway>,
}

/// The work that is due.
#[derive(Debug, Default)]
pub struct DueNotifications {
    /// The notifications to send. Report each outcome to [`NotificationSchedule::record_attempt`].
    pub send: Vec<Notification>,
    /// The updates that mark notifications as done. An update is returned again until the store shows it.
    pub done: Vec<TransferUpdate>,
}

/// The outcome of one delivery attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SendResult {
    /// The control plane responded with 2xx.
    Accepted,
    /// The control plane responded with 3xx or 4xx.
    Refused,
    /// The control plane responded with 500.
    Errored,
    /// The control plane responded with another 5xx status, or not at all. This is retried indefinitely.
    Failed,
}

/// The delivery attempts made by the current coordinator.
#[derive(Debug, Default)]
pub struct NotificationSchedule(BTreeMap<FlowId, DeliveryAttempts>);

#[derive(Debug, Default)]
struct DeliveryAttempts {
    count: u32,
    next: Moment,
    is_under_way: bool,
    refused_since: Option<Moment>,
    event: Option<TransferEvent>,
    is_done: bool,
}

impl NotificationSchedule {
    /// Returns the notifications to send now, and those to mark as done.
    pub fn due(&mut self, now: Moment, state: &ClusterState) -> DueNotifications {
        let (mut before, mut due) = (std::mem::take(&mut self.0), DueNotifications::default());
        let room = MAX_IN_FLIGHT.saturating_sub(before.values().filter(|tries| tries.is_under_way).count());
        for (records, found) in FoundTransfer::all(state) {
            let Some(event) = outstanding(&found) else { continue };
            let tries = before.remove(records.id).filter(|tries| tries.event == Some(event) || tries.is_under_way);
            let tries = tries.unwrap_or(DeliveryAttempts { event: Some(event), ..DeliveryAttempts::default() });
            if tries.is_done {
                due.done.push(TransferUpdate { id: records.id.clone(), replaces: found.at, flow: done(&found, event) });
            } else if !tries.is_under_way && now >= tries.next {
                due.send.push(notification(records, &found, event));
            }
            self.0.insert(records.id.clone(), tries);
        }
        // Keep an attempt that is in progress even if its notification has become obsolete. Its outcome must not be
        // taken for the outcome of a later notification.
        self.0.extend(before.into_iter().filter(|(_, tries)| tries.is_under_way));
        due.send.sort_by_key(|it| self.0[&it.flow].next);
        due.send.truncate(room);
        due.send.iter().for_each(|it| self.0.entry(it.flow.clone()).or_default().is_under_way = true);
        due
    }

    /// Returns true if no transfer was waiting for its notification at the last call of [`NotificationSchedule::due`].
    pub fn is_idle(&self) -> bool {
        self.0.is_empty()
    }

    /// Records the outcome of a delivery attempt. Returns true if there will be no further attempt, because the
    /// control plane has accepted the notification or has rejected it for too long.
    pub fn record_attempt(&mut self, now: Moment, flow: &FlowId, delivery: SendResult) -> bool {
        let tries = self.0.entry(flow.clone()).or_default();
        (tries.count, tries.is_under_way) = (tries.count + 1, false);
        tries.next = now.after(backoff_span(tries.count));
        let is_start = matches!(tries.event, Some(TransferEvent::Prepared | TransferEvent::Started));
        let is_refused = delivery == SendResult::Refused || delivery == SendResult::Errored && is_start;
        tries.refused_since = is_refused.then(|| tries.refused_since.unwrap_or(now));
        let period = if delivery == SendResult::Errored { ERROR_RETRY_PERIOD } else { REJECTION_RETRY_PERIOD };
        tries.is_done =
            delivery == SendResult::Accepted || tries.refused_since.is_some_and(|since| now.since(since) >= period);
        tries.is_done
    }
}

/// Returns the earliest event that the control plane has not been notified of, if the notification can be sent now.
fn outstanding(found: &FoundTransfer<'_>) -> Option<TransferEvent> {
    let transfer = found.transfer;
    let failure = transfer.failure.as_ref().filter(|_| transfer.is_failure_unreported && !found.flow.completed);
    // The older API ends a transfer that has failed, so the flow must have stopped before the notification is sent.
    let failure = failure.filter(|_| transfer.api == TransferApi::Dps || found.reached().is_final());
    match (transfer.is_start_unreported, transfer.reached, failure) {
        (true, TransferState::Prepared, _) => Some(TransferEvent::Prepared),
        (true, TransferState::Started, _) => Some(TransferEvent::Started),
        (_, _, Some(failure)) => Some(TransferEvent::Failed(failure.code)),
        (true, _, None) => None,
        (false, _, None) => {
            (!transfer.notified && found.reached() == TransferState::Completed).then_some(TransferEvent::Completed)
        }
    }
}

fn notification(records: Records<'_>, found: &FoundTransfer<'_>, event: TransferEvent) -> Notification {
    let (transfer, created) = (found.transfer, records.flow.created);
    let (name, state, revision) = match event {
        TransferEvent::Prepared => ("prepared", TransferState::Prepared, created),
        TransferEvent::Started => ("started", TransferState::Started, created),
        // A transfer can fail again after it was suspended and resumed.
        TransferEvent::Failed(_) => ("failed", found.reached(), created.max(transfer.since)),
        TransferEvent::Completed => ("completed", TransferState::Completed, created),
    };
    let has_address = matches!(event, TransferEvent::Prepared | TransferEvent::Started);
    Notification {
        transfer: transfer.id.clone(),
        message: format!("{} {name} {revision}", transfer.id),
        callback: transfer.callback.clone(),
        control_plane: transfer.control_plane.clone(),
        api: transfer.api,
        event,
        failed_status: transfer.failure.as_ref().and_then(|failure| failure.status),
        state,
        profile: transfer.profile.clone(),
        flow: records.id.clone(),
        token: access_token(found.flow).filter(|_| has_address).cloned(),
        gateway: transfer.gateway.clone(),
    }
}

/// Returns the transfer's flow, marked to show that no notification of `event` is outstanding.
fn done(found: &FoundTransfer<'_>, event: TransferEvent) -> Flow {
    found.with(|transfer| match event {
        TransferEvent::Prepared | TransferEvent::Started => transfer.is_start_unreported = false,
        TransferEvent::Failed(_) => {
            transfer.is_failure_unreported = false;
            transfer.notified |= found.desired().is_final();
        }
        TransferEvent::Completed => transfer.notified = true,
    })
}

#[cfg(test)]
mod tests {
    use super::{SendResult::*, *};

    #[test]
    fn a_notification_is_abandoned_only_after_a_minute_of_consecutive_rejections() {
        let (mut notifier, flow) = (NotificationSchedule::default(), FlowId::new("f").unwrap());
        let tries = [(0, Refused), (50, Failed), (9000, Failed), (9001, Refused), (9060, Refused), (9061, Refused)];
        let ends = tries.map(|(second, delivery)| notifier.record_attempt(Moment(second * 1000), &flow, delivery));
        assert_eq!(ends, [false, false, false, false, false, true]);
    }
}
