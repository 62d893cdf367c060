//! Tracks why unassigned flows have no node, and why running flows have no standby. Every server reports these reasons,
//! which it can do because the planner is a pure function of the cluster state.

use std::collections::BTreeMap;

use tenure_document::{
    flow::{Reason, reason::Code},
    id::{FlowId, NodeName},
};

use super::{
    capacity::{Fitting, occupancy, split},
    index::Index,
    input::{Override, PlacementInput},
    plan::{Detail, Plan, preview},
    policy::Policy,
    standbys::Standbys,
};
use crate::{
    changed::Changed,
    cluster_state::ClusterState,
    lifecycle::{Lifecycle, Records},
};

/// Returns the reason why each unassigned flow cannot be placed. A flow that a node still holds is not included, even
/// if it should move, unless no node can take its standby. That reason has the code `no_standby`. This function reads
/// every flow.
pub fn unplaced_reasons(cluster_state: &ClusterState, policy: &Policy) -> BTreeMap<FlowId, Reason> {
    let (mut standbys, occupied) = (Standbys::new(cluster_state), occupancy(cluster_state, |_| None));
    for records in Records::all(cluster_state) {
        standbys.update(cluster_state, &records, None);
    }
    let (mut all, plan) = (standbys.reasons(&occupied), preview(cluster_state, policy));
    all.extend(reasons(&plan, &split(cluster_state, |_| None, occupied, &plan.moves)));
    all
}

fn reasons(plan: &Plan, fitting: &Fitting<'_>) -> BTreeMap<FlowId, Reason> {
    let waiting = fitting.later.iter().filter(|m| m.from.is_none()).map(|m| (m.flow.clone(), waits_for_room(&m.to)));
    let unplaced = plan.unplaced.iter().filter(|u| u.stays.is_none());
    unplaced.map(|u| (u.flow.clone(), u.why.reason())).chain(waiting).collect()
}

fn waits_for_room(node: &NodeName) -> Reason {
    Reason::new(Code::NoNode, format!("waiting for capacity on {node}; other flows have to move off that node first"))
}

/// Computes the same result as [`unplaced_reasons`] from the flows that have changed.
#[derive(Debug, Default)]
pub(crate) struct UnplacedFlows {
    /// What has changed since the last refresh.
    pub(crate) changed: Changed,
    index: Option<Index>,
    standbys: Option<Standbys>,
}

impl UnplacedFlows {
    /// Returns the reasons, or `None` if they cannot have changed since the last call. Adds the number of flows that
    /// were read to `examined`.
    pub(crate) fn refresh(
        &mut self,
        cluster_state: &ClusterState,
        policy: &Policy,
        examined: &mut usize,
    ) -> Option<BTreeMap<FlowId, Reason>> {
        let mut changed = self.changed.take();
        if changed.is_everything() || self.index.as_ref().is_none_or(|index| index.is_wasteful(cluster_state)) {
            (changed, self.index, self.standbys) = (Changed::Everything, None, None);
        }
        let index = self.index.get_or_insert_with(|| Index::new(cluster_state));
        let standbys = self.standbys.get_or_insert_with(|| Standbys::new(cluster_state));
        let mut has_changed = changed.is_everything();
        for (id, records) in changed.records(cluster_state) {
            *examined += 1;
            has_changed |= match &records {
                Some(records) => standbys.update(cluster_state, records, None),
                None => standbys.remove(id),
            };
            // Without capacity limits, flows do not compete for nodes. Only the flows that no node accepts matter then.
            let matters = |records: &Records<'_>| {
                index.has_limits()
                    || matches!(records.lifecycle(cluster_state), Lifecycle::Unassigned { .. })
                        && !index.has_node_for(&records.flow.value)
            };
            has_changed |= match records.filter(matters) {
                Some(records) => index.update(cluster_state, &records, Override::AsRecorded, None),
                None => index.remove(id),
            };
        }
        let mut all = has_changed.then(|| standbys.reasons(index.occupancy()))?;
        if index.has_unassigned() {
            let (plan, read) = index.plan(policy, Detail::AllUnplaced, || PlacementInput::build(cluster_state));
            *examined += read;
            all.extend(reasons(&plan, &index.fitting(cluster_state, |_| None, &plan.moves)));
        }
        Some(all)
    }
}
