//! Previews what the planner would do now, using the API's types.

use tenure_control::{
    cluster_state::ClusterState,
    placement::{Move, Policy, fitting, preview},
};
use tenure_document::id::Revision;

use crate::backend::{PlanPreview, PlannedMove};

/// Runs the planner on the cluster state without changing anything.
pub fn plan_preview(cluster_state: &ClusterState, revision: Revision) -> PlanPreview {
    let plan = preview(cluster_state, &Policy::default());
    let fitting = fitting(cluster_state, |_| None, &plan.moves);
    let now = fitting.now.into_iter().map(|m| planned_move(m, false));
    let moves = now.chain(fitting.later.into_iter().map(|m| planned_move(m, true))).collect();
    let unplaced = plan.unplaced.iter().map(|u| (u.flow.clone(), u.why.reason())).collect();
    PlanPreview { revision, moves, unplaced }
}

fn planned_move(m: &Move, waits_for_room: bool) -> PlannedMove {
    let (flow, from, to) = (m.flow.clone(), m.from.clone(), Some(m.to.clone()));
    PlannedMove { flow, from, to, why: m.why.to_string(), waits_for_room }
}
