//! Opens, closes and adopts warm readers, and keeps the state of a flow's second node up to date in the store.

use std::{mem::discriminant, sync::Arc, time::Duration};

use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::continuity::{Comparison, Coverage, ReaderId, RepeatRule};

use super::{
    super::{Effect, Local, NodeMachine, readers::needs_new_reader},
    FlowConnections, OVERLAP_TIMEOUT, Review, is_stop,
    link::Link,
};
use crate::{
    session::Standing,
    store_entry::{Assignment, InboxOrder, Phase, SecondReader, SecondState, Why},
};

/// A warm reader counts as failed if an attempt has failed, and it has had no established connection for this long.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(12);
const MISSES_RECORDS: &str = "it is open, but misses records that the holder receives";

#[derive(Debug)]
pub(super) struct WarmReader {
    pub(super) link: Link,
    /// The order that the reader follows.
    pub(super) order: Arc<InboxOrder>,
    /// Since when the reader has been trying to establish a connection. `None` while it waits for the rate limit.
    trying_since: Option<Moment>,
    /// Whether a connection has ended since the assignment last showed the reader as not ready. The holder may then have
    /// relied on that connection.
    has_unreported_loss: bool,
    /// Whether the reader takes over the records of an earlier one, which stays connected until this one starts.
    has_predecessor: bool,
}

impl WarmReader {
    /// Returns why the reader has failed, if it has.
    pub(super) fn failure(&mut self, review: &mut Review<'_>) -> Option<Reason> {
        if std::mem::take(&mut self.link.is_just_lost) {
            (self.trying_since, self.has_unreported_loss) = (Some(review.now), true);
        }
        let since = self.trying_since.filter(|_| !self.link.is_established())?;
        // A reader without an error may be waiting for this node's own limit on the rate of connections.
        let error = self.link.attempt_error();
        let limit = if error.is_some() { WARM_UP_TIMEOUT } else { OVERLAP_TIMEOUT };
        let has_failed = self.link.keeps_failing() || review.has_reached(since.after(limit));
        let timeout = || {
            let detail = format!("the second connection was not established within {} s", limit.as_secs());
            Reason::new(Code::Paced, detail)
        };
        has_failed.then(|| error.cloned().unwrap_or_else(timeout))
    }

    /// False if the comparison shows that the holder has received all of the reader's records.
    pub(super) fn may_have_own_records(&self) -> bool {
        let compared = self.link.compared;
        let is_silent =
            matches!(compared.state, Comparison::Waiting | Comparison::Behind) && !self.link.has_had_records;
        !(compared.is_mirrored || is_silent)
    }

    /// True if a standby's connection is due for renewal, and has no records that the flow may need.
    fn is_renewable(&self, review: &mut Review<'_>) -> bool {
        let is_needed = matches!(self.link.compared.state, Comparison::Ahead | Comparison::Mixed);
        (!self.link.has_had_records || review.order.may_discard() && !is_needed) && self.link.needs_renewal(review)
    }

    pub(super) fn has_started(&self) -> bool {
        self.trying_since.is_some()
    }

    /// True if the node's runtime has a warm reader for the flow.
    fn exists(&self) -> bool {
        self.has_started() || self.has_predecessor
    }

    /// True if the reader belongs to an earlier assignment of the flow.
    pub(super) fn precedes(&self, assignment: &Assignment) -> bool {
        !self.order.assignment.token.same_owner(assignment.token)
    }
}

impl NodeMachine {
    /// Queues a warm reader, which counts as a start against the rate limit. `early_predecessors` is the
    /// [`Link::early_announcements`] of the reader that it replaces.
    pub(super) fn open_warm_reader(
        &mut self,
        review: &Review<'_>,
        state: &mut FlowConnections,
        early_predecessors: u32,
    ) {
        self.connections.last_reader += 1;
        let (mut link, order) = (Link::new(ReaderId(self.connections.last_reader)), Arc::clone(&review.order));
        link.early_predecessors = early_predecessors;
        state.warm =
            Some(WarmReader { link, order, trying_since: None, has_unreported_loss: false, has_predecessor: false });
        self.rate_limit.enqueue(review.flow.clone());
    }

    /// Starts the flow's warm reader if it is waiting for the rate limit, and returns whether it was.
    pub(in crate::node) fn start_warm_reader(&mut self, now: Moment, flow: &FlowId) -> bool {
        let warm = self.connections.flows.get_mut(flow).and_then(|state| state.warm.as_mut());
        let Some(warm) = warm.filter(|warm| !warm.has_started()) else { return false };
        warm.trying_since = Some(now);
        self.out.push(Effect::WarmUp { flow: flow.clone(), reader: warm.link.id, order: Arc::clone(&warm.order) });
        self.reconcile(now, flow);
        true
    }

    pub(super) fn close_warm_reader(&mut self, flow: &FlowId, state: &mut FlowConnections) {
        if state.warm.take().is_some_and(|warm| warm.exists()) {
            self.out.push(Effect::CloseWarmReader(flow.clone()));
        }
    }

    /// Ends a warm reader because the order needs another connection. The upstream may have sent some records only to
    /// this reader, so the next one keeps them. That requires a key, because each connection may begin with a snapshot.
    pub(super) fn supersede_warm_reader(&mut self, review: &Review<'_>, state: &mut FlowConnections) {
        let Some(warm) = &state.warm else { return };
        let (old, new) = (&warm.order.flow.document, &review.order.flow.document);
        let can_keep =
            RepeatRule::of(new) == RepeatRule::UniqueKey && (&old.codec, &old.params) == (&new.codec, &new.params);
        let has_connected = warm.link.is_open() || warm.link.has_had_records;
        if can_keep && (warm.has_predecessor || has_connected && warm.may_have_own_records()) {
            self.open_warm_reader(review, state, warm.link.early_predecessors);
            state.warm.iter_mut().for_each(|warm| warm.has_predecessor = true);
        } else {
            self.close_warm_reader(review.flow, state);
        }
    }

