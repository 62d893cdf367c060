//! Decides when the holder of a flow with `continuity` hands the flow over, and what it records in the assignment.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tenure_document::{
    flow::{Reason, reason::Code},
    id::{FlowId, NodeName, Revision, SessionId},
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::continuity::{Compared, Comparison, Coverage};

use super::{
    super::{Effect, NodeMachine, Stage, desired::DesiredStage, readers::needs_new_reader},
    ConnectionTable, FlowConnections, OVERLAP_TIMEOUT, Review, SecondOfFlow, is_stop,
    link::{Link, LinkState},
    overlap_timeout,
    upstream::{self, LATE_DROP_PERIOD, SecondProgress},
};
use crate::{
    fitness::Needs,
    store_entry::{
        Assignment, ComparisonProblem, Connections, InboxOrder, Phase, SecondReader, SecondState, UpstreamFacts, Why,
    },
};

/// A move that cannot be called off waits this long even if its target has failed, because a refusal may be brief.
const FAILED_TARGET_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time that a stop waits for the second node to disconnect.
const SECOND_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A standby's node is avoided once the standby has been failing for this long while the holder was connected.
const FAILED_STANDBY_TIMEOUT: Duration = Duration::from_secs(30);
/// This many standbys in a row take over at once when their holder misses records.
const MAX_PROMPT_TAKEOVERS: u8 = 3;
/// The time for which the next holder keeps the flow although it misses records. It doubles with each further takeover.
/// The standby keeps those records meanwhile.
const MIN_TAKEOVER_DELAY: Duration = Duration::from_secs(15);
/// Maximum of that time, which also applies if the standby misses records too.
const MAX_TAKEOVER_DELAY: Duration = Duration::from_secs(5 * 60);
/// Delay before a refused second connection, or a move that was called off, is tried again.
const SECOND_RETRY_DELAY: Duration = Duration::from_secs(15 * 60);

/// The state of a flow with `continuity` during one assignment to this node.
#[derive(Debug)]
pub(super) struct Holding {
    token: Token,
    since: Moment,
    /// The flow's reader.
    pub(super) link: Option<Link>,
    /// Only the holder changes the facts, so this copy is at least as new as the one in the order.
    pub(super) facts: UpstreamFacts,
    second: Option<SecondSeen>,
    /// The assignment's phase, and when the holder first saw it.
    phase: (Phase, Moment),
    step: Step,
    /// Whether the holder has claimed the fence. Until then, the ledger has no row for the time before its connection.
    has_claimed: bool,
    /// Whether the holder has called off a move since `restricted_since`.
    is_pinned: bool,
    /// Since when the flow has been pinned, or has had a limit on its connections.
    restricted_since: Option<Moment>,
    /// The session of the last second node that could not connect.
    failed_second: Option<SessionId>,
}

/// What the holder has seen of the second node.
#[derive(Debug)]
struct SecondSeen {
    node: NodeName,
    session: SessionId,
    compared: Compared,
    /// Since when the comparison has had its current state.
    compared_since: Moment,
    /// When the node last began to connect.
    since: Moment,
    ready_since: Option<Moment>,
    /// When the node last lost a connection that had been ready for at least [`LATE_DROP_PERIOD`].
    settled_until: Option<Moment>,
    /// Since when the node has been failing while the holder's own connection was established.
    failing_since: Option<Moment>,
}

/// How the second connection affects what the holder does with the flow.
#[derive(Clone, PartialEq, Debug)]
enum Step {
    /// The holder carries out its order like that of any other flow.
    AsOrdered,
    /// The holder keeps running the flow, although it may have been ordered to hand the flow over.
    Continue {
        /// Whether the flow's pipeline must not restart, because that would close the reader.
        delays_restart: bool,
    },
    /// The holder calls off the move that it was ordered to make, because its target has not connected.
    CallOff,
    /// The holder hands the flow over to the second node.
    HandOver { to: SessionId, why: Why, coverage: Coverage },
    /// The holder does not raise the fence for a stop yet, because the second node is still connected.
    AwaitSecond,
}

