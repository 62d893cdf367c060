//! Cluster events, kept in a bounded ring buffer for any number of subscribers. Each server derives its own events from
//! the changes that it sees. Events are informational, for operators and dashboards; no decision may depend on them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    time::Duration,
};

use parking_lot::Mutex;
use tenure_control::{
    cluster_state::{ClusterState, Fact},
    flow_status::{FlowCondition, State, data_health::DataProblemChange},
    store_entry::{Assignment, Cordon, Flow, Node, Phase, Purpose, SecondState, StopRecord, Why, history::FlowAction},
};
use tenure_document::{
    flow::{Document, Reason},
    id::{CatalogName, FlowId, NodeName, Revision},
    moment::Moment,
    sharing::Shared,
};
use tokio::sync::watch;

/// Maximum number of events kept for subscribers that reconnect.
pub const MAX_EVENTS: usize = 4096;
const HIDDEN_DETAIL: &str = "hidden, because it may quote a credential that is now sealed";
const MOVE_CANCELLED: &str = "flow.move_cancelled";

/// An event about a flow, a catalog, a node or the coordinator.
#[derive(Clone, PartialEq, Debug)]
pub struct Event {
    /// The event's sequence number on this server, assigned by [`Events::publish`].
    pub number: u64,
    /// The store revision at which the event happened, or `None` if it comes from a node's status report.
    pub revision: Option<Revision>,
    /// The stable name of the kind of event, such as `flow.assigned`.
    pub kind: &'static str,
    /// The flow that the event concerns.
    pub flow: Option<FlowId>,
    /// The node that the event concerns.
    pub node: Option<NodeName>,
    /// A one-line, human-readable description.
    pub detail: String,
    /// The time at which this server observed the event.
    pub at: Moment,
    /// For a `flow.state` event, the flow's new state.
    pub state: Option<State>,
    /// The flow's condition after the event.
    pub condition: Option<FlowCondition>,
    /// The reason for the flow's state after the event, or the data problem that has appeared or cleared.
    pub reason: Option<Reason>,
    /// The flow's document, if it has labels. It is shared with the flow's record, so the labels are not copied.
    labelled: Option<Shared<Document>>,
    /// For an assignment, the flow's new epoch and the reason why the flow was placed on the node.
    pub assigned: Option<(u64, Why)>,
}

/// The ring buffer of events, and a channel that notifies subscribers of new ones.
#[derive(Debug)]
pub struct Events {
    ring: Mutex<Ring>,
    latest: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Ring {
    events: VecDeque<Event>,
    last: u64,
    horizon: EventHorizon,
}

/// The point in a server's history after which the buffer has every event.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EventHorizon {
    /// The number that precedes the oldest event in the buffer.
    pub number: u64,
    /// When the server started, or the time of the last event that was dropped.
    pub at: Moment,
    /// Whether events have been dropped because the buffer was full.
    pub has_overflowed: bool,
}

impl Default for Events {
    fn default() -> Events {
        Events { ring: Mutex::default(), latest: watch::Sender::new(0) }
    }
}

impl Events {
    /// Records the start of the server. Call this before the first event is published.
    ///
    /// Numbering starts at the Unix time in microseconds, so that a restarted server does not reuse numbers. Otherwise
    /// a subscriber that resumes after an event of the previous process would skip events of this one.
    pub fn start(&self, now: Moment, unix_ms: u64) {
        let mut ring = self.ring.lock();
        ring.last = unix_ms.saturating_mul(1000);
        ring.horizon = EventHorizon { number: ring.last, at: now, has_overflowed: false };
        self.latest.send_replace(ring.last);
    }

    /// Numbers an event and appends it. If the buffer is full, the oldest event is dropped.
    pub fn publish(&self, mut event: Event) {
        let mut ring = self.ring.lock();
        ring.last += 1;
        event.number = ring.last;
        if ring.events.len() == MAX_EVENTS
            && let Some(dropped) = ring.events.pop_front()
        {
            ring.horizon = EventHorizon { number: dropped.number, at: dropped.at, has_overflowed: true };
        }
        ring.events.push_back(event);
        self.latest.send_replace(ring.last);
    }

