//! Adds a node's backlogs to its status reports. Only flows that have a backlog cause any work here.

use std::collections::BTreeMap;

use tenure_control::flow_status::backlog::WatchedBacklog;
use tenure_document::{id::FlowId, moment::Moment};
use tenure_flow_rules::backlog::{BacklogStatus, LOSS_WARNING_PERIOD};
use tenure_pipeline::backlog::NodeBacklogs;

use super::MAX_FLOWS_PER_PUSH;
use crate::status::{BacklogReport, SpoolProblems};

#[derive(Default)]
pub(super) struct BacklogWatch {
    flows: BTreeMap<FlowId, WatchedBacklog>,
    spool: SpoolProblems,
    /// The size of the spool's damaged parts, and when it last grew.
    damage: Option<(u64, Moment)>,
    /// Whether there is a change that should not wait for the next periodic report.
    pub(super) has_changed: bool,
}

impl BacklogWatch {
    /// Notes a measurement, and returns the flows whose reason may have changed.
    pub(super) fn observe(&mut self, now: Moment, measured: &NodeBacklogs) -> Vec<FlowId> {
        for flow in measured.flows.keys() {
            self.flows.entry(flow.clone()).or_default();
        }
        let mut changed = Vec::new();
        self.flows.retain(|flow, watched| {
            if watched.observe(now, measured.flows.get(flow).copied().unwrap_or_default()) {
                changed.push(flow.clone());
            }
            !watched.is_over()
        });
        if measured.damaged_bytes > self.damage.map_or(0, |(bytes, _)| bytes) {
            self.damage = Some((measured.damaged_bytes, now));
        }
        let damaged_bytes = self.damage.filter(|(_, at)| now.since(*at) < LOSS_WARNING_PERIOD).map(|(bytes, _)| bytes);
        let spool = SpoolProblems { error: measured.spool_error.clone(), damaged_bytes };
        self.has_changed |= !changed.is_empty() || spool != self.spool;
        self.spool = spool;
        changed
    }

    /// Returns the sum of the backlogs of the flows that are far behind.
    pub(super) fn far_behind(&self) -> BacklogStatus {
        let backlogs = self.flows.values().filter(|it| it.is_far_behind()).filter_map(WatchedBacklog::shown);
        backlogs.fold(BacklogStatus::default(), BacklogStatus::plus)
    }

    /// Iterates over the backlogs that users see.
    pub(super) fn shown(&self) -> impl Iterator<Item = (&FlowId, BacklogStatus)> {
        self.flows.iter().filter_map(|(flow, watched)| Some((flow, watched.shown()?)))
    }

    pub(super) fn of_flow(&self, flow: &FlowId) -> Option<&WatchedBacklog> {
        self.flows.get(flow)
    }

    /// Returns a report that has only one flow's backlog.
    pub(super) fn report_of(&self, flow: &FlowId) -> Option<BacklogReport> {
        let backlog = self.flows.get(flow)?.shown()?;
        Some(BacklogReport { flows: BTreeMap::from([(flow.clone(), backlog.into())]), ..BacklogReport::default() })
    }

    /// Returns the reports to send, one for each push. Together they cover all flow IDs, unless there are none.
    pub(super) fn take_reports(&mut self, is_periodic: bool) -> Vec<BacklogReport> {
        let has_content = self.spool != SpoolProblems::default() || self.shown().next().is_some();
        let is_due = std::mem::take(&mut self.has_changed) || is_periodic && has_content;
        let (mut reports, mut shown, mut from) = (Vec::new(), self.shown().peekable(), None);
        while is_due && (reports.is_empty() || from.is_some()) {
            let flows = shown.by_ref().take(MAX_FLOWS_PER_PUSH).map(|(flow, it)| (flow.clone(), it.into())).collect();
            let until = shown.peek().map(|(flow, _)| FlowId::clone(flow));
            reports.push(BacklogReport { from, until: until.clone(), flows, spool: self.spool.clone() });
            from = until;
        }
        reports
    }
}
