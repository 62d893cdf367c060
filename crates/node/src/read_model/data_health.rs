//! Keeps the data problems of flows from one holder to the next. A healthy flow has no entry.

use std::collections::BTreeMap;

use tenure_core::{
    flow_status::data_health::{DataHealth, DataProblemChange},
    id::FlowId,
    record::{Desired, Flow},
};

use crate::status::FlowReport;

#[derive(Debug, Default)]
pub(super) struct FlowsWithDataProblems(BTreeMap<FlowId, DataHealth>);

impl FlowsWithDataProblems {
    /// Returns a flow's data problems. A stopped flow shows none, because it has no holder that could clear them.
    pub(super) fn of(&self, flow: &Flow) -> Option<&DataHealth> {
        self.0.get(&flow.document.id).filter(|_| flow.desired == Desired::Run)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &FlowId> {
        self.0.keys()
    }

    /// Applies a flow's latest status. Returns `None` if nothing has changed, not even a count.
    pub(super) fn note(&mut self, report: &FlowReport) -> Option<Vec<DataProblemChange>> {
        let (known, good) = (self.0.get(&report.flow), DataHealth::GOOD);
        if known.is_none() && report.data.is_none() {
            return None;
        }
        let before = known.unwrap_or(&good);
        let after = before.updated(report.data.as_deref().unwrap_or(&good), report.stage);
        let changes = (after != *before).then(|| after.changes_since(before))?;
        if after.problems.is_empty() {
            self.0.remove(&report.flow);
        } else {
            self.0.insert(report.flow.clone(), after);
        }
        Some(changes)
    }

    pub(super) fn forget(&mut self, id: &FlowId) {
        self.0.remove(id);
    }
}
