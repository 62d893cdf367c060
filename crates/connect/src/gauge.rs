//! What a running flow shows to the outside: counters and its phase. No decision rests on them.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
    },
    time::Duration,
};

use tenure_core::{
    flow::{Reason, symptom::Symptom},
    moment::Moment,
};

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
    /// Records dropped because they were stored before.
    pub repeated: AtomicU64,
    /// Records that the flow does not want; see the codec's `where`.
    pub unwanted: AtomicU64,
    /// Bytes of records that had no end yet when their connection ended, and that the feed will send again.
    pub unfinished: AtomicU64,
    /// When the last record came, in milliseconds of the node's clock; 0 before the first. What is not wanted
    /// is none.
    pub last_record: AtomicU64,
    /// Since when the batch under way has been with the sink.
    pub writing: Since,
    /// Since when the feed has waited for a sink that is slow.
    pub slow: Since,
    /// Since when no record has been above the highest position.
    pub repeating: Since,
    /// Whether the latest of those was below a position that its own connection had passed.
    pub went_back: AtomicBool,
    /// Whether records were stored whose position was not above every earlier one.
    pub is_out_of_order: AtomicBool,
    /// Set when the attempt ends, if it has got its feed further.
    pub made_progress: AtomicBool,
    /// Since when what came is the beginning of one record.
    pub unended: Since,
    /// The first column, counted from 1, that was empty in every record so far; 0 if none was, or if too few
    /// records have come to say so.
    pub empty_column: AtomicU64,
    sink: OnceLock<Arc<dyn FlowSink>>,
    position: Mutex<Option<Position>>,
    quotes: Mutex<Option<Box<Quotes>>>,
}

/// What the upstream sent, without secrets. Most flows have nothing here.
#[derive(Default)]
struct Quotes {
    symptom: Option<(Symptom, Moment)>,
    rejected: Option<String>,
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

    /// What has been wrong with the messages since the last good record, and for how long.
    pub fn symptom(&self, now: Moment) -> Option<(Symptom, Duration)> {
        self.quotes().as_ref()?.symptom.clone().map(|(symptom, since)| (symptom, now.since(since)))
    }

    pub(crate) fn set_symptom(&self, now: Moment, symptom: Option<Symptom>) {
        let mut quotes = self.quotes();
        let known = &mut quotes.get_or_insert_default().symptom;
        let continues =
            |new: &Symptom| known.as_ref().filter(|(old, _)| old.kind == new.kind && old.count <= new.count);
        let since = symptom.as_ref().and_then(continues).map_or(now, |(_, since)| *since);
        *known = symptom.map(|symptom| (symptom, since));
    }

    /// The latest record that the codec rejected, with its error.
    pub fn last_rejected(&self) -> Option<String> {
        self.quotes().as_ref()?.rejected.clone()
    }

    pub(crate) fn set_last_rejected(&self, quote: String) {
        self.quotes().get_or_insert_default().rejected = Some(quote);
    }

    fn quotes(&self) -> MutexGuard<'_, Option<Box<Quotes>>> {
        self.quotes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whom to ask for a remark.
    pub fn writes_to(&self, sink: &Arc<dyn FlowSink>) {
        // A gauge has one attempt, and that one has one sink.
        let _first = self.sink.set(Arc::clone(sink));
    }

    /// See [`FlowSink::blocked`].
    pub fn blocked(&self) -> Option<Reason> {
        self.sink.get().and_then(|sink| sink.blocked())
    }

    /// What the sink has to say of itself; see [`FlowSink::remark`].
    pub fn remark(&self) -> Option<Reason> {
        self.sink.get().and_then(|sink| sink.remark())
    }
}