    /// Passes a new order on to the warm reader. The order must not need another connection.
    pub(super) fn update_warm_reader(&mut self, review: &Review<'_>, state: &mut FlowConnections) {
        let (Some(warm), order) = (&mut state.warm, &review.order) else { return };
        let has_changed =
            warm.order.flow.document != order.flow.document || warm.order.may_discard() != order.may_discard();
        warm.order = Arc::clone(order);
        if has_changed && warm.has_started() {
            self.out.push(Effect::WarmUp { flow: review.flow.clone(), reader: warm.link.id, order: Arc::clone(order) });
        }
    }

    /// Keeps a second connection open for another node's flow. Returns the assignment with the connection's state.
    pub(super) fn act_as_second(&mut self, review: &mut Review<'_>, state: &mut FlowConnections) -> Option<Assignment> {
        state.holding = None;
        let order = Arc::clone(&review.order);
        let (assignment, second) = (&order.assignment, order.assignment.second()?);
        if is_stop(assignment) || self.is_exiting() {
            self.close_warm_reader(review.flow, state);
            // Without a second, the holder would disconnect and hand the flow over to this node.
            let is_move = matches!(assignment.phase, Phase::Leaving { .. });
            let phase = if is_move { Phase::Held } else { assignment.phase.clone() };
            return Some(Assignment { phase, ..assignment.clone().with_second(None) });
        }
        let with_state = |state| assignment.clone().with_second(Some(SecondReader { state, ..second.clone() }));
        let early_announcements = state.warm.as_ref().map_or(0, |warm| warm.link.early_announcements());
        // In any other phase, the flow may already depend on this connection, and can replace it after the takeover.
        if assignment.phase == Phase::Held {
            let must_reconnect = state.warm.as_ref().is_some_and(|warm| {
                needs_new_reader(&warm.order, &order) || self.standing == Standing::Live && warm.is_renewable(review)
            });
            if !must_reconnect {
                self.update_warm_reader(review, state);
            } else if second.is_ready() {
                // A move that begins now would rely on this connection, so the assignment must change first.
                return Some(with_state(SecondState::Connecting));
            } else {
                self.close_warm_reader(review.flow, state);
            }
        } else if state.warm.as_ref().is_some_and(|warm| warm.precedes(assignment)) {
            self.close_warm_reader(review.flow, state);
        }
        if state.warm.is_none() {
            self.open_warm_reader(review, state, early_announcements);
            state.warm.as_mut()?.has_unreported_loss = true;
        }
        let warm = state.warm.as_mut()?;
        let failure = warm.failure(review);
        warm.has_unreported_loss &= second.is_ready();
        let is_untested = assignment.standby().is_some() && !order.may_discard();
        let comparison = warm.link.compared.state;
        let current = match failure {
            Some(reason) => SecondState::Failed(reason),
            None if comparison == Comparison::Behind => SecondState::Failed(Reason::new(Code::Quiet, MISSES_RECORDS)),
            None if !warm.link.is_established() || warm.has_unreported_loss || comparison == Comparison::Waiting => {
                SecondState::Connecting
            }
            // The holder may not have received the records of an earlier connection.
            None if warm.link.has_records || warm.link.has_had_records && is_untested => SecondState::HasRecords,
            None => SecondState::Ready,
        };
        let has_changed = discriminant(&current) != discriminant(&second.state);
        has_changed.then(|| with_state(current))
    }

    /// Adopts the reader that this node had as the flow's second, now that it holds the flow. Returns the reader's link.
    pub(super) fn take_over(&mut self, review: &Review<'_>, state: &mut FlowConnections) -> Option<Link> {
        let (warm, assignment) = (state.warm.as_ref()?, &review.order.assignment);
        // A node with a stalled watch may have missed that the flow was stopped or removed in between.
        // The lineage may rise at any time, so only the epochs are compared.
        let is_continued = assignment.token.epoch == warm.order.assignment.token.epoch + 1
            && !matches!(assignment.why, Why::New | Why::Resumed | Why::Close);
        if !is_continued || !warm.has_started() {
            self.close_warm_reader(review.flow, state);
            return None;
        }
        let is_unbroken = warm.link.is_established() && !warm.has_unreported_loss;
        let coverage = if is_unbroken { assignment.connections.as_ref()?.coverage } else { Coverage::Unknown };
        Some(self.adopt_warm_reader(review, state.warm.take()?, coverage))
    }

    /// Makes a warm reader the flow's reader. This does not wait for a pipeline, so that the reader's records are in the
    /// backlog even if the flow moves again at once.
    pub(super) fn adopt_warm_reader(&mut self, review: &Review<'_>, warm: WarmReader, coverage: Coverage) -> Link {
        let (now, flow, assignment) = (review.now, review.flow, &review.order.assignment);
        let mut local = self.flows.remove(flow).unwrap_or_else(|| Local::arrived(now));
        let is_held = local.reader.as_ref().is_some_and(|old| old.assignment.token.same_owner(assignment.token));
        self.close_reader(flow, &mut local, is_held);
        let order = Arc::new(InboxOrder { assignment: assignment.clone(), flow: warm.order.flow.clone() });
        let token = local.adopt_reader(Arc::clone(&order));
        self.out.push(Effect::AdoptReader { flow: flow.clone(), reader: warm.link.id, token, order, coverage });
        self.halt_for_restart(now, flow, &mut local);
        self.flows.insert(flow.clone(), local);
        self.out.push(Effect::Report(flow.clone()));
        let mut link = warm.link;
        link.forget_failures();
        link
    }
}
