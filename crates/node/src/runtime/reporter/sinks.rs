//! Adds the missing and the rejected records of flows to a node's status reports. [`SinkWatch`] makes the decisions.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use tenure_connector::gauge::Gauge;
use tenure_control::{
    flow_status::{
        data_health::DataHealth,
        sink_watch::{SinkFindings, SinkRead, SinkWatch},
    },
    node::{Local, Stage},
};
use tenure_document::{flow::Document, id::FlowId, moment::Moment, sharing::Shared};
use tenure_flow_rules::gap::AcknowledgedLoss;
use tokio::sync::oneshot::{Receiver, error::TryRecvError};

use crate::runtime::sink_reads::SinkReader;

/// A [`SinkWatch`], and its reads that are running.
pub(super) struct WatchedSinks {
    pub(super) watch: SinkWatch,
    reader: SinkReader,
    reads: Vec<(SinkRead, Receiver<SinkFindings>)>,
}

/// What the watch has already been told about one flow.
#[derive(Default)]
pub(super) struct NotedFlow {
    /// The document of the flow's latest run. `None` until the flow first starts on this node.
    document: Option<Shared<Document>>,
    /// The number of records that the current run has rejected.
    rejected: u64,
    /// The number of losses that the current run has recorded, plus 1 if it has finished a replay.
    other_changes: u64,
    acknowledged: Option<Arc<AcknowledgedLoss>>,
}

impl WatchedSinks {
    pub(super) fn new(reader: SinkReader) -> WatchedSinks {
        WatchedSinks { watch: SinkWatch::default(), reader, reads: Vec::new() }
    }

    /// Notes a change of the flow's stage. `ended` is the gauge of a run that has just ended.
    pub(super) fn update(&mut self, now: Moment, noted: &mut NotedFlow, local: &Local, ended: Option<&Gauge>) {
        if let Some(gauge) = ended {
            self.check(now, noted, gauge);
            (noted.rejected, noted.other_changes) = (0, 0);
            // The ledger may record a loss only after the run that has revealed it.
            if let Some(document) = noted.document.as_ref().filter(|_| gauge.committed.load(Ordering::Relaxed) > 0) {
                self.watch.changed(now, document, 0);
            }
        }
        if std::mem::replace(&mut noted.acknowledged, local.acknowledged.clone()) != local.acknowledged {
            noted.document.iter().for_each(|document| self.watch.changed(now, document, 0));
        }
        if let Stage::Running { order, .. } = &local.stage {
            let (document, former) = (&order.flow.document, noted.document.replace(order.flow.document.clone()));
            if former.as_ref().is_none_or(|former| !Shared::ptr_eq(former, document)) {
                self.watch.started(now, document, former.as_deref());
            }
        }
    }

    /// Notes whether the flow has rejected records, recorded a loss or finished a replay since the last call.
    pub(super) fn check(&mut self, now: Moment, noted: &mut NotedFlow, gauge: &Gauge) {
        let Some(document) = &noted.document else { return };
        let rejected = gauge.rejected.load(Ordering::Relaxed);
        let other_changes = gauge.losses_recorded() + u64::from(gauge.is_replay_done.load(Ordering::Relaxed));
        if (rejected, other_changes) != (noted.rejected, noted.other_changes) {
            self.watch.changed(now, document, rejected.saturating_sub(noted.rejected));
            (noted.rejected, noted.other_changes) = (rejected, other_changes);
        }
    }

    /// See [`SinkWatch::lost`].
    pub(super) fn lost(&mut self, now: Moment, noted: &NotedFlow, records: u64) -> bool {
        noted.document.as_ref().is_some_and(|document| self.watch.lost(now, document, records))
    }

    pub(super) fn start_reads(&mut self, now: Moment, is_starting: bool, flows: &BTreeMap<FlowId, Local>) {
        for read in self.watch.due_reads(now, is_starting) {
            let of_flow = |id: &FlowId| Some((id.clone(), **flows.get(id)?.acknowledged.as_ref()?));
            let acknowledged = read.flows.iter().filter_map(|document| of_flow(&document.id)).collect();
            let result = (self.reader)(read.flows.clone(), acknowledged);
            self.reads.push((read, result));
        }
    }

    /// Applies the results of the reads that have ended, and returns the flows that need a new report.
    pub(super) fn finish_reads(&mut self, now: Moment) -> Vec<FlowId> {
        let mut changed = Vec::new();
        for (read, mut result) in std::mem::take(&mut self.reads) {
            match result.try_recv() {
                Err(TryRecvError::Empty) => self.reads.push((read, result)),
                ended => changed.extend(self.watch.finished(now, read, &ended.unwrap_or_default())),
            }
        }
        changed
    }

    /// Returns what is known about a flow from its sink.
    pub(super) fn health(&self, noted: &NotedFlow) -> DataHealth {
        noted.document.as_ref().map_or(DataHealth::UNREAD, |document| self.watch.health(&document.id))
    }
}
