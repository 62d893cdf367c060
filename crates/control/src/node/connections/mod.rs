//! Decides when a flow with `continuity` has a second connection, and when that connection replaces the first.
//!
//! - `link`: what the node knows about one reader.
//! - `warm`: opens, closes and adopts warm readers, and acts as a flow's second node.
//! - `holder`: decides when the holder hands the flow over, and what it records in the assignment.
//! - `replacement`: replaces the holder's connection for a restart, an edit or a renewal.
//! - `upstream`: recognises upstreams that allow only one connection.

mod holder;
mod link;
mod replacement;
mod upstream;
mod warm;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tenure_document::{
    flow::Document,
    id::{FlowId, NodeName, Revision, SessionId},
    moment::Moment,
};
use tenure_flow_rules::continuity::{Compared, Comparison, ReaderEvent, ReaderId, settle};

use self::{
    holder::Holding,
    link::{Link, MIN_EARLY_ANNOUNCEMENTS},
    warm::WarmReader,
};
use super::{Effect, Leaving, NodeMachine};
use crate::{
    fitness::Needs,
    session::Standing,
    store_entry::{Assignment, InboxOrder, Phase, Purpose},
};

/// Minimum time that a move waits for its target to receive the feed. It includes the target's queue of starts. A
/// node that is shutting down waits until its deadline instead, even for a target that has failed.
pub const OVERLAP_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before a change to an assignment is sent again, if no new order has arrived.
const UPDATE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state of all flows with `continuity` that this node reads.
#[derive(Debug, Default)]
pub(super) struct ConnectionTable {
    flows: BTreeMap<FlowId, FlowConnections>,
    /// Contains the `wake_at` of each flow.
    timers: BTreeSet<(Moment, FlowId)>,
    last_reader: u64,
    /// The time after which a node that is shutting down no longer waits for second connections.
    overlaps_end_at: Option<Moment>,
    /// See [`Input::FaultyNodes`](super::Input::FaultyNodes).
    faulty_nodes: BTreeSet<(SessionId, Needs)>,
}

#[derive(Debug, Default)]
struct FlowConnections {
    /// Present while this node holds the flow.
    holding: Option<Holding>,
    warm: Option<WarmReader>,
    /// The revision of the order that this node last tried to change, and the time of that attempt.
    updated: Option<(Revision, Moment)>,
    wake_at: Option<Moment>,
}

/// One examination of a flow, which collects the time at which the next one is due.
struct Review<'r> {
    now: Moment,
    flow: &'r FlowId,
    order: Arc<InboxOrder>,
    revision: Revision,
    wake_at: Option<Moment>,
}

/// The other node that reads the feed of a flow which this node holds.
#[derive(Clone, Debug)]
pub struct SecondOfFlow {
    /// The node's name.
    pub node: NodeName,
    /// The node's session.
    pub session: SessionId,
    /// The latest [`Input::Compared`](super::Input::Compared) that still applies.
    pub compared: Compared,
}

/// What a flow's order makes of this node.
#[derive(Clone, Copy, PartialEq)]
enum Role {
    Holder,
    Second,
}

impl Review<'_> {
    /// Returns true if `deadline` has passed, and otherwise arranges for another review at that time.
    fn has_reached(&mut self, deadline: Moment) -> bool {
        if self.now < deadline {
            self.wake_at = Some(self.wake_at.map_or(deadline, |at| at.min(deadline)));
        }
        self.now >= deadline
    }

    /// True if a second connection, which has been established since `since`, should now replace the holder's.
    fn has_caught_up(&mut self, comparison: Comparison, since: Moment, has_records: bool) -> bool {
        let flow = &self.order.flow.document;
        match comparison {
            // The second connection's messages wait for their replies until it has taken over.
            _ if has_records && flow.source.control_messages().acknowledges() => true,
            Comparison::Complete | Comparison::Ahead | Comparison::Disjoint => true,
            Comparison::Unknown | Comparison::Unreachable => has_records && self.has_reached(since.after(settle(flow))),
            Comparison::Waiting | Comparison::Settling | Comparison::Behind | Comparison::Mixed => false,
        }
    }
}

