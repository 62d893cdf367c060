//! The state of the model, and the steps that change it.

use std::{fmt, sync::Arc};

use super::{
    FLOWS, NODES, PackedProtocol,
    database::{Database, Progress},
    event::{Event, Events},
    mutation::Mutation,
    node::{Node, Pending, Pipeline},
    scope::Job,
    table::{SqlError, TransactionId},
    transaction::{Outcome, Statement, Transaction},
};

/// The sets of flows that a transaction can contain.
const FLOW_SETS: [[bool; FLOWS]; 3] = [[true, false], [false, true], [true, true]];

/// The state of the database and the nodes.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct PackedWorld {
    pub(super) database: Database,
    /// Sorted by ID.
    open: Vec<Transaction>,
    nodes: [Node; NODES],
    /// The state to which the database can return.
    backup: Option<Arc<Database>>,
    /// One bit for each claim that has started.
    started_claims: u8,
    started_jobs: u8,
    lost_responses: u8,
    restores: u8,
    trigger_changes: u8,
    /// What happened in the last step.
    pub(super) events: Events,
}

/// One step of a node, a transaction or the database.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct PackedStep(Action);

#[derive(Clone, Copy, PartialEq, Debug)]
enum Action {
    Claim(u8),
    /// A node that stops waiting for a response later can do nothing that it could not do if it stopped immediately.
    Write {
        node: usize,
        flows: [bool; FLOWS],
        loses_response: bool,
    },
    ReadProgress(usize),
    DropBatch {
        node: usize,
        flow: usize,
    },
    StartJob(Statement),
    Run(TransactionId),
    BackUp,
    Restore,
    ChangeTrigger,
}

impl fmt::Display for PackedStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Action::Claim(claim) => write!(f, "Claim({claim}) starts"),
            Action::Write { node, flows, loses_response } => {
                let flows: Vec<_> = (0..FLOWS).filter(|&flow| flows[flow]).collect();
                let lost = if loses_response { ", and gets no response" } else { "" };
                write!(f, "n{node} sends the batches of the flows {flows:?}{lost}")
            }
            Action::ReadProgress(node) => write!(f, "n{node} reads the progress of its pending batches"),
            Action::DropBatch { node, flow } => write!(f, "n{node} drops the withdrawn batch of flow {flow}"),
            Action::StartJob(statement) => write!(f, "a job starts with {statement:?}"),
            Action::Run(id) => write!(f, "{id:?} continues"),
            Action::BackUp => f.write_str("the standby receives its last commit"),
            Action::Restore => f.write_str("the standby takes over"),
            Action::ChangeTrigger => f.write_str("another trigger is created or dropped"),
        }
    }
}

impl PackedWorld {
    /// Returns the state after the first claim and the scope's first writes.
    pub(super) fn new(protocol: &PackedProtocol) -> PackedWorld {
        let mut world = PackedWorld {
            database: Database::new(),
            open: Vec::new(),
            nodes: [0, 1].map(Node::new),
            backup: None,
            started_claims: 0,
            started_jobs: 0,
            lost_responses: 0,
            restores: 0,
            trigger_changes: 0,
            events: Events::default(),
        };
        let write = |&flows| Action::Write { node: 0, flows, loses_response: false };
        for action in [Action::Claim(0)].into_iter().chain(protocol.bounds.first_writes.iter().map(write)) {
            world.take(protocol, PackedStep(action)).expect("the scope's first writes are possible");
            while let Some(transaction) = world.open.first() {
                world.run(protocol, transaction.id).expect("a transaction that runs alone is not blocked");
            }
        }
        world
    }

    /// Describes a step that is about to be taken.
    pub(super) fn describe(&self, step: PackedStep) -> String {
        match self.open.iter().find(|it| step.0 == Action::Run(it.id)).map(Transaction::next_statement) {
            Some(Some(statement)) => format!("{step} with {statement:?}"),
            Some(None) => format!("{step} with COMMIT"),
            None => step.to_string(),
        }
    }