impl Holding {
    fn new(now: Moment, token: Token, connections: &Connections) -> Holding {
        Holding {
            token,
            since: now,
            link: None,
            facts: connections.upstream,
            second: None,
            phase: (Phase::Held, now),
            step: Step::AsOrdered,
            has_claimed: false,
            is_pinned: false,
            restricted_since: None,
            failed_second: None,
        }
    }

    pub(super) fn second(&self) -> Option<SecondOfFlow> {
        let SecondSeen { node, session, compared, .. } = self.second.as_ref()?;
        Some(SecondOfFlow { node: node.clone(), session: *session, compared: *compared })
    }

    pub(super) fn note_compared(&mut self, now: Moment, second: SessionId, compared: Compared) {
        if let Some(seen) = self.second.as_mut().filter(|seen| seen.session == second)
            && std::mem::replace(&mut seen.compared, compared).state != compared.state
        {
            seen.compared_since = now;
        }
    }

    fn comparison(&self) -> Comparison {
        self.second.as_ref().map(|seen| seen.compared.state).unwrap_or_default()
    }

    /// Takes note of a new order and of the second node's comparison.
    fn observe(&mut self, review: &mut Review<'_>, connections: &Connections, is_reader_current: bool) {
        let now = review.now;
        if !self.facts.has_subject_of(connections.upstream) {
            (self.facts, self.is_pinned) = (connections.upstream, false);
        }
        let is_established = self.link.as_ref().is_some_and(Link::is_established);
        self.second = connections.second.as_ref().map(|second| {
            let mut seen = self.second.take().filter(|seen| seen.session == second.session).unwrap_or(SecondSeen {
                node: second.node.clone(),
                session: second.session,
                compared: Compared::default(),
                compared_since: now,
                since: now,
                ready_since: None,
                settled_until: None,
                failing_since: None,
            });
            if let Some(ready_since) = seen.ready_since.filter(|_| !second.is_ready()) {
                (seen.since, seen.settled_until) = (now, (now.since(ready_since) >= LATE_DROP_PERIOD).then_some(now));
                seen.compared = Compared::default();
            }
            seen.ready_since = second.is_ready().then(|| seen.ready_since.unwrap_or(now));
            seen.failing_since = (second.has_failed() && is_established).then(|| seen.failing_since.unwrap_or(now));
            seen
        });
        if let Some(second) = connections.second.as_ref().filter(|second| second.has_failed()) {
            self.failed_second = Some(second.session);
        }
        if let Some(seen) = self.second.as_ref().filter(|_| is_reader_current) {
            self.facts = upstream::after_comparison(self.facts, seen.compared);
        }
        if self.facts.takeovers > 0 && review.has_reached(self.since.after(2 * MAX_TAKEOVER_DELAY)) {
            self.facts.takeovers = 0;
        }
        if self.phase.0 != review.order.assignment.phase {
            self.phase = (review.order.assignment.phase.clone(), now);
        }
    }

    /// Draws conclusions about the upstream from the end of the holder's connection, or the state of the second one.
    fn judge_upstream(&mut self, now: Moment, second: &SecondReader) {
        let (Some(link), Some(seen)) = (&mut self.link, &self.second) else { return };
        if link.unexplained_loss.take().is_some_and(|at| now.since(at) < LATE_DROP_PERIOD) {
            let (is_move, is_recent) =
                (matches!(self.phase.0, Phase::Leaving { .. }), now.since(seen.since) < LATE_DROP_PERIOD);
            let progress = match second.state {
                // An upstream that restarts closes both connections, in either order.
                _ if seen.settled_until.is_some_and(|at| now.since(at) < LATE_DROP_PERIOD) => SecondProgress::Settled,
                SecondState::Connecting => SecondProgress::Opening,
                // The target's report can arrive before the holder's reader has noticed the end of its connection.
                SecondState::Ready | SecondState::HasRecords if is_move && is_recent => SecondProgress::Opening,
                _ if is_recent => SecondProgress::Recent,
                // The second node keeps retrying, and each attempt may be what ends the holder's connection.
                SecondState::Failed(_) if now.since(link.opened) < OVERLAP_TIMEOUT => SecondProgress::Recent,
                SecondState::Failed(_) | SecondState::Ready | SecondState::HasRecords => SecondProgress::Settled,
            };
            self.facts = upstream::after_loss(self.facts, progress);
        } else if let SecondState::Failed(error) = &second.state
            && link.is_established()
            && link.opened <= seen.since
        {
            self.facts = upstream::after_failure(self.facts, error);
        } else if second.is_ready() && link.is_established() {
            self.facts = upstream::without_refusal(self.facts);
        }
    }