    /// Removes the details of these flows' earlier reasons, which may quote credentials that are now sealed.
    pub(crate) fn hide_reasons(&self, flows: &BTreeSet<FlowId>) {
        let ring = &mut *self.ring.lock();
        for event in ring.events.iter_mut().filter(|event| event.flow.as_ref().is_some_and(|it| flows.contains(it))) {
            if let Some(reason) = event.reason.as_mut().filter(|reason| !reason.detail.is_empty()) {
                event.detail = event.detail.replace(&reason.detail, HIDDEN_DETAIL);
                reason.detail = HIDDEN_DETAIL.to_owned();
            }
        }
    }

    /// Subscribes to the number of the latest event.
    pub fn latest(&self) -> watch::Receiver<u64> {
        self.latest.subscribe()
    }

    /// Returns when `flow` was assigned with `epoch`, if that event is still in the buffer.
    pub fn assigned_at(&self, flow: &FlowId, epoch: u64) -> Option<Moment> {
        let ring = self.ring.lock();
        let is_match = |event: &&Event| {
            event.flow.as_ref() == Some(flow) && event.assigned.as_ref().is_some_and(|(began, _)| *began == epoch)
        };
        ring.events.iter().rev().find(is_match).map(|event| event.at)
    }

    /// Returns why the holder of `flow` last called off a move, if that event is still in the buffer.
    pub fn cancelled_move(&self, flow: &FlowId) -> Option<String> {
        let ring = self.ring.lock();
        let is_match = |event: &&Event| event.kind == MOVE_CANCELLED && event.flow.as_ref() == Some(flow);
        ring.events.iter().rev().find(is_match).map(|event| event.detail.clone())
    }

    /// Returns the point after which the buffer has every event.
    pub fn horizon(&self) -> EventHorizon {
        self.ring.lock().horizon
    }

    /// Returns the number after which the events of the last `period` begin, or 0 if the buffer does not reach back
    /// that far.
    pub fn number_before(&self, now: Moment, period: Duration) -> u64 {
        let ring = self.ring.lock();
        if now.since(ring.horizon.at) <= period {
            return 0;
        }
        ring.events.iter().find(|event| now.since(event.at) <= period).map_or(ring.last, |event| event.number - 1)
    }

    /// Returns the buffered events after event `number`, oldest first.
    pub fn after(&self, number: u64) -> Vec<Event> {
        let ring = self.ring.lock();
        let skip = ring.events.partition_point(|e| e.number <= number);
        ring.events.range(skip..).cloned().collect()
    }
}

impl Event {
    fn new(kind: &'static str, revision: Option<Revision>, detail: impl Into<String>) -> Event {
        Event {
            number: 0,
            revision,
            kind,
            flow: None,
            node: None,
            detail: detail.into(),
            at: Moment::default(),
            state: None,
            condition: None,
            reason: None,
            labelled: None,
            assigned: None,
        }
    }

    fn of_flow(self, id: &FlowId) -> Event {
        Event { flow: Some(id.clone()), ..self }
    }

    fn on_node(self, name: &NodeName) -> Event {
        Event { node: Some(name.clone()), ..self }
    }

    /// Gives the event the labels of its flow's document.
    pub(crate) fn with_labels_of(self, document: Option<&Shared<Document>>) -> Event {
        Event { labelled: document.filter(|document| !document.labels.is_empty()).cloned(), ..self }
    }

    /// Returns the labels that the event's flow had after the event, or before its removal. Other events have none.
    pub fn labels(&self) -> &BTreeMap<String, String> {
        static NONE: BTreeMap<String, String> = BTreeMap::new();
        self.labelled.as_ref().map_or(&NONE, |document| &document.labels)
    }

    /// Returns the event for a change in the store, if it warrants one. `before` is the cluster state before the
    /// change.
    pub fn of(now: Moment, change: &Fact, before: &ClusterState) -> Option<Event> {
        let event = Event { at: now, ..Event::of_change(change, before)? };
        let record = match change {
            Fact::Flow(_, Some(after)) => Some(after),
            _ => event.flow.as_ref().and_then(|id| before.flows.get(id)),
        };
        Some(event.with_labels_of(record.map(|record| &record.value.document)))
    }

