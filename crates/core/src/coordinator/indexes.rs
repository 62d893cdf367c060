//! Tracks which flows a planning pass has to consider, so that a pass skips the flows that are simply running or
//! stopped.

use std::collections::BTreeSet;

use super::{
    case::{FlowCase, Inputs},
    decide::{Cases, Decision, decide},
};
use crate::{
    changed::Changed,
    id::FlowId,
    placement::{Index, plan::Detail},
};

/// The indexes that the coordinator derives from its inputs. Only [`Indexes::decide`] updates them.
#[derive(Debug, Default)]
pub(super) struct Indexes {
    placement: Option<Index>,
    /// The flows that [are due](FlowCase::is_due).
    due: BTreeSet<FlowId>,
    /// Includes the flows that [are about to leave a node](FlowCase::will_have_left), except for those that only count
    /// as leaving because they are backing off.
    leaving: BTreeSet<FlowId>,
}

impl Indexes {
    /// Returns the same decision as [`super::decide::decide_from_scratch`], and the number of flows that it examined.
    ///
    /// `changed` must include every flow whose store entries or outstanding write have changed since the last call, and
    /// every flow whose holder has timed out since then.
    pub(super) fn decide(&mut self, inputs: &Inputs<'_>, mut changed: Changed) -> (Decision, usize) {
        let state = inputs.cluster_state;
        if changed.is_everything() || self.placement.as_ref().is_none_or(|index| index.is_wasteful(state)) {
            (*self, changed) = (Indexes::default(), Changed::Everything);
        }
        let index = self.placement.get_or_insert_with(|| Index::new(state));
        let mut examined = 0;
        for (id, records) in changed.records(state) {
            let case = records.map(|records| inputs.case(records));
            match &case {
                Some(case) => index.update(state, &case.records, case.planner_override(), case.written()),
                None => index.remove(id),
            };
            include_if(&mut self.due, id, case.as_ref().is_some_and(|case| case.is_due(state)));
            include_if(&mut self.leaving, id, case.as_ref().and_then(FlowCase::will_have_left).is_some());
            examined += 1;
        }

        let (plan, read) = index.plan(&inputs.settings.policy, Detail::SomeUnplaced, || inputs.complete_view());
        let fitting = index.fitting(state, |flow| inputs.written(flow), &plan.moves);
        let flows = self.due.iter().chain(plan.moves.iter().map(|m| &m.flow));
        let cases: Cases<'_> = flows.filter_map(|id| inputs.find(id)).map(|case| (case.records.id, case)).collect();
        let leaving = self.leaving.iter().chain(inputs.backoffs.flows()).inspect(|_| examined += 1);
        let decision = decide(inputs, &cases, fitting, leaving.filter_map(|id| inputs.find(id)?.will_have_left()));
        (decision, examined + read + cases.len())
    }
}

fn include_if(flows: &mut BTreeSet<FlowId>, id: &FlowId, is_included: bool) {
    match is_included {
        true => flows.insert(id.clone()),
        false => flows.remove(id),
    };
}
