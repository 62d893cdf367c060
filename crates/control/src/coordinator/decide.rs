//! Decides which writes the coordinator makes to the store. The next write for each flow depends on the flow's
//! lifecycle state and on the placement plan.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use tenure_document::{
    id::{FlowId, NodeName, SessionId},
    release::Release,
    token::Token,
};

use super::{
    case::{FlowCase, Inputs},
    settings::Settings,
    write::{Action, Precondition, RecordChange, Write},
};
use crate::{
    cluster_state::ClusterState,
    lifecycle::{Lifecycle, Records},
    placement::{
        self, Fitting, Measured, Move, PlacementInput, StandbyPlan, Standbys, capacity::occupancy, input::Override,
        plan,
    },
    store_entry::{Assignment, Node, Outcome, Phase, Purpose, SecondReader, StopRecord, Why},
};

/// The result of one planning pass. In a steady state it is empty.
#[derive(PartialEq, Debug, Default)]
pub(super) struct Decision {
    /// The writes that are needed now, most urgent first.
    pub(super) writes: Vec<Write>,
    /// The writes for moves that must wait for earlier moves to finish, if there are too many to plan them again.
    pub(super) deferred: Vec<Write>,
}

pub(super) type Cases<'a> = BTreeMap<&'a FlowId, FlowCase<'a>>;

/// Decides by examining every flow. This is the reference for [`super::indexes::Indexes::decide`], which must return
/// the same decision.
pub(super) fn decide_from_scratch(inputs: &Inputs<'_>) -> Decision {
    let cases: Cases<'_> = Records::all(inputs.cluster_state).map(|it| (it.id, inputs.case(it))).collect();
    let view = inputs.complete_view();
    let mut plan = plan(&view, &inputs.settings.policy);
    let mut standbys = Standbys::new(inputs.cluster_state);
    for case in cases.values() {
        standbys.update(inputs.cluster_state, &case.records, case.written());
    }
    let occupied = occupancy(inputs.cluster_state, |flow| inputs.written(flow));
    let slot = |id: &FlowId| view.flows.binary_search_by(|slot| slot.id.cmp(id)).ok().map(|flow| &view.flows[flow]);
    let standbys = inputs.complete_plan(&mut plan, (&view, slot), &standbys, &occupied);
    let fitting = placement::fitting(inputs.cluster_state, |flow| inputs.written(flow), &plan.moves);
    decide(inputs, &cases, fitting, &standbys, cases.values().filter_map(FlowCase::will_have_left))
}

/// Turns the planner's moves into writes, and adds the writes that do not depend on the planner.
///
/// `cases` must include the flows of all moves, and every flow that [is due](FlowCase::is_due). `being_left` must
/// return [`FlowCase::will_have_left`] of every flow. It is only read if a move is waiting for capacity.
pub(super) fn decide<'a>(
    inputs: &Inputs<'a>,
    cases: &Cases<'a>,
    mut fitting: Fitting<'_>,
    standbys: &StandbyPlan,
    being_left: impl Iterator<Item = &'a NodeName>,
) -> Decision {
    let Some(cluster) = &inputs.cluster_state.cluster else { return Decision::default() };
    let waits_for_standby = fitting.later.iter().any(|m| standbys.vacated.contains(&m.to));
    if !waits_for_standby && let Some(first) = deadlock_breaker(&fitting, cases, being_left) {
        fitting.go_now(first);
    }
    let moves: HashMap<&FlowId, &Move> = fitting.now.iter().chain(&fitting.later).map(|m| (&m.flow, *m)).collect();

    let Decision { mut writes, mut deferred } = planned_leaves(inputs, &fitting, cases);
    let leaving: BTreeSet<FlowId> = writes.iter().map(|write| write.flow.clone()).collect();
    let fits = fitting.now.iter().map(|m| &m.flow).collect();
    let mut writer = Writer {
        inputs,
        lineage: cluster.value.lineage,
        unresponsive: unresponsive(cases),
        fits,
        closers: HashMap::new(),
    };
    let rest = cases.values().filter(|case| !leaving.contains(case.records.id));
    writes.extend(rest.filter_map(|case| writer.write(case, moves.get(case.records.id).copied())));
    writes.sort_by_key(|write| write.action);
    let standby_writes = standby_writes(inputs, standbys, &writes);
    writes.extend(standby_writes);
    // A flow has at most one outstanding write. These writes do not wait for the flow's move, which is planned again.
    let updated: BTreeSet<&FlowId> =
        writes.iter().filter(|it| matches!(it.action, Action::Update | Action::Standby)).map(|it| &it.flow).collect();
    deferred.retain(|write| !updated.contains(&write.flow));
    Decision { writes, deferred }
}

