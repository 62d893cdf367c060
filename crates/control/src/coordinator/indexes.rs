//! Tracks which flows a planning pass has to consider, so that a pass skips the flows that are simply running or
//! stopped.

use std::collections::{BTreeSet, HashMap};

use tenure_document::id::FlowId;

use super::{
    case::{FlowCase, Inputs},
    decide::{Cases, Decision, decide},
};
use crate::{
    changed::Changed,
    placement::{Index, Move, Standbys, plan::Detail},
};

/// The indexes that the coordinator derives from its inputs. Only [`Indexes::decide`] updates them.
#[derive(Debug, Default)]
pub(super) struct Indexes {
    placement: Option<Index>,
    standbys: Option<Standbys>,
    /// The flows that [are due](FlowCase::is_due).
    due: BTreeSet<FlowId>,
    /// Includes the flows that [are about to leave a node](FlowCase::will_have_left), except for those that only count
    /// as leaving because they are backing off.
    leaving: BTreeSet<FlowId>,
}

impl Indexes {
    /// Returns the same decision as [`super::decide::decide_from_scratch`], and the number of flows that it examined.
    /// There is no decision if deferred moves reserve capacity that a changed flow needs. The caller must then discard
    /// those moves and call this function again.
    ///
    /// `changed` must include every flow whose store entries or outstanding write have changed since the last call, and
    /// every flow whose holder has timed out since then.
    pub(super) fn decide(&mut self, inputs: &Inputs<'_>, mut changed: Changed) -> (Option<Decision>, usize) {
        let state = inputs.cluster_state;
        if changed.is_everything() || self.placement.as_ref().is_none_or(|index| index.is_wasteful(state)) {
            (*self, changed) = (Indexes::default(), Changed::Everything);
        }
        let index = self.placement.get_or_insert_with(|| Index::new(state));
        let standbys = self.standbys.get_or_insert_with(|| Standbys::new(state));
        let mut examined = 0;
        for (id, records) in changed.records(state) {
            let case = records.map(|records| inputs.case(records));
            match &case {
                Some(case) => index.update(state, &case.records, case.planner_override(), case.written()),
                None => index.remove(id),
            };
            match &case {
                Some(case) => standbys.update(state, &case.records, case.written()),
                None => standbys.remove(id),
            };
            include_if(&mut self.due, id, case.as_ref().is_some_and(|case| case.is_due(state)));
            include_if(&mut self.leaving, id, case.as_ref().and_then(FlowCase::will_have_left).is_some());
            examined += 1;
        }

        let (mut plan, read) = index.plan(&inputs.settings.policy, Detail::SomeUnplaced, || inputs.complete_view());
        if needs_reserved_capacity(inputs, index, &changed, &plan.moves) {
            return (None, examined + read);
        }
        let standbys = inputs.complete_plan(&mut plan, index.flows(), standbys, index.occupancy());
        let fitting = index.fitting(state, |flow| inputs.written(flow), &plan.moves);
        let flows = self.due.iter().chain(plan.moves.iter().map(|m| &m.flow));
        let cases: Cases<'_> = flows.filter_map(|id| inputs.find(id)).map(|case| (case.records.id, case)).collect();
        let leaving = self.leaving.iter().chain(inputs.backoffs.flows()).inspect(|_| examined += 1);
        let being_left = leaving.filter_map(|id| inputs.find(id)?.will_have_left());
        let decision = decide(inputs, &cases, fitting, &standbys, being_left);
        (Some(decision), examined + read + cases.len() + standbys.changes.len())
    }
}

/// Returns true if a changed flow found no room on a node that is the target of a deferred move. Unchanged flows are
/// not checked, so a flow that does not fit even without those moves causes only one extra plan.
fn needs_reserved_capacity(inputs: &Inputs<'_>, index: &Index, changed: &Changed, moves: &[Move]) -> bool {
    if inputs.deferred.is_empty() {
        return false;
    }
    let moves: HashMap<&FlowId, &Move> = moves.iter().map(|planned| (&planned.flow, planned)).collect();
    let flows = changed.records(inputs.cluster_state);
    let mut full_nodes = flows.flat_map(|(id, _)| index.nodes_too_full_for(id, moves.get(id).copied()));
    full_nodes.any(|node| inputs.deferred.has_move_to(node))
}

fn include_if(flows: &mut BTreeSet<FlowId>, id: &FlowId, is_included: bool) {
    match is_included {
        true => flows.insert(id.clone()),
        false => flows.remove(id),
    };
}
