//! Sends the messages about incidents to one receiver. Only the coordinator does this work.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tenure_control::{
    incidents::{IncidentMessage, IncidentTopic, IncidentWatch, Incidents, OpenProblems},
    store_entry::Desired,
};
use tenure_document::{flow::Reason, id::Revision, moment::Moment};
use tenure_store::Txn;
use tracing::{debug, info, warn};

use super::{backend::ServerBackend, calls};
use crate::{
    backend::BackendError,
    records::{as_seen, encode, keys},
};

/// The flows are examined four times within `after`, but within these limits.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Maximum number of flows that are examined at a time. Status reports and the store's changes wait in the meantime.
const MAX_FLOWS_PER_LOCK: usize = 500;

/// The labels of a flow.
pub type FlowLabels = BTreeMap<String, String>;
/// Makes one attempt to deliver a message, given the labels of each flow that it names.
pub type SendIncident =
    Box<dyn Fn(IncidentMessage, Vec<FlowLabels>) -> BoxFuture<'static, Result<(), Reason>> + Send + Sync>;

/// A receiver of messages about incidents.
pub struct IncidentReceiver {
    /// The name in `[notify.NAME]`.
    pub name: String,
    /// How long a problem must last.
    pub after: Duration,
    /// The labels that a flow must have.
    pub labels: FlowLabels,
    /// Delivers a message.
    pub send: SendIncident,
}

/// The state of one term as coordinator.
struct Term {
    watch: IncidentWatch,
    /// The stored incidents and their revision, unless they must be read again.
    stored: Option<(Incidents, Option<Revision>)>,
    /// When the next attempt to send is due, and the delay before it.
    retry: (Moment, Duration),
}

/// Reports incidents until the process exits.
pub async fn report(server: Arc<ServerBackend>, receiver: IncidentReceiver) {
    let (interval, mut term) = ((receiver.after / 4).clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL), None);
    loop {
        server.world.sleep(interval).await;
        if !server.read_model.snapshot().records().is_coordinator(&server.me) {
            term = None;
            continue;
        }
        let (watch, retry) = (|| IncidentWatch::new(receiver.after, server.world.now()), Default::default());
        let term = term.get_or_insert_with(|| Term { watch: watch(), stored: None, retry });
        if let Err(error) = term.step(&server, &receiver).await {
            debug!(receiver = %receiver.name, %error, "cannot update the incidents in the store; retrying");
        }
    }
}

impl Term {
    async fn step(&mut self, server: &ServerBackend, receiver: &IncidentReceiver) -> Result<(), BackendError> {
        let (world, store, key) = (&*server.world, &*server.store, keys::incidents(&receiver.name));
        // A coordinator that was frozen must not send a message that its successor has sent.
        let (stored, mut at) = match self.stored.take().filter(|(stored, _)| stored.unsent.is_empty()) {
            Some(known) => known,
            None => calls::read(world, store, key.clone())
                .await?
                .map(|it| (it.value, Some(it.modified)))
                .unwrap_or_default(),
        };
        let save = |incidents: &Incidents, at| {
            calls::commit(world, store, Txn::new().guard(as_seen(key.clone(), at)).put(key.clone(), encode(incidents)))
        };
        let (mut incidents, problems) = (stored.clone(), problems(server, &receiver.labels).await);
        self.watch.step(world.now(), &problems, &mut incidents);
        if incidents != stored {
            at = Some(save(&incidents, at).await?);
        }
        if let Some(message) = incidents.unsent.first().filter(|_| world.now() >= self.retry.0)
            && self.send(server, receiver, message).await
        {
            incidents.unsent.remove(0);
            at = Some(save(&incidents, at).await?);
        }
        self.stored = Some((incidents, at));
        Ok(())
    }

    /// Returns whether the receiver has accepted the message.
    async fn send(&mut self, server: &ServerBackend, receiver: &IncidentReceiver, message: &IncidentMessage) -> bool {
        let labels = {
            let snapshot = server.read_model.snapshot();
            let of_flow = |id| snapshot.records().flows.get(id).map(|flow| flow.value.document.labels.clone());
            // A flow may belong to another customer by now.
            let if_selected = |id| of_flow(id).filter(|labels| has_all(labels, &receiver.labels));
            message.flows.iter().map(|id| if_selected(id).unwrap_or_default()).collect()
        };
        let (name, incident) = (&receiver.name, message.incident);
        let error = match server.world.timeout(SEND_TIMEOUT, (receiver.send)(message.clone(), labels)).await {
            Some(Ok(())) => {
                info!(receiver = %name, incident, recovery = message.is_recovery, "sent a notification");
                self.retry = Default::default();
                return true;
            }
            Some(Err(reason)) => reason.detail,
            None => format!("no response within {SEND_TIMEOUT:?}"),
        };
        let delay = (self.retry.1 * 2).clamp(Duration::from_secs(1), MAX_RETRY_DELAY);
        warn!(receiver = %name, incident, "cannot send a notification: {error}; retrying in {delay:?}");
        self.retry = (server.world.now().after(delay), delay);
        false
    }
}

fn has_all(labels: &FlowLabels, wanted: &FlowLabels) -> bool {
    wanted.iter().all(|(key, value)| labels.get(key) == Some(value))
}

async fn problems(server: &ServerBackend, labels: &FlowLabels) -> OpenProblems {
    // A receiver with labels may belong to a customer.
    let shown = |reason: Reason| match labels.is_empty() || reason.code.concerns_only_own_feed() {
        true => reason,
        false => Reason::new(reason.code, reason.code.about().title),
    };
    let (mut problems, mut after) = (OpenProblems::new(), None);
    loop {
        after = {
            let (snapshot, mut last) = (server.read_model.snapshot(), None);
            for flow in snapshot.flows(server.world.now(), after.as_ref()).take(MAX_FLOWS_PER_LOCK) {
                let record = &flow.record.value;
                if record.desired == Desired::Run && has_all(&record.document.labels, labels) {
                    let data = flow.data.map(|data| &data.problems[..]).unwrap_or_default();
                    let topics = IncidentTopic::of_flow(flow.condition, flow.reason.as_ref(), data);
                    problems.extend(topics.map(|(topic, reason)| ((topic, flow.id.clone()), shown(reason))));
                }
                last = Some(flow.id);
            }
            last.cloned()
        };
        if after.is_none() {
            return problems;
        }
        server.world.sleep(Duration::from_millis(1)).await;
    }
}