    /// Lifts the pin and the limit after a while, because their cause may have been temporary.
    fn expire_restrictions(&mut self, review: &mut Review<'_>, is_faulty: impl Fn(SessionId) -> bool) {
        if self.failed_second.take_if(|second| is_faulty(*second)).is_some() {
            (self.facts, self.is_pinned) = (upstream::without_refusal(self.facts), false);
        }
        if self.link.as_ref().is_some_and(Link::keeps_failing) {
            // An earlier failure of a second connection probably had the same cause, such as a missing route.
            self.facts = upstream::without_refusal(self.facts);
        }
        let is_restricted = self.is_pinned || upstream::for_retry(self.facts) != self.facts;
        self.restricted_since = is_restricted.then(|| self.restricted_since.unwrap_or(review.now));
        if self.restricted_since.take_if(|since| review.has_reached(since.after(SECOND_RETRY_DELAY))).is_some() {
            (self.facts, self.is_pinned) = (upstream::for_retry(self.facts), false);
        }
    }

    /// Returns the handover that was decided earlier, unless the second node or its connection has changed since.
    fn continued_handover(&self, second: &SecondReader) -> Option<Step> {
        let Step::HandOver { to, coverage, .. } = &self.step else { return None };
        (*to == second.session && (second.is_ready() || *coverage == Coverage::Unknown)).then(|| self.step.clone())
    }

    /// Decides on a move that the coordinator has ordered. During a shutdown, the wait ends only at the deadline.
    fn step_of_move(
        &mut self,
        review: &mut Review<'_>,
        second: &SecondReader,
        why: &Why,
        table: &ConnectionTable,
    ) -> Step {
        let shutdown = table.overlaps_end_at;
        let hand_over = |coverage| Step::HandOver { to: second.session, why: why.clone(), coverage };
        let Some(link) = &self.link else { return hand_over(Coverage::Unknown) };
        let (comparison, has_records) = (self.comparison(), second.state == SecondState::HasRecords);
        let ready_since = self.second.as_ref().and_then(|seen| seen.ready_since);
        let has_caught_up = ready_since.is_some_and(|since| review.has_caught_up(comparison, since, has_records));
        if has_caught_up && (link.is_open() || link.is_just_lost) {
            if link.is_established() {
                self.facts.suspicion = 0;
            }
            return hand_over(Coverage::Overlapped);
        }
        let may_call_off = shutdown.is_none() && matches!(why, Why::Balance { .. } | Why::Requested);
        // A target that is connected may still begin to deliver records, whereas a refusal lasts.
        let is_refused = matches!(&second.state, SecondState::Failed(error) if error.code != Code::Quiet);
        let is_given_up = second.has_failed() && may_call_off
            || is_refused && review.has_reached(self.phase.1.after(FAILED_TARGET_TIMEOUT));
        let is_failed = match shutdown {
            Some(deadline) => review.has_reached(deadline),
            None => is_given_up || review.has_reached(self.phase.1.after(overlap_timeout(&review.order.flow.document))),
        };
        // A connection stays open after its route is lost, but delivers nothing that the target could match.
        let is_mirrored = self.second.as_ref().is_some_and(|seen| seen.compared.is_mirrored);
        let is_cut_off = matches!(why, Why::Requirement { .. })
            && matches!(comparison, Comparison::Unknown | Comparison::Settling)
            && !is_mirrored
            && table.cannot_read(review.order.assignment.session, &review.order);
        if second.is_ready() && (!link.is_open() || is_cut_off) || link.state == LinkState::Down {
            hand_over(Coverage::Unknown)
        } else if !is_failed {
            Step::Continue { delays_restart: false }
        } else if may_call_off && comparison != Comparison::Mixed {
            Step::CallOff
        } else {
            hand_over(Coverage::Unknown)
        }
    }