/// Returns the writes that change standbys. A flow that has one of the `other` writes is left to a later plan.
fn standby_writes(inputs: &Inputs<'_>, standbys: &StandbyPlan, other: &[Write]) -> Vec<Write> {
    if standbys.changes.is_empty() {
        return Vec::new();
    }
    let has_write: BTreeSet<&FlowId> = other.iter().map(|write| &write.flow).collect();
    let writes = standbys.changes.iter().filter_map(|(id, standby)| {
        let case = inputs.find(id).filter(|case| !case.is_skipped && !has_write.contains(id))?;
        // The write sends the latest flow record, which would mark a waiting move request as handled.
        if matches!(case.lifecycle, Lifecycle::Running { stale: true, .. }) {
            return None;
        }
        let preconditions = standby.iter().map(|it| Precondition::Live(it.node.clone(), it.session)).collect();
        let assignment = updated_assignment(&case.records)?.with_second(standby.clone());
        Some(rewrite(&case.records, Action::Standby, preconditions, assignment))
    });
    writes.collect()
}

/// Returns the writes that swap flows between busy and less busy nodes. A swap consists of two moves. If only one of
/// them happens, ordinary rebalancing corrects the imbalance.
pub(super) fn swaps(inputs: &Inputs<'_>, measured: &Measured) -> Vec<Write> {
    let state = inputs.cluster_state;
    if !inputs.is_stable
        || !inputs.pending.is_empty()
        || !inputs.deferred.is_empty()
        || !placement::busy::has_busy_node(measured)
        || !state.nodes.keys().all(|node| measured.nodes.contains_key(node))
    {
        return Vec::new();
    }
    let treatment = |id: &FlowId| if inputs.backlogged.contains(id) { Override::Pinned } else { Override::AsRecorded };
    let moves = placement::plan_swaps(&PlacementInput::with(state, treatment), measured, &inputs.settings.policy);
    // Check node capacity again. The planner does not count flows that are being stopped, but those flows still use
    // capacity.
    let fitting = placement::fitting(state, |_| None, &moves);
    let complete = moves.chunks(2).filter(|swap| swap.iter().all(|half| fitting.now.contains(&half)));
    complete.flatten().filter_map(|half| leave(&Records::find(state, &half.flow)?, half)).collect()
}

/// Picks a move that breaks a capacity deadlock, if there is one.
///
/// A move to a full node waits for another flow to leave that node. Flows that swap places between full nodes would
/// therefore wait for each other forever. To prevent this, one flow moves first, and its new node is over capacity
/// until the other flow has left.
fn deadlock_breaker<'a, 'm>(
    fitting: &Fitting<'m>,
    cases: &Cases<'a>,
    mut being_left: impl Iterator<Item = &'a NodeName>,
) -> Option<&'m Move> {
    let targets: BTreeSet<&NodeName> = fitting.later.iter().map(|m| &m.to).collect();
    let waits_for = |node: &NodeName| targets.contains(node);
    let is_left = |m: &&Move| m.from.as_ref().is_some_and(waits_for);
    if targets.is_empty() || fitting.now.iter().any(is_left) || being_left.any(waits_for) {
        return None;
    }
    let free = |m: &&&Move| cases.get(&m.flow).is_some_and(|case| !case.is_skipped);
    fitting.later.iter().filter(free).find(|m| is_in_cycle(m, &fitting.later)).copied()
}

/// Returns true if `m` is part of a cycle: a chain of `moves` leads from its target node back to its source node.
fn is_in_cycle(m: &Move, moves: &[&Move]) -> bool {
    let Some(origin) = &m.from else { return false };
    let mut reached = BTreeSet::from([&m.to]);
    loop {
        let from_there = |other: &&&Move| other.from.as_ref().is_some_and(|from| reached.contains(from));
        let next: BTreeSet<&NodeName> = moves.iter().filter(from_there).map(|other| &other.to).collect();
        if next.contains(origin) || next.is_subset(&reached) {
            return next.contains(origin);
        }
        reached.extend(next);
    }
}

