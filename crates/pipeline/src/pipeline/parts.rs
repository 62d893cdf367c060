//! The inputs and dependencies of a pipeline.

use std::{future::poll_fn, sync::Arc, task::Poll, time::Duration};

use futures_util::FutureExt as _;
use tenure_connector::{
    gauge::{Gauge, OnPhase, PipelinePhase},
    loss::LossReport,
    sink::{FlowSink, driver::lease_unconfirmed},
    source::Opener,
    stop::StopSignal,
    world::World,
};
use tenure_document::flow::Spec;
use tenure_flow_rules::{grant::Grant, supervisor::Exit};
use tenure_system::keyring::Keyring;

use super::memory::MemoryBudget;

/// Everything that a pipeline needs to run.
#[derive(Clone)]
pub struct Parts {
    /// The grant that entitles this node to run the flow.
    pub grant: Grant,
    /// The validated flow document.
    pub spec: Arc<Spec>,
    /// The sink that records are written to.
    pub sink: Arc<dyn FlowSink>,
    /// Opens the flow's source.
    pub opener: Arc<dyn Opener>,
    /// The clock.
    pub world: Arc<dyn World>,
    /// The memory budget shared by all flows on the node.
    pub memory: MemoryBudget,
    /// Signals the pipeline to stop.
    pub stop: StopSignal,
    /// The pipeline's counters and status, which the node reads.
    pub gauge: Arc<Gauge>,
    /// Called on each new phase, from within the pipeline.
    pub on_phase: OnPhase,
}

impl Parts {
    pub(crate) fn enter(&self, phase: PipelinePhase) {
        self.gauge.enter(phase);
        (self.on_phase)(phase);
    }

    /// Prepares the report of a loss that is found now, after the batch `seq`.
    pub(super) fn loss_report(&self, seq: u64) -> LossReport<'_> {
        let Parts { grant, sink, world, gauge, .. } = self;
        LossReport {
            grant,
            seq,
            at: world.now(),
            ledger: sink.ledger(),
            gauge: Some(gauge),
            archive: None,
            preceding: None,
        }
    }

    pub(super) fn check_grant(&self) -> Result<(), Exit> {
        self.grant.permit(self.world.now()).map(drop).ok_or_else(lease_unconfirmed)
    }

    /// Awaits `work`, but abandons it as soon as the flow is asked to stop in any way. It is safe to abandon a claim or the
    /// opening of a source: nothing has been read yet, and the next holder can repeat the claim. However, an abandoned
    /// MQTT login can hide the loss of a session, as `docs/known-limits.md` describes.
    pub(super) async fn unless_stopped<T>(&self, mut work: impl Future<Output = T> + Unpin) -> Result<T, Exit> {
        poll_fn(|cx| match self.stop.watch(cx) {
            Some(_) => Poll::Ready(Err(Exit::Stopped)),
            None => work.poll_unpin(cx).map(Ok),
        })
        .await
    }

    /// Returns the keys that seal rejected records, if the flow's sink can replay such records.
    pub(super) fn record_keys(&self) -> Option<Arc<Keyring>> {
        self.opener.keys()?.record_keys().filter(|_| self.sink.ledger().is_some())
    }

    /// Notes whether the latest chunk has only continued a record, without completing any.
    pub(super) fn note_incomplete_record(&self, is_incomplete: bool) {
        if is_incomplete {
            self.gauge.incomplete_record.start(self.world.now());
        } else {
            self.gauge.incomplete_record.clear();
        }
    }
}

/// An optional duration in a quarter of the memory, because a node has thousands of pipelines. It counts milliseconds,
/// and a duration of 49 days or more counts as absent. Pipelines copy the settings that they need for every record,
/// because reading them from the document would miss the processor's cache each time.
#[derive(Clone, Copy)]
pub(super) struct CompactSpan(u32);

impl CompactSpan {
    pub(super) fn of(span: Option<Duration>) -> CompactSpan {
        CompactSpan(span.and_then(|span| span.as_millis().try_into().ok()).unwrap_or(u32::MAX))
    }

    pub(super) fn get(self) -> Option<Duration> {
        (self.0 != u32::MAX).then(|| Duration::from_millis(self.0.into()))
    }
}