    /// Returns the coverage with which the standby must take over, if the holder's connection has ended or misses records.
    fn yields_to(&self, review: &mut Review<'_>, standby: &SecondReader) -> Option<Coverage> {
        let link = self.link.as_ref()?;
        if link.state == LinkState::Down && link.last_error.as_ref().is_none_or(|it| it.code != Code::SourceEnded) {
            // If the upstream has dropped this connection in favour of the standby's, reconnecting would drop that one.
            let may_be_dropped = standby.state == SecondState::Connecting && !self.facts.is_mirrored();
            return match (standby.is_ready(), link.is_just_lost) {
                (true, true) => Some(Coverage::Overlapped),
                (true, false) => Some(Coverage::Unknown),
                (false, is_just_lost) => (is_just_lost && may_be_dropped).then_some(Coverage::Unknown),
            };
        }
        let backoff = |doublings: u8| tenure_backoff::delay(MIN_TAKEOVER_DELAY, MAX_TAKEOVER_DELAY, doublings.into());
        let delay = self.facts.takeovers.checked_sub(MAX_PROMPT_TAKEOVERS).map_or(Duration::ZERO, backoff);
        let due = match self.comparison() {
            Comparison::Disjoint => self.since,
            Comparison::Ahead => self.since.after(delay),
            Comparison::Mixed => self.second.as_ref()?.compared_since.after(MAX_TAKEOVER_DELAY),
            _ => return None,
        };
        (standby.is_ready() && review.has_reached(due)).then_some(Coverage::Unknown)
    }

    /// Returns what users must know about the comparison. `warm` is the reader that is to replace the holder's.
    fn problem(&self, review: &mut Review<'_>, warm: Option<&Link>) -> Option<ComparisonProblem> {
        let timeout = overlap_timeout(&review.order.flow.document);
        let is_overdue = warm.is_some_and(|warm| warm.is_open() && review.has_reached(warm.opened.after(timeout)));
        if is_overdue || warm.is_some_and(|warm| warm.compared.state == Comparison::Behind) {
            return Some(ComparisonProblem::IncompleteReplacement);
        }
        review.order.assignment.standby()?;
        match self.comparison() {
            Comparison::Ahead | Comparison::Mixed => Some(ComparisonProblem::MissedRecords),
            Comparison::Unreachable => Some(ComparisonProblem::Unreachable),
            _ => None,
        }
    }

    /// Returns whether the flow should have a standby. `is_replacing` is true while the holder replaces its reader.
    fn wants_standby(&self, stored: &Connections, is_replacing: bool) -> bool {
        let is_established = self.link.as_ref().is_some_and(Link::is_established);
        let is_wanted = match (stored.wants_standby, self.facts.is_mirrored()) {
            (true, true) => true,
            // The upstream's reaction to the standby can be judged only beside one established connection.
            (true, false) => {
                is_established && !is_replacing || stored.second.as_ref().is_some_and(SecondReader::is_ready)
            }
            (false, true) => is_established,
            (false, false) => is_established && !is_replacing,
        };
        is_wanted && self.facts.allows_standby()
    }

    /// Returns the nodes that the standby should avoid.
    fn avoided(&self, review: &mut Review<'_>, stored: &Connections) -> BTreeSet<NodeName> {
        let (order, mut avoided) = (Arc::clone(&review.order), stored.avoided.clone());
        let Some(standby) = order.assignment.standby() else { return avoided };
        // A limit removes the standby at once. The next attempt should then use another node.
        let is_lasting =
            |since: Moment| self.facts.limit.is_some() || review.has_reached(since.after(FAILED_STANDBY_TIMEOUT));
        if self.second.as_ref().and_then(|seen| seen.failing_since).is_some_and(is_lasting) {
            avoided.insert(standby.node.clone());
        } else if standby.is_ready() && avoided.contains(&standby.node) {
            // The failures were probably those of the upstream.
            avoided.clear();
        }
        avoided
    }

