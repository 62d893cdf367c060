//! Tells a catalog what its flows are storing, so that it can judge a change by the data.

use tenure_control::{
    catalog::{ColumnValues, FlowOutput, RecordCounts},
    flow_status::State,
};
use tenure_document::{flow::reason::Code, id::FlowId, moment::Moment};

use super::ClusterSnapshot;
use crate::status::Rates;

impl ClusterSnapshot {
    /// Returns what the flow has stored in its current run, or `None` if it is not running.
    pub fn output(&self, now: Moment, id: &FlowId) -> Option<FlowOutput> {
        let flow = self.flow(now, id).filter(|flow| flow.state == State::Running)?;
        let status = flow.holder_status()?;
        let Rates { committed, rejected, filtered, repeated, records_per_second, .. } = status.report.rates;
        let values = status
            .report
            .data
            .as_deref()
            .map(|it| ColumnValues { unfilled: it.unfilled_columns, sparse: it.sparse_columns });
        Some(FlowOutput {
            token: status.report.token,
            lasted: status.run_time(now),
            counts: RecordCounts { rows: committed, rejected, filtered, repeated },
            rows_per_second: records_per_second,
            last_record_age: status.last_record_age(now),
            earlier_interval: self.statuses().earlier_interval(id),
            columns: values.unwrap_or_default(),
            drift: status.report.data.as_deref().map(|data| data.drift).unwrap_or_default(),
            has_loss: status.report.data.as_deref().map_or(Some(false), |data| {
                data.missing.map(|_| data.problems.iter().any(|problem| problem.code == Code::RecordsMissing))
            }),
        })
    }
}
