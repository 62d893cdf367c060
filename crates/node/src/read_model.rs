//! A server's view of the cluster: the store's records, kept current by a watch, combined with the status reports from
//! nodes. Every cluster-wide API response and decision reads from here.

mod backlogs;
mod census;
mod continuity;
mod data_health;
mod memories;
mod output;
#[cfg(test)]
mod properties;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tenure_control::{
    catalog::{Activity, CatalogStatus, may_run_old_document},
    cluster_state::{ClusterState, Fact, Stored},
    flow_status::{
        FlowCondition, Health, HolderStage, State,
        continuity::{ContinuityStatus, ContinuityWarning},
        data_health::DataHealth,
        memory::{FlowMemory, ReplacedPosition, RunningFlow},
        state::{Facts, ReportedStatus, observed},
    },
    leftovers::discarding_stop,
    mirror::{Mirror, WatchEvent},
    store_entry::{Assignment, Desired, Flow, Node, StopRecord},
    transfer::gateway,
};
use tenure_document::{
    flow::{
        Reason,
        reason::{Code, CodeClass},
    },
    id::{CatalogName, FlowId, NodeName, Revision},
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::{
    backlog::{BacklogStatus, protects_backlog},
    gap::LeftBacklog,
    problems::{FlowProblem, ProblemSet},
};
use tokio::sync::watch;

pub use self::{
    backlogs::{BacklogsOnNode, ClusterBacklogs},
    census::FlowCount,
    continuity::{ContinuityCounts, ContinuityOnNode},
};
use self::{
    census::{Census, Member},
    data_health::FlowsWithDataProblems,
    memories::Memories,
};
use crate::{
    changes::Changes,
    events::{Event, Events},
    status::{FlowStatus, NodeReport, Received, Statuses},
};

/// How long a dead node stays listed.
const DEAD_NODE_TTL: Duration = Duration::from_secs(3600);

/// A handle to the server's view of the cluster, shared by the API and the tasks that update it. Clones share the same
/// state.
#[derive(Clone, Default)]
pub struct ReadModel(Arc<Shared>);

#[derive(Default)]
struct Shared {
    snapshot: RwLock<ClusterSnapshot>,
    revision: watch::Sender<Revision>,
    events: Events,
}

/// The state of the cluster at one revision.
#[derive(Default)]
pub struct ClusterSnapshot {
    mirror: Mirror<ClusterState>,
    statuses: Statuses,
    backlogs: ClusterBacklogs,
    stranded: backlogs::StrandedBacklogs,
    unplaced: BTreeMap<FlowId, Reason>,
    memories: Memories,
    data: FlowsWithDataProblems,
    /// The flows whose health may change without another report about them, by the node that last reported them. They
    /// are examined when that node next confirms its statuses.
    rechecks: BTreeMap<NodeName, BTreeSet<FlowId>>,
    census: Census,
    continuity: ContinuityCounts,
    /// When each flow with `continuity` last had an edit that restarts its pipeline.
    edited_at: BTreeMap<FlowId, Moment>,
    changes: Changes,
    dead: BTreeMap<NodeName, DeadNode>,
    catalogs: BTreeMap<CatalogName, (CatalogStatus, Moment)>,
    required_of_gateways: Option<Revision>,
}

/// A node whose session ended without a clean shutdown.
#[derive(Debug)]
pub struct DeadNode {
    /// The time at which this server saw the session end.
    pub at: Moment,
    /// The node's last record.
    pub record: Arc<Node>,
    /// The sum of the backlogs that the node last reported.
    pub backlog: Option<BacklogStatus>,
}

/// Everything known about one flow, gathered from the records and status reports.
pub struct ObservedFlow<'a> {
    /// The flow's ID.
    pub id: &'a FlowId,
    /// The flow's stored record, with its document and desired state.
    pub record: &'a Stored<Arc<Flow>>,
    /// The flow's current or last assignment.
    pub assignment: Option<&'a Assignment>,
    /// The node that the flow is assigned to, as long as that node's session is alive.
    pub holder: Option<&'a Node>,
    /// The catalog that the flow belongs to.
    pub catalog: Option<&'a CatalogName>,
    /// The latest status report for the flow.
    pub status: Option<&'a FlowStatus>,
    /// The state shown to users.
    pub state: State,
    /// The reason why the flow is not running, or a warning about a running flow.
    pub reason: Option<Reason>,
    /// How long the flow has had that reason, if it is a failure or a warning.
    pub reason_for: Option<Duration>,
    /// The flow's data problems, if it has any. The first one is also the `reason` of a running flow that has no other.
    pub data: Option<&'a DataHealth>,
    /// The flow's condition, which includes whether it needs attention.
    pub condition: FlowCondition,
    /// If the flow is not running, the time since it last ran normally.
    pub down_for: Option<Duration>,
    /// The time since the flow's last record, under any holder.
    pub last_record_age: Option<Duration>,
    /// How long the feed has been silent. Time during which the flow was stopped does not count.
    pub silent_for: Option<Duration>,
    /// The last known position, under any holder.
    pub position: Option<&'a str>,
    /// The flow's backlog on each node that has one.
    pub backlogs: Vec<(&'a NodeName, BacklogStatus)>,
    /// The state of the second connection, if the flow has `continuity`.
    pub continuity: Option<ContinuityStatus<'a>>,
    /// A running flow's warning about its second connection, even if a more serious `reason` hides it.
    pub continuity_warning: Option<Reason>,
}

/// The result of examining a flow, as an event would report it.
struct Examined<'a> {
    health: &'a mut Health,
    condition: FlowCondition,
    state: State,
    reason: Option<Reason>,
    /// Whether the flow's health can change without another report about it.
    needs_recheck: bool,
}