    /// Returns the assignment with what the holder has decided and found out.
    fn updated(
        &self,
        review: &mut Review<'_>,
        stored: &Connections,
        warm: Option<&Link>,
        is_outdated: bool,
    ) -> Assignment {
        let is_replacing = is_outdated || warm.is_some();
        let (problem, avoided, order) = (self.problem(review, warm), self.avoided(review, stored), &review.order);
        let wants_standby = order.flow.document.is_standby_mode() && self.wants_standby(stored, is_replacing);
        let connections = Connections {
            wants_standby,
            is_pinned: self.is_pinned,
            problem,
            avoided,
            upstream: self.facts,
            ..stored.clone()
        };
        let assignment = Assignment { connections: Some(Box::new(connections)), ..order.assignment.clone() };
        match self.step {
            Step::CallOff => Assignment { phase: Phase::Held, ..assignment.with_second(None) },
            _ => assignment,
        }
    }
}

impl NodeMachine {
    /// Decides the holder's next step. Returns the assignment that the store should have.
    pub(super) fn act_as_holder(&mut self, review: &mut Review<'_>, state: &mut FlowConnections) -> Option<Assignment> {
        let order = Arc::clone(&review.order);
        let (assignment, stored) = (&order.assignment, order.assignment.connections.as_deref()?);
        let known = state.holding.take().filter(|holding| holding.token.same_owner(assignment.token));
        let mut holding = known.unwrap_or_else(|| Holding::new(review.now, assignment.token, stored));
        let known_facts = holding.facts;
        if state.warm.as_ref().is_some_and(|warm| warm.precedes(assignment)) {
            holding.link = self.take_over(review, state);
        }
        let stage = self.flows.get(review.flow).map(|local| &local.stage);
        holding.has_claimed |= matches!(stage, Some(Stage::Running { open_since: Some(_), .. }));
        let reader = self.flows.get(review.flow).and_then(|local| local.reader.as_ref());
        let is_outdated = reader.is_some_and(|reader| needs_new_reader(reader, &order));
        holding.observe(review, stored, !is_outdated);
        if let Some(second) = stored.second.as_ref().filter(|_| state.warm.is_none()) {
            holding.judge_upstream(review.now, second);
        }
        // A replacement of the reader is finished first if its records may have reached no other connection.
        let is_replacing = state.warm.as_ref().is_some_and(|warm| warm.may_have_own_records())
            && !is_stop(assignment)
            && !self.is_exiting()
            && !self.connections.overlaps_end_at.is_some_and(|deadline| review.has_reached(deadline))
            && holding.link.as_ref().is_some_and(Link::is_open);
        let step = if is_replacing { None } else { self.step_with_second(review, &mut holding) };
        holding.step = match step {
            Some(step) => {
                self.close_warm_reader(review.flow, state);
                if let Step::Continue { .. } = step { Step::Continue { delays_restart: is_outdated } } else { step }
            }
            // A renewal must not keep a pipeline from starting, because the comparison needs its commits.
            None => Step::Continue { delays_restart: self.replace_reader(review, state, &mut holding) && is_outdated },
        };
        if let Step::HandOver { why: Why::Standby { .. }, .. } = &holding.step
            && let Some(local) = self.flows.get_mut(review.flow)
        {
            let missed = Reason::new(Code::SourceClosed, "the connection missed records that the standby received");
            let disconnect = holding.link.as_ref().and_then(Link::disconnect);
            let (error, since) = disconnect.map_or((&missed, None), |(error, at)| (error, Some(at)));
            local.interruptions.yielded(error, since, &order);
        }
        if is_replacing && state.warm.is_none() {
            // A move or a takeover may have been waiting.
            review.has_reached(review.now.after(Duration::from_millis(1)));
        }
        holding.is_pinned |= holding.step == Step::CallOff;
        holding.expire_restrictions(review, |second| self.connections.cannot_read(second, &order));
        let findings = upstream::findings(known_facts, holding.facts);
        self.out.extend(findings.map(|finding| Effect::WarnOfUpstream(review.flow.clone(), finding)));
        holding.link.iter_mut().for_each(|link| link.is_just_lost = false);
        // In any other step, the node has another write to make for the flow.
        let update = matches!(holding.step, Step::Continue { .. } | Step::CallOff)
            .then(|| holding.updated(review, stored, state.warm.as_ref().map(|warm| &warm.link), is_outdated));
        state.holding = Some(holding);
        update
    }