/// Returns the nodes that failed to respond in time for at least one of their flows.
fn unresponsive<'a>(cases: &Cases<'a>) -> BTreeSet<&'a NodeName> {
    let overdue = cases.values().filter(|case| case.overdue);
    overdue.filter_map(|case| case.records.assignment.map(|a| &a.value.node)).collect()
}

struct Writer<'a> {
    inputs: &'a Inputs<'a>,
    lineage: u64,
    /// The nodes that failed to respond in time for at least one of their flows.
    unresponsive: BTreeSet<&'a NodeName>,
    /// The flows whose planned target node has capacity for them now.
    fits: BTreeSet<&'a FlowId>,
    /// For each node, the number of flows whose fence it has been assigned to raise in this planning pass.
    closers: HashMap<&'a NodeName, usize>,
}

impl<'a> Writer<'a> {
    /// Returns the write that the flow needs, if any. Planned moves of running flows are handled by [`planned_leaves`].
    fn write(&mut self, case: &FlowCase<'a>, planned: Option<&Move>) -> Option<Write> {
        let records = &case.records;
        if case.is_skipped {
            return None;
        }
        let fits = planned.filter(|m| self.fits.contains(&m.flow));
        match &case.lifecycle {
            Lifecycle::Unassigned { after, .. } => fits.map(|m| self.give(records, m, after.clone())),
            // Do not send an update to a suspected holder, because its process is probably dead. An update would also
            // clear any move that an operator has requested. That request should stay pending until the holder's
            // session ends.
            Lifecycle::Running { .. } if records.is_holder_suspected(self.inputs.cluster_state) => None,
            Lifecycle::Running { stale: true, .. } if planned.is_none_or(|m| m.why != Why::Requested) => {
                self.update(records)
            }
            Lifecycle::Moving { .. } if case.must_call_off() => call_off(records),
            Lifecycle::Moving { to_live: false, .. } if case.may_override() => {
                fits.map(|m| self.give(records, m, None))
            }
            Lifecycle::Moving { to_live: true, .. } if case.may_override() => self.force_handover(records),
            Lifecycle::ToStop => self.stop(records),
            Lifecycle::ToKeep { .. } => self.cancel_stop(records),
            Lifecycle::Halting { stale } | Lifecycle::Closing { stale } => {
                let another = case.may_override().then(|| self.close_on_another_node(records)).flatten();
                another.or_else(|| stale.then(|| self.update(records)).flatten())
            }
            Lifecycle::ToClose { after } => self.close(records, None, after.clone()),
            Lifecycle::ToRecordStop { outcome, after } => Some(self.record_stop(records, *outcome, after.clone())),
            Lifecycle::ToForget => Some(write(records, Action::Forget, Vec::new(), RecordChange::Forget)),
            Lifecycle::Running { .. } | Lifecycle::Moving { .. } | Lifecycle::Stopped => None,
        }
    }

    fn give(&self, records: &Records<'_>, planned: &Move, after: Option<(NodeName, SessionId)>) -> Write {
        let to = (planned.to.clone(), planned.to_session);
        self.assign(records, Action::Give, to, Purpose::Run, planned.why.clone(), after)
    }

    /// Assigns the flow directly to its successor, because the holder did not hand over in time. This is safe because
    /// the successor's claim fences off the old holder.
    fn force_handover(&self, records: &Records<'_>) -> Option<Write> {
        match &records.assignment?.value.phase {
            Phase::Leaving { to, to_session, why } => {
                Some(self.assign(records, Action::Give, (to.clone(), *to_session), Purpose::Run, why.clone(), None))
            }
            Phase::Held | Phase::Stopping | Phase::Released => None,
        }
    }

    /// Assigns a different node to raise the fence, because the assigned node timed out. Only a timeout excludes the
    /// previous node. If that node had released the flow or restarted instead, `close` could choose it again.
    fn close_on_another_node(&mut self, records: &Records<'_>) -> Option<Write> {
        let not = records.assignment.map(|a| a.value.node.clone());
        self.close(records, not.as_ref(), None)
    }

    fn close(
        &mut self,
        records: &Records<'_>,
        not: Option<&NodeName>,
        after: Option<(NodeName, SessionId)>,
    ) -> Option<Write> {
        let to = self.choose_closer(records, not)?;
        Some(self.assign(records, Action::Close, to, Purpose::Close, Why::Close, after))
    }