impl ReadModel {
    /// Read-locks the current snapshot. Release the guard promptly, and never hold it across an await.
    pub fn snapshot(&self) -> RwLockReadGuard<'_, ClusterSnapshot> {
        self.0.snapshot.read()
    }

    /// Returns the sum of a flow's backlogs on all nodes, if records are waiting. A backlog is reported once it is about
    /// three seconds old.
    pub fn backlog(&self, flow: &FlowId) -> Option<BacklogStatus> {
        self.snapshot().backlogs.total_of_flow(flow).filter(|backlog| backlog.records > 0)
    }

    /// Returns the flows for which [`ReadModel::backlog`] has a result.
    pub fn flows_with_backlog(&self) -> BTreeSet<FlowId> {
        let snapshot = self.snapshot();
        let flows = snapshot.backlogs.nodes().values().flat_map(|node| &node.flows);
        flows.filter(|(_, backlog)| backlog.records > 0).map(|(flow, _)| flow.clone()).collect()
    }

    /// Returns the buffer of recent events.
    pub fn events(&self) -> &Events {
        &self.0.events
    }

    /// Subscribes to the snapshot's revision.
    pub fn revisions(&self) -> watch::Receiver<Revision> {
        self.0.revision.subscribe()
    }

    /// Applies events from the store watch.
    pub fn watched(&self, now: Moment, events: Vec<WatchEvent<Fact>>) {
        let at = {
            let (mut snapshot, mut sealed) = (self.write(), BTreeSet::new());
            for event in events {
                if let WatchEvent::Changed(Fact::Flow(id, Some(flow))) = &event
                    && flow.value.sealed_from.is_some()
                    && snapshot.records().flows.get(id).map(|before| before.modified) == flow.value.sealed_from
                {
                    sealed.insert(id.clone());
                }
                if let WatchEvent::Changed(fact) = &event
                    && let Some(event) = Event::of(now, fact, snapshot.records())
                {
                    self.0.events.publish(event);
                }
                snapshot.absorb(now, event);
            }
            if !sealed.is_empty() {
                self.0.events.hide_reasons(&sealed);
            }
            snapshot.revision()
        };
        self.0.revision.send_if_modified(|now| std::mem::replace(now, at.max(*now)) < at);
    }

    /// Applies a node's status report on its flows.
    pub fn reported(&self, now: Moment, report: NodeReport) {
        let (node, covers_all_flows) = (report.node.clone(), report.confirms || report.complete);
        let snapshot = &mut *self.write();
        let mut received = snapshot.statuses.receive(now, report, |status| snapshot.memories.note(status));
        let mut flows = std::mem::take(&mut received.listed);
        snapshot.remember(now, &received);
        received.changed.iter().for_each(|id| snapshot.changes.changed(id));
        received.discarded.iter().for_each(|id| snapshot.recount(id));
        if let Some(report) = received.backlogs.filter(|_| snapshot.records().nodes.contains_key(&node)) {
            let changed = snapshot.backlogs.receive(&node, report);
            snapshot.backlogs_changed(&changed);
        }
        if covers_all_flows {
            flows.extend(snapshot.take_confirmed(now, &node));
        }
        for id in flows {
            snapshot.note_data_health(now, &id).into_iter().for_each(|event| self.0.events.publish(event));
            let Some(Examined { health, condition, state, reason, needs_recheck }) = snapshot.examine(now, &id) else {
                continue;
            };
            let is_running = (state, condition, &reason) == (State::Running, FlowCondition::Running, &None);
            if health.should_report(condition, reason.as_ref().map(|reason| reason.code)) {
                let event = Event::flow_reported(now, &id, &node, condition, state, reason);
                let document = snapshot.records().flows.get(&id).map(|record| &record.value.document);
                self.0.events.publish(event.with_labels_of(document));
            }
            if needs_recheck {
                snapshot.schedule_recheck(&id);
            }
            // The warnings about a second connection depend on the time.
            let is_plain = snapshot.records().flows.get(&id).is_some_and(|it| it.value.document.continuity.is_none());
            let has_no_problem = snapshot.statuses.flow(&id).is_some_and(|status| status.report.problems.is_empty());
            snapshot.statuses.set_steady(&id, is_running && is_plain && has_no_problem && !needs_recheck);
        }
    }

    /// Applies a catalog's status report, unless a newer coordinator has already sent one.
    pub fn catalog_reported(&self, now: Moment, mut status: CatalogStatus) {
        let snapshot = &mut *self.write();
        if let Some((known, received_at)) = snapshot.catalog_status(&status.catalog) {
            if known.leadership > status.leadership {
                return;
            }
            // A new coordinator does not know when the catalog was last read. Carry that time over from the previous
            // report, because operators have alerts on the age of the last read.
            if status.read_age_ms.is_none() {
                status.read_age_ms = known.read_age_ms.map(|age| age + now.since(received_at).as_millis() as u64);
                status.rows = known.rows;
            }
        }
        snapshot.catalogs.retain(|name, _| snapshot.mirror.latest().catalogs.contains_key(name));
        snapshot.catalogs.insert(status.catalog.clone(), (status, now));
    }

    /// Sets the flows that the planner could not place, or whose standby it could not place, with the reasons.
    pub fn set_unplaced(&self, now: Moment, unplaced: BTreeMap<FlowId, Reason>) {
        let snapshot = &mut *self.write();
        let is_new = |(id, reason): &(&FlowId, &Reason)| snapshot.unplaced.get(*id) != Some(*reason);
        let mut changed: Vec<FlowId> = unplaced.iter().filter(is_new).map(|(id, _)| id.clone()).collect();
        let is_placed = |id: &&FlowId| !unplaced.contains_key(*id);
        changed.extend(snapshot.unplaced.keys().filter(is_placed).cloned());
        snapshot.unplaced = unplaced;
        for id in changed {
            snapshot.changes.changed(&id);
            snapshot.recount(&id);
            snapshot.schedule_recheck(&id);
            let shown = snapshot.flow(now, &id).map(|flow| (flow.condition, flow.reason.map(|reason| reason.code)));
            if let Some((condition, code)) = shown {
                snapshot.memories.entry(&id).note_reason(now, condition, code);
            }
        }
    }

    fn write(&self) -> RwLockWriteGuard<'_, ClusterSnapshot> {
        self.0.snapshot.write()
    }
}

