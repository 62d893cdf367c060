//! Collects the facts about a flow that must outlive one run of its pipeline. [`HolderMemory`] decides what they mean.

use std::sync::{Arc, atomic::Ordering};

use tenure_connector::gauge::{Gauge, PipelinePhase, RecallSlot, Recalled};
use tenure_control::flow_status::{
    memory::{HolderFacts, HolderMemory, LedgerFacts, RunFacts},
    past_moment::PastMoment,
};
use tenure_document::{flow::reason::Code, id::FlowId, moment::Moment, token::Token};
use tenure_flow_rules::supervisor::Exit;

/// What a pipeline leaves behind when it ends. The gauge itself is not kept, because it would keep the sink open.
pub struct EndedRun {
    pub(super) flow: FlowId,
    token: Token,
    origin: u64,
    facts: RunFacts,
    recall: Arc<RecallSlot>,
}

impl EndedRun {
    /// Reads the final values of a pipeline's gauge. `exit` is `None` if the pipeline was abandoned.
    pub fn new(flow: FlowId, token: Token, origin: u64, gauge: &Gauge, exit: Option<&Exit>) -> EndedRun {
        // A write that has failed or was aborted may have been committed nevertheless.
        let are_writes_confirmed = match exit {
            Some(Exit::Stopped | Exit::Finished) => true,
            Some(Exit::Failed(reason)) => {
                !reason.code.is_of_sink() && !matches!(reason.code, Code::Panicked | Code::LeaseDoubtful)
            }
            Some(Exit::Fenced { .. } | Exit::Regressed { .. }) | None => false,
        };
        let is_final = are_writes_confirmed && gauge.writing.elapsed(Moment(0)).is_none();
        let facts = RunFacts { is_final, ..run_facts(gauge) };
        EndedRun { flow, token, origin, facts, recall: Arc::clone(gauge.recall_slot()) }
    }
}

/// The memory of a flow that is starting, failing, or waiting for a record. A healthy flow has none.
#[derive(Default)]
pub(super) struct Remembered {
    pub(super) memory: HolderMemory,
    /// Where the gap ledger's response to the last run that has ended will arrive.
    recall: Option<Arc<RecallSlot>>,
    /// Whether the servers have not been sent the latest facts yet.
    pub(super) has_news: bool,
}

impl Remembered {
    pub(super) fn recovered() -> Box<Remembered> {
        Box::new(Remembered { memory: HolderMemory::recovered(), ..Remembered::default() })
    }

    pub(super) fn run_ended(&mut self, now: Moment, run: EndedRun) {
        self.read_ledger(None);
        let has_claimed = run.facts.has_claimed;
        self.memory.run_ended(now, run.token, run.origin, run.facts);
        if has_claimed && self.memory.needs_ledger() {
            self.recall = Some(run.recall);
        }
    }

    /// Returns true if the servers need a report now, because the gap ledger has responded or because the first record
    /// has arrived. Either can change whether they show the flow as `quiet`.
    pub(super) fn check(&mut self, gauge: Option<&Gauge>) -> bool {
        let with_record = gauge.filter(|gauge| last_record(gauge).is_some());
        let has_ledger_news = self.read_ledger(gauge) && with_record.is_none();
        self.has_news |= has_ledger_news;
        let with_first_record = with_record.filter(|_| self.memory.last_record().is_none());
        if let Some(gauge) = with_first_record {
            self.memory.note_run(run_facts(gauge));
        }
        has_ledger_news || with_first_record.is_some()
    }

    /// Returns the facts to send to the servers, including those of the current run.
    pub(super) fn facts(&mut self, now: Moment, flow: &FlowId, gauge: Option<&Gauge>) -> Option<HolderFacts> {
        self.read_ledger(gauge);
        if let Some(gauge) = gauge {
            self.memory.note_run(run_facts(gauge));
        }
        self.memory.facts(now, flow)
    }

    /// Returns true if the ledger has just responded with something that the servers should learn.
    fn read_ledger(&mut self, gauge: Option<&Gauge>) -> bool {
        if !self.memory.needs_ledger() {
            self.recall = None;
            return false;
        }
        let earlier = self.recall.as_ref().and_then(|slot| slot.get().map(|recalled| **recalled));
        earlier.or_else(|| gauge?.recalled()).is_some_and(|recalled| self.memory.note_ledger(ledger_facts(recalled)))
    }
}

/// Returns when the last record of a run arrived.
pub(super) fn last_record(gauge: &Gauge) -> Option<Moment> {
    Some(Moment(gauge.last_record.load(Ordering::Relaxed))).filter(|at| at.0 > 0)
}

pub(super) fn run_facts(gauge: &Gauge) -> RunFacts {
    // Read the phase first. A pipeline sets the claimed position before it leaves that phase.
    let is_past_claim = gauge.phase() != PipelinePhase::Claiming;
    let position = gauge.position().map(|position| position.0);
    let has_claimed = is_past_claim || position.is_some();
    RunFacts { last_record: last_record(gauge), has_claimed, position: position.map(Box::from), is_final: false }
}

fn ledger_facts(recalled: Recalled) -> LedgerFacts {
    let time = |age| PastMoment::before(recalled.at, age);
    LedgerFacts {
        last_commit: recalled.last_commit_age.map(time),
        open_gap: recalled.gap_age.map(|age| (recalled.kind, time(age))),
    }
}