    /// Chooses the node that should raise a flow's fence.
    ///
    /// The criteria for the node, most important first:
    ///
    /// - Its release is new enough to read the flow's document.
    /// - It is responsive.
    /// - It could run the flow, and so can reach the sink.
    /// - It is not shutting down.
    /// - It has been assigned the fewest fences to raise in this planning pass.
    fn choose_closer(&mut self, records: &Records<'_>, not: Option<&NodeName>) -> Option<(NodeName, SessionId)> {
        let cluster_state: &'a ClusterState = self.inputs.cluster_state;
        let require = &records.flow.value.document.placement.require;
        let needs = records.flow.value.needs(Release::default());
        let nodes = cluster_state.nodes.iter().filter(|(name, node)| !node.value.suspected && Some(*name) != not);
        // Prefer nodes that run flows. A server that runs no flows may lack the secret needed to connect to the sink.
        let has_workers = cluster_state.nodes.values().any(|node| node.value.runs_flows && !node.value.suspected);
        let (name, node) =
            nodes.filter(|(_, node)| node.value.runs_flows || !has_workers).min_by_key(|(name, node)| {
                let (node, assigned): (&Node, _) = (&node.value, self.closers.get(name).copied().unwrap_or(0));
                let is_older = Release::of(&node.version) < needs;
                let is_excluded = node.self_check.as_ref().is_some_and(|it| it.excludes(&records.flow.value.document));
                (
                    is_older,
                    self.unresponsive.contains(name),
                    !node.is_fit() || is_excluded,
                    !node.has_labels(require),
                    !node.is_built_for(&records.flow.value.document),
                    node.leaving,
                    assigned,
                    *name,
                )
            })?;
        *self.closers.entry(name).or_insert(0) += 1;
        Some((name.clone(), node.session()))
    }

    /// Builds the write that assigns the flow to a node under the next epoch.
    fn assign(
        &self,
        records: &Records<'_>,
        action: Action,
        (node, session): (NodeName, SessionId),
        purpose: Purpose,
        why: Why,
        after: Option<(NodeName, SessionId)>,
    ) -> Write {
        let (lineage, generation) = (self.lineage, records.flow.modified);
        let mut preconditions = vec![Precondition::Live(node.clone(), session)];
        preconditions.extend(after.map(|(node, session)| Precondition::Ended(node, session)));
        let assignment = match records.assignment {
            Some(before) => before.value.next(node, session, lineage, purpose, generation, why),
            None => Assignment::first(node, session, lineage, purpose, generation, why),
        };
        rewrite(records, action, preconditions, self.without_lost_second(assignment.for_flow(&records.flow.value)))
    }

    fn update(&self, records: &Records<'_>) -> Option<Write> {
        Some(rewrite(records, Action::Update, Vec::new(), updated_assignment(records)?))
    }

    /// Cancels a request to stop the flow, and keeps the epoch of its fencing token. The holder may already have raised
    /// the fence in order to stop. In that case, the holder claims the fence again when it restarts the flow.
    fn cancel_stop(&self, records: &Records<'_>) -> Option<Write> {
        let assignment = Assignment { phase: Phase::Held, ..updated_assignment(records)? };
        Some(rewrite(records, Action::Update, Vec::new(), assignment))
    }

    fn stop(&self, records: &Records<'_>) -> Option<Write> {
        let assignment = Assignment { phase: Phase::Stopping, ..updated_assignment(records)? };
        Some(rewrite(records, Action::Stop, Vec::new(), self.without_lost_second(assignment)))
    }

    /// Removes a second reader whose session has ended, so that a stop does not wait for that node to disconnect.
    fn without_lost_second(&self, assignment: Assignment) -> Assignment {
        let is_lost = assignment.second().is_some_and(|it| !self.inputs.cluster_state.is_live(&it.node, it.session));
        if is_lost { assignment.with_second(None) } else { assignment }
    }

    fn record_stop(&self, records: &Records<'_>, outcome: Outcome, after: Option<(NodeName, SessionId)>) -> Write {
        let token = records.assignment.map_or(Token::first(self.lineage, 0), |a| a.value.token);
        let stop_record = StopRecord { outcome, generation: records.flow.modified, token, forced: false };
        let released = records.assignment.and_then(|stored| {
            let before = &*stored.value;
            let released = if before.is_active() { before.lost() } else { before.clone() };
            Some(released.for_stop_record()).filter(|released| released != before)
        });
        let preconditions = after.map(|(node, session)| Precondition::Ended(node, session)).into_iter().collect();
        write(records, Action::RecordStop, preconditions, RecordChange::RecordStop { stop_record, released })
    }
}