    pub(super) fn add_steps(&self, protocol: &PackedProtocol, steps: &mut Vec<PackedStep>) {
        let mut allow = |action, is_possible: bool| steps.extend(is_possible.then_some(PackedStep(action)));
        let bounds = &protocol.bounds;
        self.open.iter().for_each(|transaction| allow(Action::Run(transaction.id), true));
        for (index, node) in self.nodes.iter().enumerate() {
            // Each node makes its claims in order.
            let is_next = |&at: &u8| self.started_claims & 1 << at == 0 && bounds.claim(at).node() == index;
            if let Some(claim) = (0..bounds.claims.len() as u8).find(is_next) {
                allow(Action::Claim(claim), true);
            }
            if node.is_waiting {
                continue;
            }
            let has_batch = [0, 1].map(|flow| node.next_batch(protocol, flow).is_some());
            for flows in FLOW_SETS.into_iter().filter(|flows| (0..FLOWS).all(|flow| has_batch[flow] || !flows[flow])) {
                let write = |loses_response| Action::Write { node: index, flows, loses_response };
                allow(write(false), true);
                allow(write(true), self.lost_responses < bounds.lost_responses);
            }
            allow(Action::ReadProgress(index), node.pending.iter().any(Option::is_some));
            (0..FLOWS).for_each(|flow| allow(Action::DropBatch { node: index, flow }, node.has_withdrawn(flow)));
        }
        if let Some(job) = bounds.jobs.get(usize::from(self.started_jobs)) {
            for ((writer, _), ()) in self.database.writers.scan(TransactionId::Query) {
                allow(Action::StartJob(Statement::FindIdle { writer }), *job == Job::Retire);
                for bucket in (0..bounds.buckets).filter(|_| *job == Job::Fold) {
                    let mut rows = self.database.entries.scan(TransactionId::Query);
                    let has_rows = rows.any(|((w, b, _), _)| (w, b) == (writer, bucket));
                    allow(Action::StartJob(Statement::FindHigh { writer, bucket }), has_rows);
                }
            }
        }
        allow(Action::BackUp, self.backup.is_none() && self.restores < bounds.restores);
        allow(Action::Restore, self.backup.is_some());
        allow(Action::ChangeTrigger, self.trigger_changes < bounds.trigger_changes);
    }

    /// Takes a step that [`Self::add_steps`] has allowed. Returns `None` if it turns out to be impossible.
    pub(super) fn take(&mut self, protocol: &PackedProtocol, PackedStep(action): PackedStep) -> Option<()> {
        self.events = Events::default();
        match action {
            Action::Claim(claim) => {
                self.started_claims |= 1 << claim;
                let planned = protocol.bounds.claim(claim);
                let statements = planned.flows().map(|flow| {
                    self.nodes[planned.node()].pipelines[flow] = Pipeline::Claiming { claim };
                    match protocol.has(Mutation::TriggerUsesOldSnapshot) {
                        true => Statement::FindSlotEarly { claim, flow },
                        false => Statement::Claim { claim, flow, fires_trigger: true },
                    }
                });
                let transaction = Transaction::new(TransactionId::Claim(claim), statements.collect(), Vec::new());
                self.begin(transaction);
                // A claim that is blocked immediately may as well start later.
                self.run(protocol, TransactionId::Claim(claim))?;
            }
            Action::Write { node, flows, loses_response } => {
                let transaction = self.nodes[node].send(protocol, flows)?;
                if loses_response {
                    self.lost_responses += 1;
                    self.nodes[node].on_lost_response(protocol, &transaction);
                }
                self.begin(transaction);
            }
            Action::ReadProgress(node) => self.read_progress(protocol, node),
            Action::DropBatch { node, flow } => self.nodes[node].pending[flow] = None,
            Action::StartJob(statement) => {
                let id = TransactionId::Job(self.started_jobs);
                self.started_jobs += 1;
                self.begin(Transaction::new(id, vec![statement], Vec::new()));
                self.run(protocol, id)?;
            }
            Action::Run(id) => self.run(protocol, id)?,
            Action::BackUp => {
                let mut backup = self.database.clone();
                self.open.iter().for_each(|transaction| backup.end(transaction.id, false));
                self.backup = Some(Arc::new(backup));
            }
            Action::Restore => {
                (self.database, self.restores) = (Arc::unwrap_or_clone(self.backup.take()?), self.restores + 1);
                for transaction in std::mem::take(&mut self.open) {
                    if let Some(node) = self.nodes.iter_mut().find(|node| node.awaits(transaction.id)) {
                        node.on_lost_response(protocol, &transaction);
                    }
                }
            }
            Action::ChangeTrigger => {
                self.trigger_changes += 1;
                self.database.has_other_trigger ^= true;
            }
        }
        Some(())
    }

    fn begin(&mut self, transaction: Transaction) {
        let at = self.open.partition_point(|other| other.id < transaction.id);
        self.open.insert(at, transaction);
    }

    /// Takes one step of a transaction. Returns `None` if it has to wait.
    fn run(&mut self, protocol: &PackedProtocol, id: TransactionId) -> Option<()> {
        let at = self.open.iter().position(|transaction| transaction.id == id)?;
        let error = match self.open[at].step(protocol, &mut self.database, &mut self.events) {
            Outcome::Running => return Some(()),
            Outcome::Complete => {
                let transaction = self.open.remove(at);
                self.commit(protocol, &transaction);
                return Some(());
            }
            Outcome::Failed(error) => error,
            Outcome::Blocked(holder) if self.waits_for(protocol, holder, id) => SqlError::Deadlock,
            Outcome::Blocked(_) => return None,
        };
        self.open.remove(at);
        self.database.end(id, false);
        self.events.record_if(error == SqlError::Deadlock, Event::Deadlock);
        self.events.record_if(error == SqlError::DuplicateKey, Event::DuplicateKey);
        match self.nodes.iter_mut().find(|node| node.awaits(id)) {
            Some(node) => node.on_error(protocol, error, &mut self.events),
            None => self.events.record_if(error == SqlError::WriterUnusable, Event::UnansweredWriteRejected),
        }
        Some(())
    }