impl ConnectionTable {
    /// Returns the order that the flow's warm reader follows.
    pub(super) fn warm_order_mut(&mut self, flow: &FlowId) -> Option<&mut Arc<InboxOrder>> {
        Some(&mut self.flows.get_mut(flow)?.warm.as_mut()?.order)
    }

    pub(super) fn flows(&self) -> impl Iterator<Item = &FlowId> {
        self.flows.keys()
    }

    /// Limits the time for which this node's flows wait for their second connections.
    pub(super) fn end_overlaps_by(&mut self, deadline: Moment) {
        self.overlaps_end_at = Some(self.overlaps_end_at.map_or(deadline, |at| at.min(deadline)));
    }

    /// Notes that the flow's reader was closed.
    pub(super) fn reader_closed(&mut self, flow: &FlowId) {
        if let Some(holding) = self.flows.get_mut(flow).and_then(|it| it.holding.as_mut()) {
            holding.link = None;
        }
    }

    /// Notes that a pipeline starts, which opens a reader unless the flow has one.
    pub(super) fn pipeline_starts(&mut self, flow: &FlowId) {
        if let Some(holding @ Holding { link: None, .. }) = self.flows.get_mut(flow).and_then(|it| it.holding.as_mut())
        {
            self.last_reader += 1;
            holding.link = Some(Link::new(ReaderId(self.last_reader)));
        }
    }

    fn holding(&self, flow: &FlowId) -> Option<&Holding> {
        self.flows.get(flow)?.holding.as_ref()
    }
}

impl NodeMachine {
    /// Returns the ID under which the reader of a flow with `continuity` reports its events.
    pub fn reader_id(&self, flow: &FlowId) -> Option<ReaderId> {
        Some(self.connections.holding(flow)?.link.as_ref()?.id)
    }

    /// Returns the flows with `continuity` that this node holds, each with its second node.
    pub fn continuity_flows(&self) -> Vec<(FlowId, Option<SecondOfFlow>)> {
        let held = |(flow, state): (&FlowId, &FlowConnections)| Some((flow.clone(), state.holding.as_ref()?.second()));
        self.connections.flows.iter().filter_map(held).collect()
    }

    /// Returns the orders of the flows for which this node is trying to open a second connection.
    pub fn unconnected_seconds(&self) -> impl Iterator<Item = &Arc<InboxOrder>> {
        let seconds = self.connections.flows.values().filter(|state| state.holding.is_none());
        seconds.filter_map(|state| state.warm.as_ref()).filter(|warm| !warm.link.is_open()).map(|warm| &warm.order)
    }

    pub(super) fn on_faulty_nodes(&mut self, now: Moment, sessions: BTreeSet<(SessionId, Needs)>) {
        self.connections.faulty_nodes = sessions;
        Vec::from_iter(self.connections.flows().cloned()).iter().for_each(|flow| self.reconcile(now, flow));
    }

    pub(super) fn on_second_compared(&mut self, now: Moment, flow: &FlowId, second: SessionId, compared: Compared) {
        if let Some(holding) = self.connections.flows.get_mut(flow).and_then(|state| state.holding.as_mut()) {
            holding.note_compared(now, second, compared);
            self.reconcile(now, flow);
        }
    }