    fn of_change(change: &Fact, before: &ClusterState) -> Option<Event> {
        match change {
            Fact::Flow(id, now) => {
                let before = before.flows.get(id);
                let at = now.as_ref().or(before)?.modified;
                Event::flow_changed(id, before.map(|s| &*s.value), now.as_ref().map(|s| &*s.value), at)
            }
            Fact::Assignment(id, now) => {
                let (now, before) = (now.as_ref()?, before.assignments.get(id));
                Event::assignment_changed(id, before.map(|s| &*s.value), &now.value, now.modified)
            }
            Fact::StopRecord(id, now) => now.as_ref().map(|now| Event::flow_stopped(id, &now.value, now.modified)),
            Fact::Node(name, now) => {
                let before = before.nodes.get(name);
                let at = now.as_ref().or(before)?.modified;
                Event::node_changed(name, before.map(|s| &*s.value), now.as_ref().map(|s| &*s.value), at)
            }
            Fact::Cordon(name, now) => {
                let at = now.as_ref().or(before.cordons.get(name))?.modified;
                Some(Event::cordon_changed(name, now.as_ref().map(|s| s.value), at))
            }
            Fact::Leadership(now) => {
                let at = now.as_ref().or(before.leadership.as_ref())?.modified;
                Some(Event::coordinator_changed(now.as_ref().map(|s| &s.value.node), at))
            }
            Fact::Catalog(name, now) => {
                let (now, before) = (now.as_ref()?, before.catalogs.get(name));
                let version =
                    Some(&now.value.version).filter(|it| before.is_none_or(|old| old.value.version != **it))?;
                Some(Event::catalog_changed(name, version, now.modified))
            }
            Fact::Sync(name, now) => {
                let (now, before) = (now.as_ref()?, before.syncs.get(name)?);
                let event = now.value.events.last().filter(|it| before.value.events.last() != Some(it))?;
                Some(Event::catalog_changed(name, &event.action, now.modified))
            }
            Fact::Cluster(_)
            | Fact::Sealing(_)
            | Fact::Holds(_)
            | Fact::Revocations(_)
            | Fact::Gateway(..)
            | Fact::Unreadable(_) => None,
        }
    }

    fn catalog_changed(name: &CatalogName, change: &dyn fmt::Display, at: Revision) -> Event {
        Event::new("catalog.changed", Some(at), format!("catalog {name}: {change}"))
    }

    fn flow_changed(id: &FlowId, before: Option<&Flow>, after: Option<&Flow>, at: Revision) -> Option<Event> {
        let (kind, detail) = match (before, after) {
            (None, None) => return None,
            (None, Some(_)) => ("flow.created", "created".to_owned()),
            (Some(_), None) => ("flow.removed", "deleted".to_owned()),
            (Some(b), Some(a)) if b.desired != a.desired => {
                ("flow.desired", format!("desired state set to {}", desired_name(a)))
            }
            (Some(b), Some(a)) if a.has_backfill_since(b) => ("flow.restarted", "backfill requested".to_owned()),
            (Some(b), Some(a)) if b.restarts != a.restarts => match a.actions().last().map(|last| &last.action) {
                Some(action @ (FlowAction::Seek(_) | FlowAction::Replay)) if a.actions != b.actions => {
                    ("flow.restarted", format!("{action} requested"))
                }
                _ => ("flow.restarted", "restart requested".to_owned()),
            },
            (Some(b), Some(a)) if b.requested_node != a.requested_node => {
                ("flow.wished", format!("move to {} requested", a.requested_node.as_ref()?))
            }
            (Some(b), Some(a)) if b.document != a.document && !b.document.is_written_like(&a.document) => {
                ("flow.updated", "document replaced".to_owned())
            }
            (Some(b), Some(a)) if a.acknowledged.is_some() && b.acknowledged != a.acknowledged => {
                ("flow.acknowledged", "missing records acknowledged".to_owned())
            }
            (Some(_), Some(_)) => return None,
        };
        Some(Event::new(kind, Some(at), detail).of_flow(id))
    }