/// Returns the writes that start planned moves of running flows, up to the limits on concurrent moves.
///
/// Moves that only rebalance load wait until all of the following hold:
///
/// - No unassigned flow is ready to be placed. Such flows go first, because downtime is worse than imbalance.
/// - Cluster membership has been stable for a short time.
/// - The flows of unresponsive holders have been reassigned. This frees capacity that other flows may be waiting for.
/// - Earlier moves have been written and acknowledged, or have timed out. A plan that assumes an unconfirmed move would
///   have to be undone if that move failed.
/// - The node has received the flows that the plan [brings to it](relays). It may not be overloaded until then.
///
/// A move that frees capacity for an unassigned flow does not wait for these conditions.
fn planned_leaves(inputs: &Inputs<'_>, fitting: &Fitting<'_>, cases: &Cases<'_>) -> Decision {
    let is_assigning = inputs.queue.has(Action::Give) || inputs.pending.has(Action::Give);
    let places_a_flow = is_assigning || fitting.now.iter().any(|m| m.from.is_none());
    let overrides_a_holder = cases.values().any(|case| !case.is_skipped && case.may_override());
    let is_in_doubt = inputs.pending.has_unconfirmed_move() || inputs.queue.has_move();
    let mut may_rebalance = inputs.is_stable && !places_a_flow && !overrides_a_holder && !is_in_doubt;
    may_rebalance &= inputs.deferred.routes().all(|(route, _)| route.balances);
    let waited_for: BTreeSet<&NodeName> = fitting.later.iter().filter(|m| m.from.is_none()).map(|m| &m.to).collect();
    let mut moves = MovesInFlight::count(inputs.cluster_state, cases);
    let (mut writes, mut over_limit) = (Vec::new(), Vec::new());
    let possible = Vec::from_iter(fitting.now.iter().filter_map(|planned| {
        let (from, case) = (planned.from.as_ref()?, cases.get(&planned.flow)?);
        // The move would drop the standby and its records. The holder hands the flow over to that standby first.
        let standby = case.records.standby_with_records(inputs.cluster_state);
        standby.is_none_or(|standby| standby.node == planned.to).then_some((planned, from, case))
    }));
    let relays = relays(possible.iter().map(|(planned, from, _)| (*from, &planned.to)));
    for (planned, from, case) in possible {
        let balances = matches!(planned.why, Why::Balance { .. });
        if balances && (!may_rebalance || relays.contains(from)) && !waited_for.contains(from) {
            continue;
        }
        let overlaps = case.records.can_overlap(planned.why == Why::Requested);
        if case.is_skipped || !moves.admits(from, &planned.to, overlaps, inputs.settings) {
            may_rebalance &= balances;
            over_limit.extend((!case.is_skipped).then_some((case, *planned)));
            continue;
        }
        writes.extend(leave(&case.records, planned));
    }

    let mut next = Vec::new();
    for (route, writes) in inputs.deferred.routes() {
        if !route.balances || may_rebalance || waited_for.contains(&route.from) {
            let free = moves.free(&route.from, &route.to, route.overlaps, inputs.settings);
            next.extend(writes.take(free).map(|write| (route, write)));
        }
    }
    next.sort_by_key(|(route, write)| (route.balances, &write.flow));
    next.retain(|(route, _)| moves.admits(&route.from, &route.to, route.overlaps, inputs.settings));
    writes.extend(next.into_iter().map(|(_, write)| write.clone()));

    if inputs.deferred.len() + over_limit.len() <= inputs.settings.max_replanned_writes {
        over_limit.clear();
    }
    let deferred = over_limit.into_iter().filter_map(|(case, planned)| leave(&case.records, planned)).collect();
    Decision { writes, deferred }
}

/// Returns the nodes that receive a flow from a node that receives none, given the source and the target of each move.
/// Nodes that only exchange flows with each other are left out, because they would wait forever.
fn relays<'m>(moves: impl Iterator<Item = (&'m NodeName, &'m NodeName)> + Clone) -> BTreeSet<&'m NodeName> {
    let targets: BTreeSet<&NodeName> = moves.clone().map(|(_, to)| to).collect();
    moves.filter(|(from, _)| !targets.contains(from)).map(|(_, to)| to).collect()
}