    /// Brings the flow's second connection up to date. This precedes every derivation of the flow's desired stage.
    pub(super) fn review_connections(&mut self, now: Moment, flow: &FlowId) {
        let known = self.connections.flows.remove(flow);
        if let Some(at) = known.as_ref().and_then(|known| known.wake_at) {
            self.connections.timers.remove(&(at, flow.clone()));
        }
        let Some((role, order, revision)) = self.role(flow) else {
            return known.into_iter().for_each(|mut known| self.close_warm_reader(flow, &mut known));
        };
        let mut state = known.unwrap_or_default();
        let mut review = Review { now, flow, order, revision, wake_at: None };
        let update = match role {
            Role::Holder => self.act_as_holder(&mut review, &mut state),
            Role::Second => self.act_as_second(&mut review, &mut state),
        };
        if let Some(assignment) = update.filter(|assignment| *assignment != review.order.assignment) {
            self.update_assignment(&mut review, &mut state, assignment);
        }
        state.wake_at = review.wake_at;
        self.connections.timers.extend(review.wake_at.map(|at| (at, flow.clone())));
        if state.holding.is_some() || state.warm.is_some() || !self.is_exiting() {
            self.connections.flows.insert(flow.clone(), state);
        }
    }

    fn role(&self, flow: &FlowId) -> Option<(Role, Arc<InboxOrder>, Revision)> {
        let (order, at) = self.inbox.order(flow).filter(|(order, _)| order.assignment.connections.is_some())?;
        let (assignment, session) = (&order.assignment, self.session().filter(|_| self.leaving != Leaving::Ending)?);
        let role = if assignment.session == session && assignment.is_active() {
            Role::Holder
        } else {
            assignment.second().filter(|second| second.session == session).map(|_| Role::Second)?
        };
        Some((role, Arc::clone(order), at))
    }

    /// True if the node is about to close its session, so that it cannot take over any flow.
    fn is_exiting(&self) -> bool {
        matches!(self.leaving, Leaving::Releasing { .. } | Leaving::Ending)
    }

    /// Sends a changed assignment to the store. The result arrives as a new order.
    fn update_assignment(&mut self, review: &mut Review<'_>, state: &mut FlowConnections, assignment: Assignment) {
        let earlier = state.updated.filter(|(revision, _)| *revision == review.revision);
        if self.standing == Standing::Live
            && earlier.is_none_or(|(_, at)| review.has_reached(at.after(UPDATE_RETRY_DELAY)))
        {
            state.updated = Some((review.revision, review.now));
            review.has_reached(review.now.after(UPDATE_RETRY_DELAY));
            let (flow, order, assignment) = (review.flow.clone(), Arc::clone(&review.order), Box::new(assignment));
            self.out.push(Effect::UpdateAssignment { flow, order, revision: review.revision, assignment });
        }
    }

    pub(super) fn on_reader_event(&mut self, now: Moment, flow: &FlowId, reader: ReaderId, event: ReaderEvent) {
        let Some(FlowConnections { holding, warm, .. }) = self.connections.flows.get_mut(flow) else { return };
        let (warm, held) = (warm.as_mut().map(|warm| &mut warm.link), holding.as_mut().and_then(|it| it.link.as_mut()));
        if let Some(link) = warm.into_iter().chain(held).find(|link| link.id == reader) {
            let is_announcement = event == ReaderEvent::RenewalAnnounced;
            link.note(now, event, &mut self.setup.rng);
            if is_announcement && link.early_announcements() == MIN_EARLY_ANNOUNCEMENTS {
                self.out.push(Effect::WarnOfRenewalLoop(flow.clone()));
            }
        }
        self.reconcile(now, flow);
    }

    pub(super) fn fire_connection_timers(&mut self, now: Moment) {
        while self.connections.timers.first().is_some_and(|(at, _)| *at <= now) {
            let Some((_, flow)) = self.connections.timers.pop_first() else { return };
            self.reconcile(now, &flow);
        }
    }
}

/// Returns how long a new connection may take to catch up with the old one.
pub fn overlap_timeout(flow: &Document) -> Duration {
    OVERLAP_TIMEOUT.max(4 * settle(flow))
}

/// True if the order tells its holder to stop the flow.
fn is_stop(assignment: &Assignment) -> bool {
    assignment.phase == Phase::Stopping || assignment.purpose == Purpose::Close
}