    fn assignment_changed(id: &FlowId, before: Option<&Assignment>, now: &Assignment, at: Revision) -> Option<Event> {
        let fresh = before.is_none_or(|b| b.token != now.token || b.session != now.session);
        let (kind, detail) = match (&now.phase, now.purpose) {
            (Phase::Held, Purpose::Run) if fresh => {
                ("flow.assigned", format!("assigned to {} with fencing token {}: {}", now.node, now.token, now.why))
            }
            (Phase::Held, Purpose::Close) if fresh => {
                ("flow.closing", format!("{} is raising the fence in the sink to finish stopping the flow", now.node))
            }
            (Phase::Leaving { to, why, .. }, _) => ("flow.leaving", format!("{} -> {to}: {why}", now.node)),
            (Phase::Released, _) => ("flow.released", format!("released by {}", now.node)),
            (Phase::Held, _) => (MOVE_CANCELLED, describe_cancelled_move(before?, now)?),
            (Phase::Stopping, _) => return None,
        };
        let same_phase = before.is_some_and(|b| b.phase == now.phase) && !fresh;
        let assigned = (kind == "flow.assigned").then(|| (now.token.epoch, now.why.clone()));
        let event = || Event { assigned, ..Event::new(kind, Some(at), detail).of_flow(id).on_node(&now.node) };
        (!same_phase).then(event)
    }

    fn flow_stopped(id: &FlowId, stop_record: &StopRecord, at: Revision) -> Event {
        let kind = match stop_record.outcome {
            tenure_control::store_entry::Outcome::Suspended => "flow.suspended",
            tenure_control::store_entry::Outcome::Terminated => "flow.terminated",
        };
        Event::new(
            kind,
            Some(at),
            format!("the sink accepts no more writes with fencing token {} or lower", stop_record.token),
        )
        .of_flow(id)
    }

    /// Creates the event for a new state or reason reported by a flow's holder.
    pub fn flow_reported(
        now: Moment,
        id: &FlowId,
        node: &NodeName,
        condition: FlowCondition,
        state: State,
        reason: Option<Reason>,
    ) -> Event {
        let detail = reason.as_ref().map_or_else(|| state.to_string(), |r| format!("{state}: {r}"));
        let event = Event::new("flow.state", None, detail).of_flow(id).on_node(node);
        Event { at: now, state: Some(state), condition: Some(condition), reason, ..event }
    }

    /// Creates the event for a data problem that has appeared or cleared, according to the flow's holder `node`.
    pub fn data_problem(now: Moment, document: &Shared<Document>, node: &NodeName, change: DataProblemChange) -> Event {
        let (kind, detail, problem) = match change {
            DataProblemChange::Raised(problem) => ("flow.data_problem", problem.to_string(), problem),
            DataProblemChange::Cleared(problem) => {
                ("flow.data_cleared", format!("{} has cleared", problem.code.as_str()), problem)
            }
        };
        let event = Event::new(kind, None, detail).of_flow(&document.id).on_node(node);
        Event { at: now, reason: Some(problem), ..event.with_labels_of(Some(document)) }
    }

    fn node_changed(name: &NodeName, before: Option<&Node>, after: Option<&Node>, at: Revision) -> Option<Event> {
        let (kind, detail) = match (before, after) {
            (None, None) => return None,
            (_, None) => ("node.gone", "session ended"),
            (None, Some(_)) => ("node.joined", "new session started"),
            (Some(b), Some(a)) if b.holder != a.holder => ("node.joined", "new session started"),
            (Some(b), Some(a)) if !b.suspected && a.suspected => {
                ("node.suspected", "process appears to be dead; its fenced flows move immediately")
            }
            (Some(b), Some(a)) if b.suspected && !a.suspected => ("node.heard", "responding again; suspicion cleared"),
            (Some(b), Some(a)) if !b.leaving && a.leaving => {
                ("node.leaving", "shutting down and handing over its flows")
            }
            (Some(_), Some(_)) => return None,
        };
        Some(Event::new(kind, Some(at), detail).on_node(name))
    }