/// Builds the write that starts a planned move. If the flow can overlap, the target becomes its second reader.
fn leave(records: &Records<'_>, planned: &Move) -> Option<Write> {
    let (to, to_session, why) = (planned.to.clone(), planned.to_session, planned.why.clone());
    let preconditions = vec![Precondition::Live(to.clone(), to_session)];
    let assignment = updated_assignment(records)?;
    let second = assignment.connections.as_deref().and_then(|connections| {
        let connected = connections.second.as_ref().filter(|second| second.node == to && second.session == to_session);
        let has_records = connected.is_some() && connections.has_untested_records();
        let second = connected.cloned().unwrap_or_else(|| SecondReader::new(to.clone(), to_session));
        (connections.upstream.allows_overlap(why == Why::Requested) || has_records).then_some(second)
    });
    let assignment = Assignment { phase: Phase::Leaving { to, to_session, why }, ..assignment.with_second(second) };
    Some(rewrite(records, Action::Leave, preconditions, assignment))
}

/// Builds the write that lets the holder keep a flow that it was to hand over. A later plan may choose another target.
fn call_off(records: &Records<'_>) -> Option<Write> {
    let assignment = Assignment { phase: Phase::Held, ..updated_assignment(records)?.with_second(None) };
    Some(rewrite(records, Action::CallOff, Vec::new(), assignment))
}

