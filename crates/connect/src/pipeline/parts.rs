//! What a pipeline works with.

use std::sync::Arc;

use tenure_core::{
    flow::{Exit, Reason, Spec, reason::Code},
    grant::Grant,
};

use crate::{
    gauge::{Gauge, PipelinePhase},
    memory::MemoryBudget,
    sink::FlowSink,
    source::Opener,
    stop::StopSignal,
    world::World,
};

/// Everything a pipeline is handed.
pub struct Parts {
    /// The right to run the flow.
    pub grant: Grant,
    /// What to run.
    pub spec: Arc<Spec>,
    /// Where records go.
    pub sink: Arc<dyn FlowSink>,
    /// Who opens the source.
    pub opener: Arc<dyn Opener>,
    /// The clock.
    pub world: Arc<dyn World>,
    /// What the node's flows may hold together.
    pub memory: MemoryBudget,
    /// How it is told to end.
    pub stop: StopSignal,
    /// What it shows to the outside.
    pub gauge: Arc<Gauge>,
    /// Called on each new phase, from within the pipeline.
    pub on_phase: OnPhase,
}

/// Hears of each new phase. Must not block.
pub type OnPhase = Arc<dyn Fn(PipelinePhase) + Send + Sync>;

impl Parts {
    pub(super) fn enter(&self, phase: PipelinePhase) {
        self.gauge.enter(phase);
        (self.on_phase)(phase);
    }

    pub(super) fn must_hold(&self) -> Result<(), Exit> {
        self.grant.permit(self.world.now()).map(drop).ok_or_else(doubtful)
    }
}

pub(super) fn doubtful() -> Exit {
    Exit::Failed(Reason::new(
        Code::LeaseDoubtful,
        "this node's session was not renewed in time; the flow stops on lease loss and goes on when it is renewed",
    ))
}