impl ClusterSnapshot {
    /// Returns whether the initial listing of the store has completed.
    pub fn is_complete(&self) -> bool {
        self.mirror.at().is_some()
    }

    /// Returns the store revision that this snapshot reflects.
    pub fn revision(&self) -> Revision {
        self.mirror.at().unwrap_or_default()
    }

    /// Returns the store's records, which are empty until the initial listing has completed.
    pub fn records(&self) -> &ClusterState {
        self.mirror.latest()
    }

    /// Returns the highest [`gateway::required_revision`] of the flows that this server has seen.
    pub fn required_of_gateways(&self) -> Option<Revision> {
        self.required_of_gateways
    }

    /// Returns the status reports from nodes.
    pub fn statuses(&self) -> &Statuses {
        &self.statuses
    }

    /// Returns the backlogs that the nodes have reported.
    pub fn backlogs(&self) -> &ClusterBacklogs {
        &self.backlogs
    }

    /// Returns the flow's stop record, which describes the last time that the flow was stopped.
    pub fn stop_record(&self, id: &FlowId) -> Option<&StopRecord> {
        self.records().stop_records.get(id).map(|stop_record| &stop_record.value)
    }

    /// Returns one flow, if it exists.
    pub fn flow(&self, now: Moment, id: &FlowId) -> Option<ObservedFlow<'_>> {
        let (id, record) = self.records().flows.get_key_value(id)?;
        Some(self.observe(now, id, record))
    }

    /// Iterates over flows in order of ID, starting after `after`, or from the first flow if that is `None`.
    pub fn flows(&self, now: Moment, after: Option<&FlowId>) -> impl Iterator<Item = ObservedFlow<'_>> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let flows = self.records().flows.range::<FlowId, _>((from, Bound::Unbounded));
        flows.map(move |(id, record)| self.observe(now, id, record))
    }

    /// Returns the position that the flow's latest seek has replaced, once the flow's holder has reported it.
    pub fn replaced_position(&self, id: &FlowId) -> Option<&ReplacedPosition> {
        self.memories.get(id)?.replaced_position(&self.records().flows.get(id)?.value)
    }

    /// Counts the flows by state, reason, holder and catalog. Several counts may agree in all of these, and
    /// together they cover every flow once. This is much cheaper than iterating over [`ClusterSnapshot::flows`].
    pub fn counts(&self, now: Moment) -> impl Iterator<Item = FlowCount<'_>> {
        let unreadable = self.records().unreadable.flows().map(move |(id, _)| FlowCount {
            state: State::Unknown,
            reason: Some(Code::UnreadableRecord),
            node: self.held(id).map(|assignment| &assignment.node),
            catalog: None,
            flows: 1,
            weight: 1,
        });
        self.census.counts(now, self.records()).chain(unreadable)
    }

    /// Returns the flow's assignment, unless it has been released. The flow's own record need not be readable.
    pub fn held(&self, id: &FlowId) -> Option<&Assignment> {
        self.records().assignments.get(id).map(|it| &*it.value).filter(|assignment| assignment.is_active())
    }

    /// Returns the numbers of standbys and overlapping moves.
    pub fn continuity(&self) -> &ContinuityCounts {
        &self.continuity
    }

    /// Iterates over the flows that have a reason, which include all that have a problem.
    pub fn flows_with_reason(&self, now: Moment) -> impl Iterator<Item = ObservedFlow<'_>> {
        self.census.with_reason(now).filter_map(move |id| self.flow(now, id))
    }

    /// Returns a catalog's latest status report and the time at which it arrived.
    pub fn catalog_status(&self, name: &CatalogName) -> Option<(&CatalogStatus, Moment)> {
        let (status, received_at) = self.catalogs.get(name)?;
        (status.generation >= self.records().catalogs.get(name)?.created).then_some((status, *received_at))
    }

    /// Returns the catalog that a flow belongs to. `flow` may be newer than this snapshot, and may name a catalog that
    /// the snapshot does not contain yet.
    pub fn owner_of<'f>(&self, flow: &'f Flow) -> Option<&'f CatalogName> {
        let later = flow.owner.as_ref().filter(|owner| owner.created > self.revision());
        self.records().owner_of(flow).or(later).map(|owner| &owner.catalog)
    }

    /// Returns the flow's current activity, which a catalog uses to decide whether a change would interrupt it.
    pub fn activity(&self, now: Moment, id: &FlowId) -> Activity {
        let Some(flow) = self.flow(now, id) else { return Activity::Idle };
        // The flow still runs with its old source, because the new one delivers nothing.
        if flow.continuity.is_some_and(ContinuityStatus::has_incomplete_replacement) {
            return Activity::Idle;
        }
        let has_order = flow.held().is_some_and(|held| held.generation >= flow.record.modified);
        let lasted = flow.holder_status().filter(|_| has_order).map(|status| now.since(status.since));
        let since_edit = self.edited_at.get(id).map(|at| now.since(*at));
        let lasted = lasted.filter(|lasted| since_edit.is_none_or(|since| !may_run_old_document(*lasted, since)));
        let stores = flow.holder_status().is_some_and(|status| status.report.rates.records_per_second > 0.0);
        let code = flow.reason.map(|reason| reason.code);
        Activity::of(flow.record.value.desired, flow.condition, code, lasted.unwrap_or_default(), stores)
    }

    /// Returns the log of which flows have changed.
    pub fn changes(&self) -> &Changes {
        &self.changes
    }

    /// Iterates over the nodes that died recently and have not returned.
    pub fn dead(&self, now: Moment) -> impl Iterator<Item = (&NodeName, &DeadNode)> {
        let is_recent = move |dead: &DeadNode| now.since(dead.at) < DEAD_NODE_TTL;
        self.dead.iter().filter(move |(name, dead)| is_recent(dead) && !self.records().nodes.contains_key(*name))
    }

    /// Returns a node that died recently with a backlog of the flow, and the number of records in that backlog.
    pub fn stranded_backlog(&self, now: Moment, id: &FlowId) -> Option<(&NodeName, u64)> {
        self.stranded.of_flow(now, id).filter(|_| discarding_stop(self.records(), id).is_none())
    }

    /// Returns what a node, which may have died, has last reported about its backlog as the flow's holder.
    pub(crate) fn left_backlog(&self, node: &NodeName, id: &FlowId) -> Option<LeftBacklog> {
        let current = self.backlogs.nodes().get(node).and_then(|node| node.flows.get(id)?.left);
        current.or_else(|| self.stranded.left_by(node, id))
    }

    /// True if removing the flow would discard a backlog that must be kept, as far as this server knows.
    pub fn has_backlog(&self, now: Moment, id: &FlowId) -> bool {
        let is_waiting = self.backlogs.of_flow(id).any(|(_, backlog)| backlog.records > 0);
        (is_waiting || self.stranded_backlog(now, id).is_some())
            && self.records().flows.get(id).is_none_or(|flow| protects_backlog(&flow.value.document))
    }

    fn absorb(&mut self, now: Moment, event: WatchEvent<Fact>) {
        if let WatchEvent::Changed(Fact::Flow(id, Some(new))) = &event
            && new.value.document.continuity.is_some()
            && self.records().flows.get(id).is_some_and(|old| !old.value.document.same_pipeline(&new.value.document))
        {
            self.edited_at.insert(id.clone(), now);
        }
        if let WatchEvent::Changed(Fact::Flow(_, Some(flow))) | WatchEvent::Has(Fact::Flow(_, Some(flow))) = &event {
            self.required_of_gateways = self.required_of_gateways.max(gateway::required_revision(flow));
        }
        let (mut changed, mut affected) = (Vec::new(), Vec::new());
        match &event {
            WatchEvent::Changed(Fact::Flow(id, None)) => self.forget(id),
            WatchEvent::Changed(Fact::Flow(id, _) | Fact::Assignment(id, _) | Fact::StopRecord(id, _)) => {
                self.changes.changed(id);
                changed.push(id.clone());
            }
            WatchEvent::Changed(Fact::Node(name, record)) => affected = self.node_changed(now, name, record.as_ref()),
            WatchEvent::Changed(Fact::Unreadable(record)) => match record.flow() {
                Some(id) => {
                    self.census.remove(id);
                    self.continuity.remove(id);
                    self.changes.changed(id);
                }
                None => affected.extend(self.records().flows.keys().cloned()),
            },
            // Forget the flows that were deleted while the watch was down: they are in the old listing but not in the
            // new one. A flow that has a status but is in neither listing has just been created, so keep its status
            // until its record arrives.
            WatchEvent::Ready(_) => {
                let listed = |id: &&FlowId| self.mirror.loading().is_some_and(|new| new.flows.contains_key(*id));
                let gone: Vec<FlowId> = self.records().flows.keys().filter(|id| !listed(id)).cloned().collect();
                gone.iter().for_each(|id| self.forget(id));
                self.changes.all();
                changed.extend(self.mirror.loading().into_iter().flat_map(|new| new.flows.keys().cloned()));
            }
            _ => (),
        }
        let may_remove_nodes = matches!(event, WatchEvent::Changed(Fact::Node(_, None)) | WatchEvent::Ready(_));
        self.mirror.apply(event);
        if may_remove_nodes {
            let flows = self.backlogs.retain_nodes(|name| self.mirror.latest().nodes.contains_key(name));
            self.backlogs_changed(&flows);
        }
        for id in changed {
            self.examine(now, &id);
            self.schedule_recheck(&id);
        }
        for id in affected {
            self.changes.changed(&id);
            self.recount(&id);
            self.schedule_recheck(&id);
        }
    }

    fn backlogs_changed(&mut self, flows: &[FlowId]) {
        for id in flows {
            if self.records().flows.contains_key(id) {
                self.changes.changed(id);
                self.recount(id);
                self.schedule_recheck(id);
            }
        }
    }

    /// Keeps the facts that a node has just reported.
    fn remember(&mut self, now: Moment, received: &Received) {
        for facts in &received.facts {
            self.memories.note_facts(now, facts, self.statuses.flow(&facts.flow));
        }
        // A node may have reported a flow after its deletion.
        let deleted = received.discarded.iter().filter(|id| !self.mirror.latest().flows.contains_key(*id));
        deleted.for_each(|id| self.memories.forget(id));
    }

    /// Keeps the data problems in a flow's latest status, and returns an event for each that has appeared or cleared.
    fn note_data_health(&mut self, now: Moment, id: &FlowId) -> Vec<Event> {
        let Some((status, record)) = self.statuses.flow(id).zip(self.mirror.latest().flows.get(id)) else {
            return Vec::new();
        };
        let Some(changes) = self.data.note(&status.report, &record.value.document) else { return Vec::new() };
        self.changes.changed(id);
        let event = |change| Event::data_problem(now, &record.value.document, &status.series.node, change);
        changes.into_iter().map(event).collect()
    }

    /// Discards what is known about a deleted flow.
    fn forget(&mut self, id: &FlowId) {
        self.data.forget(id);
        self.stranded.forget(id);
        for rechecks in self.rechecks.values_mut() {
            rechecks.remove(id);
        }
        // A status from a later epoch than the flow's last assignment belongs to a new flow with the same ID, whose
        // record has not arrived yet. Keep it, because the holder of an idle flow only confirms its status.
        // If the assignment was deleted too, a new flow starts again at the first epoch. The status must then be
        // discarded, because its token could be higher than the new holder's.
        let records = self.mirror.loading().unwrap_or(self.mirror.latest());
        let last = records.assignments.get(id).map(|assignment| assignment.value.token);
        let is_old = |token: Token| last.is_none_or(|last| token <= last || token.same_owner(last));
        if self.statuses.flow(id).is_some_and(|status| is_old(status.report.token)) {
            self.statuses.forget(id);
        }
        self.census.remove(id);
        self.continuity.remove(id);
        self.edited_at.remove(id);
        self.memories.forget(id);
        if let Some(status) = self.statuses.flow(id) {
            self.memories.note(status);
        }
        self.changes.removed(id);
    }

    /// Handles a change to a node's record, and updates the list of dead nodes. Returns the flows whose state may
    /// change as a result, because a flow's state depends on its holder and on its second reader.
    fn node_changed(&mut self, now: Moment, name: &NodeName, record: Option<&Stored<Arc<Node>>>) -> Vec<FlowId> {
        self.dead.retain(|_, dead| now.since(dead.at) < DEAD_NODE_TTL);
        let records = self.mirror.latest();
        let before = records.nodes.get(name);
        if record.is_some() {
            self.dead.remove(name);
            self.stranded.node_returned(now, name);
        } else {
            self.rechecks.remove(name);
            if let Some(node) = before.filter(|node| !node.value.leaving) {
                let last = self.backlogs.nodes().get(name);
                self.stranded.node_died(now, name, last, now.after(DEAD_NODE_TTL));
                let backlog = last.and_then(BacklogsOnNode::total);
                self.dead.insert(name.clone(), DeadNode { at: now, record: Arc::clone(&node.value), backlog });
            }
        }
        let liveness = |node: &Stored<Arc<Node>>| (node.session(), node.value.suspected);
        if before.map(liveness) == record.map(liveness) {
            return Vec::new();
        }
        let is_on_node = |it: &Assignment| it.node == *name || it.second().is_some_and(|second| second.node == *name);
        let assigned = records.assignments.iter().filter(|(_, assignment)| is_on_node(&assignment.value));
        assigned.map(|(id, _)| id.clone()).collect()
    }

    /// Schedules the flow to be examined again when its node next confirms or reports its status.
    fn schedule_recheck(&mut self, id: &FlowId) {
        self.statuses.set_steady(id, false);
        let node = self.statuses.flow(id).map(|status| &status.series.node);
        if let Some(node) = node.filter(|node| self.mirror.latest().nodes.contains_key(*node)) {
            self.rechecks.entry(node.clone()).or_default().insert(id.clone());
        }
    }

    /// Clears a node's scheduled rechecks, and returns those flows whose status the node has just confirmed.
    fn take_confirmed(&mut self, now: Moment, node: &NodeName) -> Vec<FlowId> {
        let is_confirmed = |status: &FlowStatus| status.series.node == *node && status.accurate_at() == now;
        let rechecks = self.rechecks.remove(node).into_iter().flatten();
        rechecks.filter(|id| self.statuses.flow(id).is_some_and(is_confirmed)).collect()
    }

    /// Computes a flow's current condition, and records it in the flow's memory and in the census.
    fn examine(&mut self, now: Moment, id: &FlowId) -> Option<Examined<'_>> {
        let records = self.mirror.latest();
        let (id, record) = records.flows.get_key_value(id)?;
        let (status, memory) = (self.statuses.flow(id), self.memories.entry(id));
        let (facts, _) = gather(now, records, id, record, self.unplaced.get(id), status);
        let (state, reason) = observed(&facts);
        let running = status.filter(|_| state == State::Running).map(|status| RunningFlow {
            lasted: now.since(status.since),
            has_record: status.report.last_record_age_ms.is_some(),
            code: reason.as_ref().map(|reason| reason.code),
            rejected: status.report.rates.rejected,
            filtered: status.report.rates.filtered,
        });
        let warning = continuity_warning(records, &facts);
        let warning = warning.as_ref();
        let had_own_reason =
            remembered_reason(now, &facts, Some(memory), &self.backlogs, &self.data, warning).is_some();
        let condition = FlowCondition::of(record.value.desired, state, reason.as_ref());
        let may_become_quiet = memory.observe(now, &record.value, condition, running);

        let own_reason = remembered_reason(now, &facts, Some(memory), &self.backlogs, &self.data, warning);
        if had_own_reason != own_reason.is_some() {
            self.changes.changed(id);
        }
        let facts = with_reason(facts, own_reason.as_ref());
        let (state, reason) = if own_reason.is_some() { observed(&facts) } else { (state, reason) };
        let condition = FlowCondition::of(record.value.desired, state, reason.as_ref());
        memory.note_reason(now, condition, reason.as_ref().map(|reason| reason.code));
        self.census.set(id, Member::of(&facts, status));
        self.continuity.set(records, id, &record.value);
        // The routine replacement of a standby neither raises a warning event nor ends an earlier warning.
        let is_routine = warning.is_some_and(|it| it.is_routine && reason.as_ref() == Some(&it.reason));
        let is_unreported = is_routine && !memory.health.has_reported(Code::NoStandby);
        let (condition, reason) = if is_unreported { (FlowCondition::Running, None) } else { (condition, reason) };
        let needs_recheck = may_become_quiet || memory.health.is_recovering();
        Some(Examined { health: &mut memory.health, condition, state, reason, needs_recheck })
    }

    /// Updates a flow's entry in the census.
    fn recount(&mut self, id: &FlowId) {
        let records = self.mirror.latest();
        let Some((id, record)) = records.flows.get_key_value(id) else { return };
        // The census does not depend on the current time.
        let (now, status) = (Moment(0), self.statuses.flow(id));
        let (facts, _) = gather(now, records, id, record, self.unplaced.get(id), status);
        let (memory, warning) = (self.memories.get(id), continuity_warning(records, &facts));
        let own_reason = remembered_reason(now, &facts, memory, &self.backlogs, &self.data, warning.as_ref());
        self.census.set(id, Member::of(&with_reason(facts, own_reason.as_ref()), status));
        self.continuity.set(records, id, &record.value);
    }

    fn observe<'a>(&'a self, now: Moment, id: &'a FlowId, record: &'a Stored<Arc<Flow>>) -> ObservedFlow<'a> {
        let (status, memory) = (self.statuses.flow(id), self.memories.get(id));
        let (facts, holder) = gather(now, self.records(), id, record, self.unplaced.get(id), status);
        let warning = continuity_warning(self.records(), &facts);
        let own_reason = remembered_reason(now, &facts, memory, &self.backlogs, &self.data, warning.as_ref());
        let (state, reason) = observed(&with_reason(facts, own_reason.as_ref()));
        let condition = FlowCondition::of(record.value.desired, state, reason.as_ref());
        // If the holder has stopped reporting, measure the outage from its last report. No event marks the exact moment
        // at which it stopped.
        let unreported_for = || status.filter(|_| condition.is_failing()).map(|status| now.since(status.accurate_at()));
        let reason_for = reason.as_ref().and_then(|reason| match reason.code {
            Code::NoNews => status.map(|status| now.since(status.accurate_at())),
            code => memory?.reason_age(now, code),
        });
        ObservedFlow {
            id,
            record,
            assignment: facts.assignment,
            holder,
            catalog: self.owner_of(&record.value),
            status,
            state,
            reason,
            reason_for,
            data: self.data.of(&record.value),
            condition,
            down_for: memory.and_then(|memory| memory.health.down_for(now)).or_else(unreported_for),
            last_record_age: memory.and_then(|memory| memory.last_record_age(now)),
            silent_for: memory.and_then(|memory| memory.silent_for(now, &record.value.document)),
            position: memory.and_then(|memory| memory.position(&record.value)),
            backlogs: self.backlogs.of_flow(id).collect(),
            continuity: ContinuityStatus::of(self.records(), &record.value),
            continuity_warning: warning.filter(|_| state == State::Running).map(|warning| warning.reason),
        }
    }
}

