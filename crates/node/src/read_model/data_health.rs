//! Keeps the data problems of flows from one holder to the next. A healthy flow has no entry.

use std::collections::BTreeMap;

use tenure_control::{
    flow_status::data_health::{DataHealth, DataProblemChange},
    store_entry::{Desired, Flow},
};
use tenure_document::{flow::Document, id::FlowId, sharing::Shared};
use tenure_flow_rules::vitals::ColumnSet;

use crate::status::FlowReport;

/// Each entry has the document that the flow had when its problems were last reported.
#[derive(Debug, Default)]
pub(super) struct FlowsWithDataProblems(BTreeMap<FlowId, (DataHealth, Shared<Document>)>);

impl FlowsWithDataProblems {
    /// Returns a flow's data problems. A stopped flow shows none, because it has no holder that could clear them.
    pub(super) fn of(&self, flow: &Flow) -> Option<&DataHealth> {
        self.0.get(&flow.document.id).filter(|_| flow.desired == Desired::Run).map(|(health, _)| health)
    }

    /// Applies a flow's latest status. Returns `None` if nothing has changed, not even a count.
    pub(super) fn note(&mut self, report: &FlowReport, document: &Shared<Document>) -> Option<Vec<DataProblemChange>> {
        let (mut known, good) = (self.0.get_mut(&report.flow), DataHealth::GOOD);
        if known.is_none() && report.data.is_none() {
            return None;
        }
        if let Some((health, former)) = known.as_deref_mut().filter(|(_, former)| !Shared::ptr_eq(former, document)) {
            if !has_same_columns(former, document) {
                health.empty_columns = ColumnSet::NONE;
            }
            *former = document.clone();
        }
        let before = known.as_deref().map_or(&good, |(health, _)| health);
        let after = before.updated(report.data.as_deref().unwrap_or(&good), report.stage, report.rates.committed > 0);
        let changes = (after != *before).then(|| after.changes_since(before))?;
        if after.problems.is_empty() {
            self.0.remove(&report.flow);
        } else {
            self.0.insert(report.flow.clone(), (after, document.clone()));
        }
        Some(changes)
    }

    pub(super) fn forget(&mut self, id: &FlowId) {
        self.0.remove(id);
    }
}

/// Compares the columns in their order, because a [`ColumnSet`] refers to their indexes.
fn has_same_columns(one: &Document, other: &Document) -> bool {
    one.sink.has_tables()
        && other.sink.has_tables()
        && one
            .sink
            .columns()
            .map(|it| (it.label(), it.column))
            .eq(other.sink.columns().map(|it| (it.label(), it.column)))
}
