//! The inputs of a planning pass, and the state of a single flow that is derived from them.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::{
    id::{FlowId, NodeName},
    moment::Moment,
};

use super::{
    backoffs::Backoffs,
    pending::PendingWrites,
    settings::Settings,
    timeouts::HolderTimeouts,
    unsent_writes::{Deferred, Queue},
    write::RecordChange,
};
use crate::{
    cluster_state::ClusterState,
    lifecycle::{Lifecycle, Records},
    placement::{
        FlowSlot, Move, PlacementInput, Plan, StandbyPlan, Standbys,
        capacity::{divert, with_arrivals},
        input::Override,
    },
    store_entry::{Assignment, Phase, Why},
};

/// The inputs of one planning pass.
pub(super) struct Inputs<'a> {
    pub(super) now: Moment,
    pub(super) cluster_state: &'a ClusterState,
    pub(super) settings: &'a Settings,
    /// The writes that we have sent but not yet seen in the cluster state.
    pub(super) pending: &'a PendingWrites,
    /// The writes of earlier passes that will be sent. They count as pending.
    pub(super) queue: &'a Queue,
    /// The moves of earlier passes that have yet to start. The planner assumes that they will.
    pub(super) deferred: &'a Deferred,
    /// Whether cluster membership has been stable for long enough to rebalance.
    pub(super) is_stable: bool,
    /// Tracks how long we have been waiting for each holder.
    pub(super) holder_timeouts: &'a HolderTimeouts,
    /// The flows that are skipped for now, because the store recently rejected a write for them.
    pub(super) backoffs: &'a Backoffs,
    /// See [`super::Input::Backlogged`].
    pub(super) backlogged: &'a BTreeSet<FlowId>,
}

/// One flow, with everything needed to decide its next write.
pub(super) struct FlowCase<'a> {
    pub(super) records: Records<'a>,
    pub(super) lifecycle: Lifecycle,
    /// Whether the holder has failed to respond within the timeout.
    pub(super) overdue: bool,
    /// Whether the flow must be skipped in this pass, because a write for it is outstanding or was recently rejected.
    pub(super) is_skipped: bool,
    /// The write that an earlier pass decided on, if it is not complete yet.
    outstanding: Option<&'a RecordChange>,
    is_deferred: bool,
    has_backlog: bool,
}

impl<'a> Inputs<'a> {
    pub(super) fn case(&self, records: Records<'a>) -> FlowCase<'a> {
        let lifecycle = records.lifecycle(self.cluster_state);
        let overdue = self.holder_timeouts.has_expired(self.now, records.id);
        let (outstanding, is_deferred) = (self.outstanding(records.id), self.deferred.get(records.id).is_some());
        let is_skipped = outstanding.is_some() || self.backoffs.is_backing_off(records.id);
        let has_backlog = self.backlogged.contains(records.id);
        FlowCase { records, lifecycle, overdue, is_skipped, outstanding, is_deferred, has_backlog }
    }

    /// Looks up a flow and derives its state. Returns `None` if the flow does not exist.
    pub(super) fn find(&self, id: &FlowId) -> Option<FlowCase<'a>> {
        Records::find(self.cluster_state, id).map(|records| self.case(records))
    }

    fn outstanding(&self, id: &FlowId) -> Option<&'a RecordChange> {
        let unsent = || self.queue.get(id).or_else(|| self.deferred.get(id)).map(|write| &write.change);
        self.pending.change(id).or_else(unsent)
    }

    /// Returns the assignment that the flow's outstanding write stores, if its purpose is to run the flow.
    pub(super) fn written(&self, id: &FlowId) -> Option<&'a Assignment> {
        self.outstanding(id)?.assignment_to_run()
    }

    /// [Diverts](divert) the moves that should not wait for capacity, and returns the changes of standbys that go with
    /// the plan. `occupied` is the weight that now occupies each node with a capacity limit.
    pub(super) fn complete_plan<'v>(
        &self,
        plan: &mut Plan,
        flows: (&PlacementInput, impl Fn(&FlowId) -> Option<&'v FlowSlot>),
        standbys: &Standbys,
        occupied: &BTreeMap<NodeName, u64>,
    ) -> StandbyPlan {
        let (state, written) = (self.cluster_state, |flow: &FlowId| self.written(flow));
        let plan_standbys =
            |moves: &[Move]| standbys.plan(moves, || with_arrivals(state, written, occupied.clone(), moves));
        let first = plan_standbys(&plan.moves);
        match divert(state, written, occupied.clone(), flows, &first.vacated, plan) {
            true => plan_standbys(&plan.moves),
            false => first,
        }
    }

    /// Builds the planner's input from every flow.
    pub(super) fn complete_view(&self) -> PlacementInput {
        PlacementInput::with(self.cluster_state, |id| {
            self.find(id).map_or(Override::Ignored, |it| it.planner_override())
        })
    }
}