/// Gathers the facts that determine a flow's state. Also returns the flow's holder, if its session is alive.
fn gather<'a>(
    now: Moment,
    records: &'a ClusterState,
    id: &FlowId,
    record: &'a Stored<Arc<Flow>>,
    unplaced: Option<&'a Reason>,
    status: Option<&'a FlowStatus>,
) -> (Facts<'a>, Option<&'a Node>) {
    let assignment = records.assignments.get(id).map(|assignment| &*assignment.value);
    let holder = assignment.and_then(|a| records.incarnation(&a.node, a.session)).map(|node| &*node.value);
    let facts = Facts {
        flow: &record.value,
        generation: record.modified,
        stop_record: records.stop_records.get(id).map(|stop_record| &stop_record.value),
        assignment,
        holder_live: holder.is_some(),
        holder_suspected: holder.is_some_and(|node| node.suspected),
        unplaced,
        report: status.map(|status| status.to_reported_status(now)),
    };
    (facts, holder)
}

fn continuity_warning(records: &ClusterState, facts: &Facts<'_>) -> Option<ContinuityWarning> {
    let no_place = facts.unplaced.filter(|reason| reason.code == Code::NoStandby);
    ContinuityStatus::of(records, facts.flow)?.warning(no_place.map(|reason| reason.detail.as_str()))
}