    /// Returns the step of a stop, a move or a takeover by the standby, or `None` if the flow stays on this node.
    fn step_with_second(&self, review: &mut Review<'_>, holding: &mut Holding) -> Option<Step> {
        let order = Arc::clone(&review.order);
        let (assignment, ordered_at) = (&order.assignment, holding.phase.1);
        if is_stop(assignment) {
            let waits = assignment.second().is_some() && !review.has_reached(ordered_at.after(SECOND_CLOSE_TIMEOUT));
            return Some(if waits { Step::AwaitSecond } else { Step::AsOrdered });
        }
        if let Phase::Leaving { to_session, why, .. } = &assignment.phase {
            let Some(second) = assignment.second().filter(|second| second.session == *to_session) else {
                return Some(Step::AsOrdered);
            };
            return holding
                .continued_handover(second)
                .or_else(|| Some(holding.step_of_move(review, second, why, &self.connections)));
        }
        if self.is_releasing() {
            return Some(Step::AsOrdered);
        }
        let standby = assignment.standby()?;
        // A move that was called off by the coordinator has lost its second, so this continues only a takeover.
        holding.continued_handover(standby).or_else(|| {
            let coverage = holding.yields_to(review, standby)?;
            if holding.link.as_ref().is_some_and(Link::is_open) {
                holding.facts.takeovers = holding.facts.takeovers.saturating_add(1);
            }
            let why = Why::Standby { node: assignment.node.clone(), is_trial: false };
            Some(Step::HandOver { to: standby.session, why, coverage })
        })
    }
}

impl ConnectionTable {
    /// True if the node with this session cannot read the flow's upstream, although other nodes can.
    fn cannot_read(&self, session: SessionId, order: &InboxOrder) -> bool {
        let mut faults = self.faulty_nodes.iter();
        faults.any(|(node, upstream)| *node == session && Needs::of_upstream(&order.flow.document) == Some(*upstream))
    }

    /// Returns the flow's desired stage if its second connection changes what `order` says.
    pub(in crate::node) fn desired_stage(
        &self,
        flow: &FlowId,
        order: &Arc<InboxOrder>,
        at: Revision,
    ) -> Option<DesiredStage> {
        let holding = self.holding(flow).filter(|holding| holding.token.same_owner(order.assignment.token))?;
        match &holding.step {
            Step::AsOrdered | Step::AwaitSecond => None,
            Step::Continue { .. } | Step::CallOff => Some(DesiredStage::Run(Arc::clone(order), at)),
            Step::HandOver { why, coverage, .. } => {
                let (second, mut order) = (order.assignment.second()?, InboxOrder::clone(order));
                order.assignment.phase =
                    Phase::Leaving { to: second.node.clone(), to_session: second.session, why: why.clone() };
                let connections = order.assignment.connections.as_mut()?;
                // The next holder's gap begins at the last commit, which may be older than this holder's connection.
                connections.coverage = if holding.has_claimed { *coverage } else { Coverage::Unknown };
                connections.upstream = holding.facts;
                Some(DesiredStage::HandOver(Arc::new(order), at))
            }
        }
    }

    /// True if the flow's pipeline must neither start nor restart, because that would close a reader which is needed.
    pub(in crate::node) fn delays_restart(&self, flow: &FlowId) -> bool {
        self.holding(flow)
            .is_some_and(|holding| matches!(holding.step, Step::Continue { delays_restart: true } | Step::CallOff))
    }

    /// True if the flow's stop must wait for the second node to disconnect.
    pub(in crate::node) fn delays_stop(&self, flow: &FlowId) -> bool {
        self.holding(flow).is_some_and(|holding| holding.step == Step::AwaitSecond)
    }
}
