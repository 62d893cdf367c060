//! The inputs and dependencies of a pipeline.

use std::{sync::Arc, time::Duration};

use tenure_core::{
    flow::{Exit, Spec},
    grant::Grant,
};

use super::memory::MemoryBudget;
use crate::{
    gauge::{Gauge, OnPhase, PipelinePhase},
    sink::{FlowSink, driver::lease_unconfirmed},
    source::Opener,
    stop::StopSignal,
    world::World,
};

/// Everything that a pipeline needs to run.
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

    pub(super) fn check_grant(&self) -> Result<(), Exit> {
        self.grant.permit(self.world.now()).map(drop).ok_or_else(lease_unconfirmed)
    }
}

/// Copies of the document's settings that are needed for every record. On a node with thousands of slow feeds, reading
/// them from the document would miss the processor's cache each time.
pub(super) struct Settings {
    /// See [`Document::reconnects_after`](tenure_core::flow::Document::reconnects_after).
    pub(super) idle_timeout: CompactSpan,
    /// The sink option `linger`, or the sink's [period between files](FlowSink::file_period).
    pub(super) linger: CompactSpan,
    /// Whether the upstream waits for acknowledgements.
    pub(super) acknowledges: bool,
}

impl Settings {
    pub(super) fn of(Parts { spec, sink, .. }: &Parts) -> Settings {
        let linger = sink.file_period().or(spec.sink.linger());
        let (idle_timeout, linger) = (CompactSpan::of(spec.reconnects_after()), CompactSpan::of(linger));
        Settings { idle_timeout, linger, acknowledges: spec.source.capabilities().acknowledges }
    }
}

/// An optional duration in a quarter of the memory, because a node has thousands of pipelines. It counts milliseconds,
/// and a duration of 49 days or more counts as absent.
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