impl<'a> FlowCase<'a> {
    /// Returns the assignment that the flow's outstanding write stores, if its purpose is to run the flow.
    pub(super) fn written(&self) -> Option<&'a Assignment> {
        self.outstanding?.assignment_to_run()
    }

    /// Returns the source and the target of the flow's planned move, if one is in progress.
    pub(super) fn move_in_progress(&self) -> Option<(&NodeName, &NodeName)> {
        match (self.written().filter(|_| !self.is_deferred), &self.lifecycle) {
            (Some(Assignment { node, phase: Phase::Leaving { to, .. }, .. }), _) => Some((node, to)),
            (None, Lifecycle::Moving { from, to, .. }) => Some((from, to)),
            (Some(_), _) | (None, _) => None,
        }
    }

    /// Returns true if the flow must leave a holder on which it stores nothing. Such a move can wait seconds for the
    /// sink, and delaying other moves for it would not shorten any downtime.
    pub(super) fn is_rescued(&self, cluster_state: &ClusterState) -> bool {
        let Some(assignment) = self.written().or(self.records.assignment.map(|a| a.value.as_ref())) else {
            return false;
        };
        let checks = cluster_state.nodes.get(&assignment.node).and_then(|node| node.value.self_check.as_ref());
        let has_fault = checks.is_some_and(|checks| checks.gives_back(&self.records.flow.value.document));
        match assignment.phase {
            Phase::Leaving { why: Why::Requirement { .. }, .. } => has_fault,
            Phase::Leaving { why: Why::Draining { .. }, .. } => has_fault || self.has_backlog,
            _ => false,
        }
    }

    /// Returns true if the flow has a second reader under its outstanding write, or else under its stored assignment.
    pub(super) fn has_second(&self) -> bool {
        let stored = self.records.assignment.map(|a| a.value.as_ref());
        self.written().filter(|_| !self.is_deferred).or(stored).is_some_and(|it| it.second().is_some())
    }

    /// Returns true if the flow's move must be called off. Its holder would otherwise disconnect although no other node
    /// reads the feed.
    pub(super) fn must_call_off(&self) -> bool {
        matches!(self.lifecycle, Lifecycle::Moving { to_live: false, .. }) && self.has_second()
    }

    /// Returns true if a planning pass must consider this flow even if the planner does not move it. The flow may need
    /// a write, or it affects the writes for other flows.
    pub(super) fn is_due(&self, cluster_state: &ClusterState) -> bool {
        let needs_write = match self.lifecycle {
            Lifecycle::Running { stale, .. } => stale && !self.records.is_holder_suspected(cluster_state),
            Lifecycle::Halting { stale } | Lifecycle::Closing { stale } => stale,
            Lifecycle::ToKeep { .. }
            | Lifecycle::ToStop
            | Lifecycle::ToClose { .. }
            | Lifecycle::ToRecordStop { .. }
            | Lifecycle::ToForget => true,
            Lifecycle::Unassigned { .. } | Lifecycle::Moving { .. } | Lifecycle::Stopped => false,
        };
        needs_write && self.outstanding.is_none() || self.overdue || self.move_in_progress().is_some()
    }

    /// Returns how the planner should treat this flow.
    pub(super) fn planner_override(&self) -> Override<'a> {
        if self.outstanding.is_some() {
            return self.written().map_or(Override::Ignored, Override::Given);
        }
        match &self.lifecycle {
            _ if self.must_call_off() => Override::AsRecorded,
            // The holder is not responding and its successor is gone, so the flow needs a new node. No operator has
            // requested that node, so the flow must not be pinned there.
            Lifecycle::Moving { to_live: false, why: Why::Requested, from, .. } if self.may_override() => {
                Override::Unassigned(Why::HolderGone { node: from.clone(), timed_out: true, has_died: false })
            }
            Lifecycle::Moving { to_live: false, why, .. } if self.may_override() => Override::Unassigned(why.clone()),
            Lifecycle::Moving { .. } | Lifecycle::Halting { .. } if self.overdue => Override::Stuck,
            _ if self.has_backlog => Override::Pinned,
            _ => Override::AsRecorded,
        }
    }

    /// Returns the node that this flow is about to leave. Returns `None` if the flow is not leaving a node, or if its
    /// holder has timed out.
    pub(super) fn will_have_left(&self) -> Option<&'a NodeName> {
        let leaves = match self.lifecycle {
            Lifecycle::Moving { .. } | Lifecycle::ToStop | Lifecycle::Halting { .. } => !self.overdue,
            _ => self.is_skipped,
        };
        self.records.assignment.filter(|a| leaves && a.value.is_active()).map(|a| &a.value.node)
    }

    /// Returns true if the holder has timed out and the flow may be reassigned without the holder's cooperation.
    ///
    /// This is only safe if the sink has a fence. If the holder is reading the feed, the flow must also tolerate two
    /// nodes reading it at once. A holder that was only assigned to raise the fence does not read the feed.
    pub(super) fn may_override(&self) -> bool {
        let reads = !matches!(self.lifecycle, Lifecycle::Closing { .. });
        self.overdue && self.records.can_be_fenced() && !(reads && self.records.stops_on_lease_loss())
    }
}
