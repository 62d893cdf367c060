//! What a holder remembers about a flow from one run of its pipeline to the next.

use std::time::Duration;

use tenure_document::{flow::reason::Code, id::FlowId, moment::Moment, token::Token};
use tenure_flow_rules::{gap::GapKind, supervisor::RECOVERY_PERIOD};

use super::{HolderFacts, ReplacedPosition, earliest};
use crate::{
    flow_status::{FlowCondition, State, past_moment::PastMoment},
    node::{Local, Stage},
    store_entry::{Desired, Why},
};

/// What one run of a flow's pipeline has found so far.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RunFacts {
    /// When the last record arrived.
    pub last_record: Option<Moment>,
    /// Whether the run has read the position from the sink. If not, `position` means nothing.
    pub has_claimed: bool,
    /// The position that the sink has stored.
    pub position: Option<Box<str>>,
    /// Whether the run has ended, and has left no write whose outcome is unknown.
    pub is_final: bool,
}

/// What the gap ledger knew about a flow when its holder claimed the fence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LedgerFacts {
    /// The time of the flow's last commit.
    pub last_commit: Option<PastMoment>,
    /// The kind and the start of the gap that is still open.
    pub open_gap: Option<(GapKind, PastMoment)>,
}

/// The facts about one flow that its holder keeps across reconnects.
#[derive(Clone, Debug, Default)]
pub struct HolderMemory {
    token: Option<Token>,
    started: Option<PastMoment>,
    is_resumed: bool,
    /// When this holder first opened the source, and when it opened the current connection.
    first_opened: Option<Moment>,
    open_since: Option<Moment>,
    last_record: Option<Moment>,
    last_commit: Option<PastMoment>,
    down_since: Option<PastMoment>,
    /// The code of the outage's latest failure, and when the flow began to fail with that code.
    failure: Option<(Code, Moment)>,
    /// Whether the ledger has nothing more to add, because it was consulted or because the flow has run normally.
    is_past_known: bool,
    origin: u64,
    is_position_known: bool,
    position: Option<Box<str>>,
    /// Whether `position` comes from a run that was [final](RunFacts::is_final).
    is_position_final: bool,
    replaced: Option<Box<ReplacedPosition>>,
}

impl HolderMemory {
    /// Recreates a memory that was dropped because it was [redundant](HolderMemory::is_redundant).
    pub fn recovered() -> HolderMemory {
        HolderMemory { is_past_known: true, ..HolderMemory::default() }
    }

    /// Notes the flow's current stage. Call this whenever the stage changes.
    pub fn observe(&mut self, now: Moment, local: &Local) {
        if let Some(token) = local.token() {
            self.adopt(token);
        }
        self.end_outage_if_recovered(now);
        match &local.stage {
            Stage::Running { order, open_since, .. } => {
                self.is_resumed |= order.assignment.why == Why::Resumed && !self.is_past_known;
                self.started.get_or_insert(now.into());
                self.first_opened = self.first_opened.or(*open_since);
                self.open_since = *open_since;
                self.adopt_origin(order.flow.origin);
            }
            // The flow is being stopped. It may be resumed before it leaves this node.
            Stage::Closing { .. } => {
                (self.started, self.first_opened, self.open_since, self.down_since) = (None, None, None, None);
                (self.is_resumed, self.is_past_known, self.failure) = (true, true, None);
                return;
            }
            Stage::Backoff { .. } | Stage::Resting { .. } => {
                self.open_since = None;
                let is_failing = FlowCondition::of(Desired::Run, State::Waiting, local.reason.as_ref()).is_failing();
                if let Some(code) = local.reason.as_ref().map(|reason| reason.code).filter(|_| is_failing) {
                    self.failure = self.failure.filter(|(known, _)| *known == code).or(Some((code, now)));
                }
            }
            Stage::Idle | Stage::Queued | Stage::Halting { .. } | Stage::Committing { .. } => self.open_since = None,
        }
        if self.open_since.is_none() && self.started.is_some() {
            self.down_since.get_or_insert(now.into());
        }
    }

    /// Notes the results of a run that has ended, which had this fencing token and origin.
    pub fn run_ended(&mut self, now: Moment, token: Token, origin: u64, run: RunFacts) {
        if self.token.is_some_and(|known| known > token && !known.same_owner(token)) {
            return;
        }
        self.adopt(token);
        self.adopt_origin(origin);
        self.started.get_or_insert(now.into());
        // A memory that was recreated has not seen the source being opened.
        self.first_opened = self.first_opened.or(run.last_record);
        self.is_position_final &= !run.has_claimed;
        self.note_run(RunFacts { has_claimed: run.has_claimed && origin == self.origin, ..run });
    }

