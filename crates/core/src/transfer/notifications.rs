//! Notifies a control plane that a transfer is complete. There is no queue. Instead, a notification is sent for every
//! completed transfer that is not yet marked as notified, so a new coordinator continues where the previous one left
//! off.

use std::{collections::BTreeMap, time::Duration};

use super::{FoundTransfer, TransferState};
use crate::{
    cluster_state::ClusterState, director::BaseUrl, flow::supervisor::backoff_span, id::FlowId, moment::Moment,
};

/// How long to keep retrying a notification that the control plane rejects. A rejection can be temporary: the control
/// plane may receive the notification before it receives the response to its own `start` request.
const REJECTION_RETRY_PERIOD: Duration = Duration::from_secs(60);
const MAX_IN_FLIGHT: usize = 32;

/// A notification that is due to be sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Notification {
    /// The transfer's ID as given by its control plane.
    pub transfer: String,
    /// The text from which the notification's message ID is derived. Every delivery attempt uses the same text.
    pub message: String,
    /// The callback URL from the request that created the transfer, if it had one.
    pub callback: Option<BaseUrl>,
}

/// The outcome of one delivery attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Delivery {
    /// The control plane responded with 2xx.
    Accepted,
    /// The control plane responded with 3xx or 4xx.
    Refused,
    /// The control plane responded with 5xx, or not at all. This is retried indefinitely.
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
}

impl NotificationSchedule {
    /// Returns the notifications to send now. The caller must report each outcome to [`NotificationSchedule::record_attempt`].
    pub fn due(&mut self, now: Moment, state: &ClusterState) -> Vec<(FlowId, Notification)> {
        let (mut before, mut due) = (std::mem::take(&mut self.0), Vec::new());
        let room = MAX_IN_FLIGHT.saturating_sub(before.values().filter(|tries| tries.is_under_way).count());
        let is_due = |it: &FoundTransfer<'_>| !it.transfer.notified && it.reached() == TransferState::Completed;
        for (records, FoundTransfer { transfer, .. }) in FoundTransfer::all(state).filter(|(_, it)| is_due(it)) {
            let tries = before.remove(records.id).unwrap_or_default();
            if !tries.is_under_way && now >= tries.next {
                let message = format!("{} completed {}", transfer.id, records.flow.created);
                due.push((
                    records.id.clone(),
                    Notification { transfer: transfer.id.clone(), message, callback: transfer.callback.clone() },
                ));
            }
            self.0.insert(records.id.clone(), tries);
        }
        due.sort_by_key(|(flow, _)| self.0[flow].next);
        due.truncate(room);
        due.iter().for_each(|(flow, _)| self.0.entry(flow.clone()).or_default().is_under_way = true);
        due
    }

    /// Returns true if no transfer was waiting for its notification at the last call of [`NotificationSchedule::due`].
    pub fn is_idle(&self) -> bool {
        self.0.is_empty()
    }

    /// Records the outcome of a delivery attempt. Returns true if the caller should mark the transfer as notified in
    /// the store. If that write fails, the notification is sent again.
    pub fn record_attempt(&mut self, now: Moment, flow: &FlowId, delivery: Delivery) -> bool {
        let tries = self.0.entry(flow.clone()).or_default();
        (tries.count, tries.is_under_way) = (tries.count + 1, false);
        tries.next = now.after(backoff_span(tries.count));
        tries.refused_since = (delivery == Delivery::Refused).then(|| tries.refused_since.unwrap_or(now));
        delivery == Delivery::Accepted
            || tries.refused_since.is_some_and(|since| now.since(since) >= REJECTION_RETRY_PERIOD)
    }
}

#[cfg(test)]
mod tests {
    use super::{Delivery::*, *};

    #[test]
    fn a_minute_of_refusals_ends_the_tries_and_no_outage_does() {
        let (mut notifier, flow) = (NotificationSchedule::default(), FlowId::new("f").unwrap());
        let tries = [(0, Refused), (50, Failed), (9000, Failed), (9001, Refused), (9060, Refused), (9061, Refused)];
        let ends = tries.map(|(second, delivery)| notifier.record_attempt(Moment(second * 1000), &flow, delivery));
        assert_eq!(ends, [false, false, false, false, false, true]);
    }
}