/// Returns the reason that replaces the reported one, if this server knows of a longer silence than the holder does,
/// of records that an earlier holder has dropped, of a problem with the second connection, or of a data problem.
fn remembered_reason(
    now: Moment,
    facts: &Facts<'_>,
    memory: Option<&FlowMemory>,
    backlogs: &ClusterBacklogs,
    data: &FlowsWithDataProblems,
    warning: Option<&ContinuityWarning>,
) -> Option<Reason> {
    let report = facts.report?;
    let silence = memory.and_then(|memory| memory.reason(now, &facts.flow.document, report.stage, report.reason));
    if silence.is_some() || report.reason.is_some() || report.stage != HolderStage::Running {
        return silence;
    }
    let dropped = backlogs.total_of_flow(&facts.flow.document.id).and_then(|backlog| backlog.drop_warning());
    let lasting = warning.filter(|warning| !warning.is_routine).map(|warning| &warning.reason);
    let other = lasting.or_else(|| data.of(facts.flow)?.problems.first()).or(warning.map(|warning| &warning.reason));
    dropped.or_else(|| other.cloned())
}

fn with_reason<'a>(facts: Facts<'a>, reason: Option<&'a Reason>) -> Facts<'a> {
    Facts { report: facts.report.map(|report| ReportedStatus { reason: reason.or(report.reason), ..report }), ..facts }
}