    /// Notes what the current run has found so far.
    pub fn note_run(&mut self, run: RunFacts) {
        self.last_record = self.last_record.max(run.last_record);
        if run.has_claimed {
            // The gauge of a run may be read once more after the run has ended.
            self.is_position_final = run.is_final || self.is_position_final && self.position == run.position;
            (self.is_position_known, self.position) = (true, run.position);
        }
    }

    /// Adds what the gap ledger knows. Returns true if the servers should learn of it.
    pub fn note_ledger(&mut self, ledger: LedgerFacts) -> bool {
        if std::mem::replace(&mut self.is_past_known, true) {
            return false;
        }
        self.last_commit = ledger.last_commit;
        match ledger.open_gap {
            Some((GapKind::Stopped, _)) => self.is_resumed = true,
            // The ledger starts a gap no earlier than the resume that preceded it.
            Some((GapKind::Failure | GapKind::Planned, start)) if !self.is_resumed => {
                self.started = earliest(self.started, Some(start));
                self.down_since = earliest(self.down_since, Some(start));
                return true;
            }
            Some((GapKind::Failure | GapKind::Planned, _)) | None => (),
        }
        self.last_commit.is_some()
    }

    /// Returns true if the memory still waits for [`HolderMemory::note_ledger`].
    pub fn needs_ledger(&self) -> bool {
        !self.is_past_known
    }

    /// Returns true if the current run knows everything that is worth remembering, so that a healthy flow needs no
    /// memory. `run_has_record` says whether that run has received a record.
    pub fn is_redundant(&self, now: Moment, run_has_record: bool) -> bool {
        run_has_record && self.has_recovered(now) && self.origin == 0
    }

    /// Returns the time since which this holder has been waiting for a record, once it has opened the source.
    pub fn silent_since(&self) -> Option<Moment> {
        self.first_opened.max(self.last_record)
    }

    /// Returns when this holder last received a record.
    pub fn last_record(&self) -> Option<Moment> {
        self.last_record
    }

    /// Returns the position that the sink has stored.
    pub fn position(&self) -> Option<&str> {
        self.position.as_deref()
    }

    /// Returns the facts to send to the servers, or `None` if the flow has no fencing token yet.
    pub fn facts(&self, now: Moment, flow: &FlowId) -> Option<HolderFacts> {
        let milliseconds = |age: Duration| age.as_millis() as u64;
        let age = |time: Option<PastMoment>| time.map(|time| milliseconds(time.age(now)));
        let failure = self.failure.filter(|_| !self.has_recovered(now));
        Some(HolderFacts {
            flow: flow.clone(),
            token: self.token?,
            started_ms: age(self.started),
            is_resumed: self.is_resumed,
            last_record_ms: self.last_record.map(|at| milliseconds(now.since(at))),
            last_commit_ms: age(self.last_commit),
            down_ms: age(self.down_since.filter(|_| !self.has_recovered(now))),
            failure: failure.map(|(code, since)| (code.as_str().into(), milliseconds(now.since(since)))),
            origin: self.is_position_known.then_some(self.origin),
            position: self.position.clone(),
            replaced: self.replaced.clone(),
        })
    }

    fn has_recovered(&self, now: Moment) -> bool {
        self.open_since.is_some_and(|since| now.since(since) >= RECOVERY_PERIOD)
    }

    fn end_outage_if_recovered(&mut self, now: Moment) {
        if self.has_recovered(now) {
            (self.down_since, self.failure, self.replaced, self.is_past_known) = (None, None, None, true);
        }
    }

    /// Starts from scratch under a new assignment, because another node may have run the flow in between.
    fn adopt(&mut self, token: Token) {
        if self.token.is_some_and(|known| !known.same_owner(token)) {
            *self = HolderMemory::default();
        }
        self.token = self.token.max(Some(token));
    }

    /// Moves a position that `--from-start` or a seek has discarded to `replaced`.
    fn adopt_origin(&mut self, origin: u64) {
        if origin > self.origin {
            let position = self.position.take().filter(|_| self.is_position_final);
            self.replaced = Some(Box::new(ReplacedPosition { origin, position }));
            (self.origin, self.is_position_known, self.is_position_final) = (origin, false, false);
        }
    }
}