/// Counts the planned moves in progress from and to each node, separately for moves with and without overlap. A
/// [rescue](FlowCase::is_rescued) counts only in the plan that starts it.
struct MovesInFlight<'a> {
    cluster_state: &'a ClusterState,
    from: HashMap<(&'a NodeName, bool), usize>,
    to: HashMap<(&'a NodeName, bool), usize>,
}

impl<'a> MovesInFlight<'a> {
    fn count(cluster_state: &'a ClusterState, cases: &'a Cases<'_>) -> MovesInFlight<'a> {
        let mut moves = MovesInFlight { cluster_state, from: HashMap::new(), to: HashMap::new() };
        for case in cases.values().filter(|case| !case.is_rescued(cluster_state)) {
            if let Some((from, to)) = case.move_in_progress() {
                moves.add(from, to, case.has_second());
            }
        }
        moves
    }

    fn add(&mut self, from: &'a NodeName, to: &'a NodeName, overlaps: bool) {
        *self.from.entry((from, overlaps)).or_insert(0) += 1;
        *self.to.entry((to, overlaps)).or_insert(0) += 1;
    }

    /// Returns how many more moves may start between these two nodes.
    fn free(&self, from: &'a NodeName, to: &'a NodeName, overlaps: bool, settings: &Settings) -> usize {
        // A node that is shutting down has limited time for overlaps. The target's start limit paces these moves.
        if overlaps && self.cluster_state.nodes.get(from).is_some_and(|node| node.value.leaving) {
            return usize::MAX;
        }
        let factor = if overlaps { settings.overlapping_moves_factor } else { 1 };
        let left = |count: Option<&usize>, most: usize| (most * factor).saturating_sub(count.copied().unwrap_or(0));
        let from = left(self.from.get(&(from, overlaps)), settings.moves_from_node);
        from.min(left(self.to.get(&(to, overlaps)), settings.moves_to_node))
    }

    fn admits(&mut self, from: &'a NodeName, to: &'a NodeName, overlaps: bool, settings: &Settings) -> bool {
        let admits = self.free(from, to, overlaps, settings) > 0;
        if admits {
            self.add(from, to, overlaps);
        }
        admits
    }
}

/// Returns the flow's assignment, adapted to the latest flow record, which every new order contains.
///
/// Recording the flow's latest generation (the revision of its last change) also clears any move that an operator has
/// requested, even if it was not carried out. The reason is that a move request applies to only one generation.
fn updated_assignment(records: &Records<'_>) -> Option<Assignment> {
    let mut stored = Assignment::clone(&records.assignment?.value);
    if records.has_arrived_as_requested() {
        stored.why = Why::Requested;
    }
    Some(Assignment { generation: records.flow.modified, ..stored }.for_flow(&records.flow.value))
}

fn rewrite(records: &Records<'_>, action: Action, preconditions: Vec<Precondition>, assignment: Assignment) -> Write {
    let flow = Arc::clone(&records.flow.value);
    write(records, action, preconditions, RecordChange::Assign { assignment, flow })
}

/// Builds a conditional write. It succeeds only if the flow and its assignment are unchanged in the store, and the
/// preconditions in `more` hold.
fn write(records: &Records<'_>, action: Action, more: Vec<Precondition>, change: RecordChange) -> Write {
    let assignment = records.assignment.map_or(Precondition::NoAssignment, |a| Precondition::AssignmentAt(a.modified));
    let mut preconditions = vec![Precondition::FlowAt(records.flow.modified), assignment];
    preconditions.extend(more);
    let before = records.assignment.map(|a| Arc::clone(&a.value));
    Write { flow: records.id.clone(), action, preconditions, before, change }
}

#[cfg(test)]
mod tests {
    use tenure_document::{id::Revision, moment::Moment};

    use super::*;
    use crate::{
        cluster_state::{Fact, Stored},
        coordinator::tests::{flow, name, node},
        mirror::Absorb as _,
        store_entry::Desired,
    };

    const SESSION: SessionId = SessionId(2);

    /// Builds a state with two nodes: n1 holds f1, n2 holds f2 in the given phase, and f3 is unassigned.
    fn cluster_state(phase: Phase) -> ClusterState {
        let mut cluster_state = ClusterState::default();
        let at = Revision(SESSION.0);
        for (id, has) in [("f1", Some(("n1", Phase::Held))), ("f2", Some(("n2", phase))), ("f3", None)] {
            cluster_state.absorb(flow(id, Desired::Run, at));
            if let Some((on, phase)) = has {
                cluster_state.absorb(Fact::Node(name(on), Some(Stored::fresh(node(), at))));
                let first = Assignment::first(name(on), SESSION, 1, Purpose::Run, at, Why::New);
                let assignment = Arc::new(Assignment { phase, ..first });
                cluster_state.absorb(Fact::Assignment(FlowId::new(id).unwrap(), Some(Stored::fresh(assignment, at))));
            }
        }
        cluster_state
    }

    fn planned_move(flow: &str, from: Option<&str>, to: &str) -> Move {
        let (flow, from) = (FlowId::new(flow).unwrap(), from.map(name));
        Move { flow, from, to: name(to), to_session: SESSION, why: Why::New }
    }

    /// Returns the flow that `deadlock_breaker` allows to move to a full node to break a deadlock.
    fn first(cluster_state: &ClusterState, now: &[Move], later: &[Move]) -> Option<String> {
        let inputs = Inputs {
            now: Moment(0),
            cluster_state,
            settings: &Settings::default(),
            pending: &Default::default(),
            queue: &Default::default(),
            deferred: &Default::default(),
            is_stable: true,
            holder_timeouts: &Default::default(),
            backoffs: &Default::default(),
            backlogged: &Default::default(),
        };
        let cases: Cases<'_> = Records::all(cluster_state).map(|it| (it.id, inputs.case(it))).collect();
        let fitting = Fitting { now: now.iter().collect(), later: later.iter().collect() };
        let being_left = cases.values().filter_map(FlowCase::will_have_left);
        deadlock_breaker(&fitting, &cases, being_left).map(|m| m.flow.to_string())
    }

    #[test]
    fn the_coordinator_breaks_a_deadlock_between_moves_that_wait_for_each_other() {
        let swap = [
            planned_move("f3", None, "n1"),
            planned_move("f1", Some("n1"), "n2"),
            planned_move("f2", Some("n2"), "n1"),
        ];
        let held = cluster_state(Phase::Held);
        assert_eq!(first(&held, &[], &swap).as_deref(), Some("f1"), "an unassigned flow is not chosen");
        assert_eq!(first(&held, &[], &swap[..1]), None);
        assert_eq!(first(&held, &[], &swap[..2]), None, "a move that is not part of a cycle waits");
        let round = [
            planned_move("f1", Some("n1"), "n2"),
            planned_move("f2", Some("n2"), "n3"),
            planned_move("f4", Some("n3"), "n1"),
        ];
        assert_eq!(first(&held, &[], &round).as_deref(), Some("f1"));
        // There is no deadlock while some flow is leaving, because that frees capacity.
        assert_eq!(first(&held, &[planned_move("f4", Some("n2"), "n3")], &swap), None);
        assert_eq!(
            first(&cluster_state(Phase::Stopping), &[], &swap).as_deref(),
            Some("f1"),
            "the stop of f2 is cancelled, so it frees no capacity"
        );
        let leaving = Phase::Leaving { to: name("n1"), to_session: SESSION, why: Why::New };
        assert_eq!(first(&cluster_state(leaving), &[], &swap), None);
    }
}