impl<'a> ObservedFlow<'a> {
    /// Returns the problems that the holder has reported, together with those that this server has kept or found.
    pub fn problems(&self, now: Moment) -> Vec<FlowProblem> {
        let mut all = ProblemSet::default();
        let is_current =
            self.record.value.desired == Desired::Run && !matches!(self.state, State::Unknown | State::Pending);
        if let Some(status) = self.holder_status().filter(|_| is_current) {
            all.clone_from(&status.report.problems);
            all.follow(&status.report.problems, now.since(status.received_at));
        }
        all.add(self.data.into_iter().flat_map(DataHealth::counted));
        all.add(self.continuity_warning.clone());
        // The server's reason can be older than the holder's problem, because it survives retries and moves.
        let main = self.reason.clone().filter(|reason| reason.code != Code::Notice).map(|reason| {
            let (count, for_ms) = all.take(reason.code).map_or((None, None), |known| (known.count, known.for_ms));
            FlowProblem { reason, count, for_ms: for_ms.max(self.reason_for.map(|age| age.as_millis() as u64)) }
        });
        main.iter().chain(all.iter()).filter(|it| it.reason.code.class() != CodeClass::Routine).cloned().collect()
    }

    /// Returns the flow's assignment, unless it has been released.
    pub fn held(&self) -> Option<&'a Assignment> {
        self.assignment.filter(|assignment| assignment.is_active())
    }

    /// Returns the flow's current fencing token.
    pub fn token(&self) -> Option<Token> {
        let held = self.held()?.token;
        Some(self.holder_status().map_or(held, |status| status.report.token.max(held)))
    }

    /// Returns the latest status report, if it came from the current holder.
    pub fn holder_status(&self) -> Option<&'a FlowStatus> {
        let held = self.held()?;
        self.status.filter(|status| status.report.token.same_owner(held.token))
    }
}