    /// Returns whether `waiter` is blocked by `holder`, directly or through other transactions.
    fn waits_for(&self, protocol: &PackedProtocol, waiter: TransactionId, holder: TransactionId) -> bool {
        let blocker = |id: &TransactionId| {
            let mut transaction = self.open.iter().find(|transaction| transaction.id == *id)?.clone();
            match transaction.step(protocol, &mut self.database.clone(), &mut Events::default()) {
                Outcome::Blocked(blocker) => Some(blocker),
                Outcome::Running | Outcome::Failed(_) | Outcome::Complete => None,
            }
        };
        std::iter::successors(Some(waiter), blocker).take(self.open.len()).any(|id| id == holder)
    }

    /// Commits a transaction, checks it against what is really stored, and delivers its response.
    fn commit(&mut self, protocol: &PackedProtocol, transaction: &Transaction) {
        let PackedWorld { database, events, nodes, .. } = self;
        match transaction.id {
            TransactionId::Claim(claim) => {
                let planned = protocol.bounds.claim(claim);
                for flow in planned.flows() {
                    let (old, new) = (database.fence(TransactionId::Query, flow), database.fence(transaction.id, flow));
                    let (is_claimed, stored) = (new.owner == planned.owner, &mut database.stored[flow].progress);
                    stored.position.take_if(|_| new.origin > old.origin);
                    events.record_if(is_claimed && new.progress != *stored, Event::WrongClaimResult);
                    let pipeline = &mut nodes[planned.node()].pipelines[flow];
                    if *pipeline == (Pipeline::Claiming { claim }) {
                        let (Progress { seq, position, .. }, batches_left) = (new.progress, planned.batches_of(flow));
                        let running = Pipeline::Running { claim, seq, position, batches_left };
                        *pipeline = if is_claimed && batches_left > 0 { running } else { Pipeline::Stopped };
                    }
                }
            }
            TransactionId::Write(nonce) => {
                events.record_if(transaction.is_reported_fenced, Event::FencedBatchStored);
                for &batch in &transaction.batches {
                    let owner = database.fence(TransactionId::Query, batch.flow).owner;
                    events.record_if(owner != protocol.bounds.claim(batch.claim).owner, Event::SupersededWrite);
                    let stored = &mut database.stored[batch.flow];
                    let is_next = batch.record.is_none_or(|record| record == stored.progress.position.unwrap_or(0) + 1);
                    events.record_if(!is_next || batch.seq != stored.progress.seq + 1, Event::RecordOutOfOrder);
                    let next = Progress { seq: batch.seq, nonce, position: batch.record };
                    stored.progress = stored.progress.followed_by(next);
                    stored.batches.push(batch);
                }
                if let Some(node) = nodes.iter_mut().find(|node| node.awaits(transaction.id)) {
                    node.on_commit(protocol, transaction);
                }
            }
            TransactionId::Job(_) | TransactionId::Query => {}
        }
        database.end(transaction.id, true);
    }

    /// Reads the progress of a node's pending batches in one snapshot. A nonce in any row confirms a whole attempt.
    fn read_progress(&mut self, protocol: &PackedProtocol, node: usize) {
        let (PackedWorld { database, events, nodes, open, .. }, bounds) = (self, &protocol.bounds);
        let read = |pending: Pending| {
            let (batch, reader) = (pending.batch, TransactionId::Query);
            match bounds.packs(batch) && !protocol.has(Mutation::CommitterReadsFence) {
                true => (pending, database.view(reader, batch.flow, bounds.buckets)),
                false => (pending, database.fence(reader, batch.flow)),
            }
        };
        let rows: Vec<_> = nodes[node].pending.into_iter().flatten().map(read).collect();
        let nonces = rows.iter().fold(0, |nonces, (_, row)| nonces | 1 << row.progress.nonce);
        for (Pending { batch, unconfirmed }, row) in rows {
            let is_assumed = protocol.has(Mutation::SeqConfirmsBatch) && row.progress.seq == batch.seq;
            if unconfirmed & nonces != 0 || is_assumed {
                let is_stored = database.stored[batch.flow].batches.contains(&batch);
                events.record(if is_stored { Event::ConfirmedByNonce } else { Event::MissingBatchConfirmed });
                nodes[node].report(batch.flow, true);
            } else if !bounds.follows(batch, row) {
                events.record_if(row.progress.seq + 1 < batch.seq, Event::FencedAfterLostCommit);
                for transaction in open.iter_mut().filter(|transaction| transaction.batches.contains(&batch)) {
                    transaction.is_reported_fenced = true;
                    events.record(Event::FencedWhileUnanswered);
                }
                nodes[node].report(batch.flow, false);
            }
        }
    }
}
