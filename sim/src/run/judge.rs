//! Checks the invariants that no event shows, by inspecting the servers and the sinks.
//!
//! This invariant is checked throughout the run:
//!
//! - `reasons_are_given`: If a flow should be running but is not, its status shows the reason.
//!
//! These invariants are checked after the faults have ended:
//!
//! - `exactly_once`: Each record of a resumable feed is stored exactly once and in order.
//! - `every_flow_runs`: Every flow is running.
//! - `plan_is_stable`: The coordinator has no more flows to move.
//! - `suspicions_end`: No live node is still suspected.

use tenure_control::{
    cluster_state::ClusterState,
    flow_status::State,
    placement::{Policy, plan::preview},
};
use tenure_document::id::FlowId;
use tenure_node::{backend::Backend, read_model::ObservedFlow, runtime::backend::ServerBackend};

use super::{flows::is_to_run, stage::Stage};
use crate::{invariant::Violation, upstream::Class};

impl Stage {
    pub(super) fn judge_reasons(&self, backend: &ServerBackend) {
        let snapshot = backend.read_model.snapshot();
        let flows = self.documents.iter().filter_map(|spec| snapshot.flow(backend.now(), &spec.id));
        for ObservedFlow { id, state, .. } in
            flows.filter(|flow| flow.state != State::Running && flow.reason.is_none() && is_to_run(&snapshot, flow.id))
        {
            let detail = format!("{id} is {state}, and nobody says why");
            self.around.history.accuse(Violation { rule: "reasons_are_given", detail });
        }
    }

    /// Checks that every flow that should be running has a live holder, according to every server. This is the first
    /// check after the faults have ended.
    pub(super) fn judge_placing(&self) {
        let servers = self.cluster.look_at_all(|backend| {
            let snapshot = backend.read_model.snapshot();
            self.documents
                .iter()
                .filter(|spec| is_to_run(&snapshot, &spec.id))
                .for_each(|spec| self.judge_holder(snapshot.records(), &spec.id));
        });
        if servers == 0 {
            self.accuse("every_flow_runs", "no server is up at peace".to_owned());
        }
    }

    fn judge_holder(&self, cluster_state: &ClusterState, id: &FlowId) {
        let holder = cluster_state.assignments.get(id);
        if !holder.is_some_and(|a| a.value.is_active() && cluster_state.is_live(&a.value.node, a.value.session)) {
            let has = holder.map(|a| a.value.to_string());
            let wanted = cluster_state.flows.get(id).map(|flow| format!("{:?}", flow.value.desired));
            self.accuse("every_flow_runs", format!("{id} has no live holder: {has:?}, wanted {wanted:?}"));
        }
    }

    fn accuse(&self, rule: &'static str, detail: String) {
        self.around.history.accuse(Violation { rule, detail });
    }

    /// Returns whether every server shows every flow as running. The servers learn of a change at different times.
    pub(super) fn is_running_everywhere(&self) -> bool {
        self.cluster.all_agree(|backend| {
            let snapshot = backend.read_model.snapshot();
            let mut flows = self.documents.iter().filter_map(|spec| snapshot.flow(backend.now(), &spec.id));
            flows.all(|flow| flow.state == State::Running)
        })
    }

    /// Describes the moves that are planned according to this server, if there are any.
    pub(super) fn planned_moves(&self, backend: &ServerBackend) -> Option<String> {
        let snapshot = backend.read_model.snapshot();
        let plan = preview(snapshot.records(), &Policy::default());
        // Only the runs with live feeds carry parcels. In the others, a leftover keeps its flow from being rebalanced.
        let is_pinned = |id: &FlowId| self.around.live.is_none() && snapshot.backlogs().of_flow(id).next().is_some();
        let first = plan.moves.first().filter(|_| !plan.moves.iter().any(|it| is_pinned(&it.flow)))?;
        Some(format!("{} moves are planned at rest; the first: {first:?}", plan.moves.len()))
    }

    /// Checks that every flow is running, that no move is planned, and that no node is suspected.
    pub(super) fn judge_running(&self) {
        self.cluster.look_at_all(|backend| {
            let snapshot = backend.read_model.snapshot();
            let cluster_state = snapshot.records();
            if let Some(detail) = self.planned_moves(backend) {
                self.accuse("plan_is_stable", detail);
            }
            for (name, _) in cluster_state.nodes.iter().filter(|(_, node)| node.value.suspected) {
                self.accuse("suspicions_end", format!("{name} lives and is suspected at peace"));
            }
            self.documents.iter().for_each(|spec| self.judge_holder(cluster_state, &spec.id));
            let flows = self.documents.iter().filter_map(|spec| snapshot.flow(backend.now(), &spec.id));
            for ObservedFlow { id, state, reason, .. } in flows.filter(|flow| flow.state != State::Running) {
                self.accuse("every_flow_runs", format!("{id} is {state:?} at peace: {reason:?}"));
            }
        });
    }

    /// Checks that a flow's records are in its sink. Call this after the feeds have ended.
    pub(super) fn judge_records(&self, id: &FlowId) {
        let accuse = |rule, detail| self.around.history.accuse(Violation { rule, detail });
        let upstream = &self.around.upstream;
        let Some(feed) = upstream.feed(id) else { return };
        let table = self.around.databases.iter().flat_map(|database| database.table(id)).collect::<Vec<_>>();
        let newest = upstream.newest(id);
        if feed.class == Class::Forgets {
            let last = if feed.unfenced { self.around.paper.last(id) } else { table.last().copied() };
            if newest > upstream.forgotten(id) && last != Some(newest) {
                accuse("exactly_once", format!("{id}: the last record is {last:?} of {newest}"));
            }
            return;
        }
        let aside = self.around.databases.iter().flat_map(|database| database.aside(id)).collect::<Vec<_>>();
        let bad = feed.poison.filter(|bad| *bad <= newest);
        if aside != bad.into_iter().collect::<Vec<_>>() {
            accuse("exactly_once", format!("{id}: {aside:?} are aside and {bad:?} should be"));
        }
        let good = (1..=newest).filter(|record| Some(*record) != bad);
        let wrong = good.zip(table.iter().copied().chain(std::iter::repeat(0))).find(|(want, has)| want != has);
        if let Some((want, has)) = wrong {
            accuse("exactly_once", format!("{id}: {has} where {want} of {newest} should be"));
        } else if table.len() as u64 > newest - u64::from(bad.is_some()) {
            accuse("exactly_once", format!("{id}: {} records of {newest}", table.len()));
        }
    }
}