#[cfg(test)]
mod tests {
    use tenure_control::store_entry::{Purpose, Why};
    use tenure_document::id::SessionId;

    use super::*;
    use crate::status::Rates;

    fn record(id: &str) -> Fact {
        let document = serde_json::json!({
            "id": id,
            "source": {"tcp": {"address": "h:1"}},
            "codec": {"lines": {}},
            "sink": {"sqlite": {"path": "x.db", "table": "t"}},
        });
        let flow = Flow::new(serde_json::from_value(document).unwrap());
        Fact::Flow(FlowId::new(id).unwrap(), Some(Stored::fresh(Arc::new(flow), Revision(1))))
    }

    /// Returns the flow's first assignment, which outlives the flow.
    fn assignment(id: &str) -> Fact {
        let node = NodeName::new("n1").unwrap();
        let first = Assignment::first(node, SessionId(1), 1, Purpose::Run, Revision(1), Why::New);
        Fact::Assignment(FlowId::new(id).unwrap(), Some(Stored::fresh(Arc::new(first), Revision(1))))
    }

    #[test]
    fn reloading_the_store_drops_only_the_statuses_of_deleted_flows() {
        let read_model = ReadModel::default();
        let listed = |flows: &[&str], at| {
            let flows = flows.iter().map(|id| record(id)).chain([assignment("a")]).map(WatchEvent::Has);
            let ready = [WatchEvent::Ready(Revision(at))];
            read_model.watched(Moment(0), [WatchEvent::Begin].into_iter().chain(flows).chain(ready).collect());
        };
        let known = || ["a", "b"].map(|id| read_model.snapshot().statuses().flow(&FlowId::new(id).unwrap()).is_some());
        let report = |id: &str| serde_json::json!({"flow": id, "token": Token::first(1, 1), "stage": "running", "rates": Rates::default()});
        let flows = ["a", "b"].map(|id| serde_json::from_value(report(id)).unwrap()).to_vec();
        let node = NodeName::new("n1").unwrap();

        listed(&["a"], 1);
        read_model.reported(Moment(0), NodeReport::partial(node, SessionId(1), 1, flows));
        listed(&["a"], 2);
        assert_eq!(known(), [true, true], "the record of b may come later");
        listed(&["b"], 3);
        assert_eq!(known(), [false, true]);
    }

