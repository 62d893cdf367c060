//! What a running flow shows to the outside: counters and its phase. No decision rests on them.

use std::{
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
    },
    time::Duration,
};

use tenure_core::{flow::Reason, moment::Moment};

use crate::{record::Position, sink::FlowSink};

/// One per grant; written by the pipeline, read by the node. All counters only rise.
#[derive(Default)]
pub struct Gauge {
    phase: AtomicU8,
    /// Bytes received.
    pub bytes: AtomicU64,
    /// Records settled (durable in the sink).
    pub settled: AtomicU64,
    /// Bad records kept aside.
    pub rejected: AtomicU64,
    /// Records dropped because their position was not above the settled one.
    pub repeated: AtomicU64,
    /// Records that the flow does not want; see the codec's `where`.
    pub unwanted: AtomicU64,
    /// Bytes of records that had no end yet when their connection ended; they are dropped.
    pub unfinished: AtomicU64,
    /// When the last record came, in milliseconds of the node's clock; 0 before the first. What is not wanted
    /// is none.
    pub last_record: AtomicU64,
    /// Since when the batch under way has been with the sink.
    pub writing: Since,
    /// Since when the feed has waited for a sink that is slow.
    pub slow: Since,
    /// Since when all that comes has been there already.
    pub repeating: Since,
    /// Whether any did of which the feed had gone further on its connection before.
    pub went_back: AtomicBool,
    /// Since when what came is the beginning of one record.
    pub unended: Since,
    /// The first column, counted from 1, that was empty in every record so far; 0 if none was, or if too few
    /// records have come to say so.
    pub empty_column: AtomicU64,
    sink: OnceLock<Arc<dyn FlowSink>>,
    position: Mutex<Option<Position>>,
}

/// Since when something is so, if it is.
#[derive(Debug, Default)]
pub struct Since(AtomicU64);

impl Since {
    /// It is so; it may have been so for a while.
    pub fn holds(&self, since: Moment) {
        // Only the pipeline writes, so nothing is lost between the two.
        if self.0.load(Ordering::Relaxed) == 0 {
            self.0.store(since.0.max(1), Ordering::Relaxed);
        }
    }

    /// It is not so.
    pub fn is_over(&self) {
        if self.0.load(Ordering::Relaxed) != 0 {
            self.0.store(0, Ordering::Relaxed);
        }
    }

    /// For how long it has been so.
    pub fn span(&self, now: Moment) -> Option<Duration> {
        let since = self.0.load(Ordering::Relaxed);
        (since != 0).then(|| now.since(Moment(since)))
    }
}

/// How far a pipeline has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PipelinePhase {
    /// Claiming the fence.
    Claiming,
    /// Opening the source.
    Opening,
    /// The source is open.
    Running,
    /// Flushing before it ends.
    Stopping,
}

impl Gauge {
    /// Moves on; called by the pipeline only.
    pub fn enter(&self, phase: PipelinePhase) {
        self.phase.store(phase as u8, Ordering::Release);
    }

    /// How far it has come.
    pub fn phase(&self) -> PipelinePhase {
        match self.phase.load(Ordering::Acquire) {
            0 => PipelinePhase::Claiming,
            1 => PipelinePhase::Opening,
            2 => PipelinePhase::Running,
            _ => PipelinePhase::Stopping,
        }
    }

    /// The feed's position that the sink has made durable; the latest one.
    pub fn position(&self) -> Option<Position> {
        self.position.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The sink has made that position durable, or had it.
    pub(crate) fn reaches(&self, position: Position) {
        *self.position.lock().unwrap_or_else(PoisonError::into_inner) = Some(position);
    }

    /// Whom to ask for a remark.
    pub fn writes_to(&self, sink: &Arc<dyn FlowSink>) {
        // A gauge has one attempt, and that one has one sink.
        let _first = self.sink.set(Arc::clone(sink));
    }

    /// What the sink has to say of itself; see [`FlowSink::remark`].
    pub fn remark(&self) -> Option<Reason> {
        self.sink.get().and_then(|sink| sink.remark())
    }
}
