//! Support for sinks that run their flow themselves, instead of receiving batches from one pipeline.

use std::{future::ready, sync::Arc};

use futures_util::future::BoxFuture;
use tenure_codec::record::Batch;
use tenure_document::flow::{Reason, Spec, reason::Code};
use tenure_flow_rules::{
    grant::{Grant, Permit},
    supervisor::Exit,
};

use super::{ClaimError, Claimed, FlowSink, PendingWrite, Written};
use crate::{
    gauge::{Gauge, OnPhase, PipelinePhase},
    source::Opener,
    world::World,
};

/// Runs a flow in place of the pipeline. Such a flow has no fence, so it is always strict.
pub trait FlowDriver: Send + Sync {
    /// Runs the flow once. The flow is stopped by dropping the future, after which it must send nothing more.
    fn run<'a>(&'a self, flow: &'a DrivenFlow) -> BoxFuture<'a, Exit>;

    /// Returns the reason why the running flow is moving no data, if there is one. Must not block.
    fn status(&self) -> Option<Reason> {
        None
    }
}

/// The flow that a [`FlowDriver`] runs.
pub struct DrivenFlow {
    /// The permission to run the flow.
    pub grant: Grant,
    /// The flow's document.
    pub spec: Arc<Spec>,
    /// Opens the flow's source.
    pub opener: Arc<dyn Opener>,
    /// The node's clock and tasks.
    pub world: Arc<dyn World>,
    /// The flow's counters and phase.
    pub gauge: Arc<Gauge>,
    /// Reports each change of the flow's phase.
    pub on_phase: OnPhase,
    /// Runs the flow's ordinary pipeline.
    pub run_pipeline: RunPipeline,
}

/// Runs the flow's ordinary pipeline with the given sink. The pipeline is stopped by dropping the future.
type RunPipeline = Box<dyn Fn(Arc<dyn FlowSink>, OnPhase) -> BoxFuture<'static, Exit> + Send + Sync>;

impl DrivenFlow {
    /// Reports that the flow has entered a phase.
    pub fn enter(&self, phase: PipelinePhase) {
        self.gauge.enter(phase);
        (self.on_phase)(phase);
    }
}

/// Returns the exit of a strict flow whose node's session may have expired.
pub fn lease_unconfirmed() -> Exit {
    Exit::Failed(Reason::new(
        Code::LeaseDoubtful,
        "this node's session was not renewed in time; the flow is strict, so it stops until the session is renewed",
    ))
}

/// The sink handle of a flow that a [`FlowDriver`] runs. There is no fence to raise and no position to resume from.
pub struct Driven(pub Arc<dyn FlowDriver>);

impl FlowSink for Driven {
    fn claim(&self, _: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        Box::pin(ready(Ok(Claimed::default())))
    }

    fn fence(&self, _: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        Box::pin(ready(Ok(())))
    }

    fn write(&self, _: Permit<'_>, _: u64, _: Batch) -> PendingWrite {
        let detail = "this sink reads the flow's source itself, and does not accept batches";
        PendingWrite::done(Written::Failed(Reason::new(Code::SinkRefuses, detail)))
    }

    fn driver(&self) -> Option<Arc<dyn FlowDriver>> {
        Some(Arc::clone(&self.0))
    }

    fn blocked(&self) -> Option<Reason> {
        self.0.status()
    }
}