    #[test]
    fn a_recreated_flow_does_not_inherit_the_status_of_the_deleted_flow() {
        let a = FlowId::new("a").unwrap();
        let reload = vec![WatchEvent::Begin, WatchEvent::Ready(Revision(2))];
        let deletions = [Fact::Assignment(a.clone(), None), Fact::Flow(a.clone(), None)].map(WatchEvent::Changed);
        for events in [reload, deletions.to_vec()] {
            let read_model = ReadModel::default();
            let token = || read_model.snapshot().statuses().flow(&a).map(|status| status.report.token);
            let report = |node: &str, token: Token| {
                let flow =
                    serde_json::json!({"flow": "a", "token": token, "stage": "running", "rates": Rates::default()});
                let (node, flows) = (NodeName::new(node).unwrap(), vec![serde_json::from_value(flow).unwrap()]);
                read_model.reported(Moment(0), NodeReport::partial(node, SessionId(1), 1, flows));
            };
            let [flow, assigned] = [record("a"), assignment("a")].map(WatchEvent::Has);
            read_model.watched(Moment(0), vec![WatchEvent::Begin, flow, assigned, WatchEvent::Ready(Revision(1))]);
            // The flow has moved, but the watch has not delivered the new assignment.
            report("n2", Token::first(1, 2));
            read_model.watched(Moment(0), events);
            assert_eq!(token(), None);
            report("n3", Token::first(1, 1));
            assert_eq!(token(), Some(Token::first(1, 1)));
        }
    }

    #[test]
    fn the_downtime_of_a_flow_is_counted_from_server_startup_at_the_earliest() {
        let (read_model, a) = (ReadModel::default(), FlowId::new("a").unwrap());
        let list = vec![WatchEvent::Begin, WatchEvent::Has(record("a")), WatchEvent::Ready(Revision(1))];
        read_model.watched(Moment(0), list);
        assert_eq!(read_model.snapshot().flow(Moment(7000), &a).unwrap().down_for, Some(Duration::from_secs(7)));
        let last_poll = read_model.snapshot().changes().latest();
        read_model.watched(Moment(0), vec![WatchEvent::Changed(Fact::Flow(a.clone(), None))]);
        assert_eq!(read_model.snapshot().changes().since(last_poll).unwrap().gone, [&a]);
    }
}