    fn cordon_changed(name: &NodeName, now: Option<Cordon>, at: Revision) -> Event {
        let (kind, detail) = match now {
            Some(Cordon::Cordoned) => ("node.cordoned", "accepts no new flows"),
            Some(Cordon::Draining) => ("node.draining", "handing over its flows to other nodes"),
            None => ("node.uncordoned", "accepts flows again"),
        };
        Event::new(kind, Some(at), detail).on_node(name)
    }

    fn coordinator_changed(node: Option<&NodeName>, at: Revision) -> Event {
        match node {
            Some(name) => {
                Event::new("coordinator.elected", Some(at), format!("{name} is the coordinator")).on_node(name)
            }
            None => Event::new("coordinator.vacant", Some(at), "there is no coordinator"),
        }
    }
}

/// Describes the move in `before`, if the holder has called it off. Only `before` has the target's error.
fn describe_cancelled_move(before: &Assignment, after: &Assignment) -> Option<String> {
    let is_pinned = after.connections.as_ref().is_some_and(|connections| connections.is_pinned);
    let target = before.second().filter(|_| is_pinned && matches!(before.phase, Phase::Leaving { .. }))?;
    let cause = match &target.state {
        SecondState::Failed(error) => format!("cannot connect to the upstream: {}", error.detail),
        SecondState::Connecting | SecondState::Ready | SecondState::HasRecords => "was not ready in time".to_owned(),
    };
    Some(format!("the move to {} was cancelled, because that node {cause}", target.node))
}

fn desired_name(flow: &Flow) -> &'static str {
    match flow.desired {
        tenure_control::store_entry::Desired::Run => "run",
        tenure_control::store_entry::Desired::Suspended => "suspended",
        tenure_control::store_entry::Desired::Terminated if flow.forget => "terminated, to be deleted",
        tenure_control::store_entry::Desired::Terminated => "terminated",
    }
}

#[cfg(test)]
mod tests {
    use tenure_document::flow::reason::Code;

    use super::*;

    fn event() -> Event {
        Event::coordinator_changed(None, Revision(1))
    }

    #[test]
    fn only_the_reasons_of_sealed_flows_are_hidden() {
        let (events, ids) = (Events::default(), ["a", "b"].map(|id| FlowId::new(id).unwrap()));
        let (node, reason) = (NodeName::new("n").unwrap(), Reason::new(Code::SourceFailed, "bad key 4711"));
        for id in &ids {
            let (condition, reason) = (FlowCondition::Running, Some(reason.clone()));
            events.publish(Event::flow_reported(Moment(0), id, &node, condition, State::Waiting, reason));
        }
        events.hide_reasons(&BTreeSet::from([ids[0].clone()]));
        let has_key = Vec::from_iter(events.after(0).iter().map(|event| format!("{event:?}").matches("4711").count()));
        assert_eq!(has_key, [0, 2]);
    }

    #[test]
    fn a_reconnecting_subscriber_gets_the_events_that_it_missed() {
        let events = Events::default();
        (0..5).for_each(|_| events.publish(event()));
        assert_eq!(events.after(3).iter().map(|e| e.number).collect::<Vec<_>>(), [4, 5]);
        assert_eq!(events.after(0).len(), 5);
        assert!(events.after(9).is_empty());
    }

    #[test]
    fn a_query_for_a_recent_period_starts_at_the_first_event_in_that_period() {
        let events = Events::default();
        events.start(Moment(1000), 7);
        [2000, 5000].into_iter().for_each(|at| events.publish(Event { at: Moment(at), ..event() }));
        let starts = [0, 1, 4, 5].map(|seconds| events.number_before(Moment(6000), Duration::from_secs(seconds)));
        assert_eq!(starts, [7002, 7001, 7000, 0]);
    }

    #[test]
    fn a_full_event_buffer_drops_its_oldest_events() {
        let events = Events::default();
        (0..MAX_EVENTS + 10).for_each(|_| events.publish(event()));
        let kept = events.after(0);
        assert_eq!((kept.len(), kept[0].number, *events.latest().borrow()), (MAX_EVENTS, 11, MAX_EVENTS as u64 + 10));
        assert_eq!(events.horizon(), EventHorizon { number: 10, at: Moment(0), has_overflowed: true });
    }
}
