//! A node's pipelines and its committer, with the real [`Packer`].

use std::sync::{Arc, LazyLock};

use tenure_document::{id::FlowId, moment::Moment};
use tenure_flow_rules::packing::{PackedBatch, Packer};

use super::{
    FLOWS, NODES, PackedProtocol,
    database::{Batch, EntryRow, LockMode, Progress},
    event::{Event, Events},
    mutation::Mutation,
    table::{SqlError, TransactionId},
    transaction::{Statement, Transaction},
};

static FLOW_IDS: LazyLock<[FlowId; FLOWS]> =
    LazyLock::new(|| ["a", "b"].map(|id| FlowId::new(id).expect("a valid flow ID")));
/// The text of each record's position.
const POSITIONS: [&str; 10] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Pipeline {
    Stopped,
    Claiming { claim: u8 },
    Running { claim: u8, seq: u8, position: Option<u8>, batches_left: u8 },
}

/// A batch that has no result yet. It stays in the committer if its pipeline ends.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Pending {
    pub(super) batch: Batch,
    /// One bit for the nonce of each attempt whose outcome is unknown.
    pub(super) unconfirmed: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Node {
    index: u8,
    packer: Arc<Packer>,
    /// The nonce of the current or next attempt. That of a failed attempt is used again, because it has left no trace.
    nonce: u8,
    /// Whether the node holds its mutex, and waits for a response.
    pub(super) is_waiting: bool,
    /// Whether a transaction has failed with `TN002` since the last commit.
    has_unusable_writer: bool,
    pub(super) pipelines: [Pipeline; FLOWS],
    pub(super) pending: [Option<Pending>; FLOWS],
}

/// Returns `None` if the batch's flow does not pack its commits.
fn packed_batch(protocol: &PackedProtocol, batch: Batch) -> Option<PackedBatch<'static>> {
    let (owner, position) = (protocol.bounds.claim(batch.claim).owner, batch.record.map(|it| POSITIONS[it as usize]));
    let (flow, token, holder) = (&FLOW_IDS[batch.flow], owner.token(), owner.holder());
    protocol.bounds.packs(batch).then_some(PackedBatch { flow, token, holder, seq: batch.seq.into(), position })
}

impl Node {
    /// Writer IDs and nonces increase in steps of [`NODES`], so that no two nodes share one.
    pub(super) fn new(index: u8) -> Node {
        Node {
            index,
            packer: Arc::new(Packer::new(index.into(), Moment(0))),
            nonce: index + NODES as u8,
            is_waiting: false,
            has_unusable_writer: false,
            pipelines: [Pipeline::Stopped; FLOWS],
            pending: [None; FLOWS],
        }
    }

    pub(super) fn awaits(&self, id: TransactionId) -> bool {
        self.is_waiting && id == TransactionId::Write(self.nonce)
    }

    /// Returns the batch that the flow would write next.
    pub(super) fn next_batch(&self, protocol: &PackedProtocol, flow: usize) -> Option<Batch> {
        match (self.pending[flow], self.pipelines[flow]) {
            (Some(pending), _) => Some(pending.batch),
            (None, Pipeline::Running { claim, seq, position, batches_left: 1.. }) => {
                let record = (protocol.bounds.empty_batch != Some(seq + 1)).then_some(position.unwrap_or(0) + 1);
                Some(Batch { flow, claim, seq: seq + 1, record })
            }
            (None, _) => None,
        }
    }

    /// Returns whether the pipeline that submitted the flow's pending batch has ended.
    pub(super) fn has_withdrawn(&self, flow: usize) -> bool {
        let is_current =
            |it: Pending| matches!(self.pipelines[flow], Pipeline::Running { claim, .. } if claim == it.batch.claim);
        self.pending[flow].is_some_and(|pending| !is_current(pending))
    }

    /// Starts a transaction with the next batches of `flows`. Returns `None` if one of the flows has no batch.
    pub(super) fn send(&mut self, protocol: &PackedProtocol, flows: [bool; FLOWS]) -> Option<Transaction> {
        let batches = (0..FLOWS).filter(|&flow| flows[flow]).map(|flow| self.next_batch(protocol, flow));
        let batches: Vec<Batch> = batches.collect::<Option<_>>()?;
        let mut is_packed = batches.iter().any(|&batch| protocol.bounds.packs(batch));
        for &batch in &batches {
            let pending = self.pending[batch.flow].get_or_insert(Pending { batch, unconfirmed: 0 });
            is_packed &= pending.unconfirmed == 0 || !protocol.has(Mutation::RetryIsOrdinary);
        }
        self.is_waiting = true;
        let statements = match is_packed {
            true => self.packed_statements(protocol, &batches),
            false => batches.iter().map(|&batch| Statement::Advance { batch, nonce: self.nonce }).collect(),
        };
        Some(Transaction::new(TransactionId::Write(self.nonce), statements, batches))
    }

    fn packed_statements(&self, protocol: &PackedProtocol, batches: &[Batch]) -> Vec<Statement> {
        let (packer, nonce, buckets) = (&self.packer, self.nonce, protocol.bounds.buckets);
        let (writer, number, first_slot) =
            (packer.writer() as u8, packer.next_number() as u8, packer.next_slot() as u8);
        let (mut statements, mut joining) = (Vec::new(), [false; FLOWS]);
        let mut rows = vec![EntryRow::default(); buckets.into()];
        for &batch in batches {
            if let Some(entry) = packed_batch(protocol, batch).and_then(|it| packer.entry(&it)) {
                let position = match protocol.has(Mutation::EntryOmitsPosition) {
                    true => batch.record,
                    false => entry.position.map(|text| text.parse().expect("a number")),
                };
                let (slot, progress) = (entry.slot as u8, Progress { seq: entry.seq as u8, nonce, position });
                rows[usize::from(slot % buckets)].0[batch.flow] = Some((slot, progress));
            } else {
                joining[batch.flow] = protocol.bounds.packs(batch);
                statements.push(Statement::Advance { batch, nonce });
            }
        }
        if joining.contains(&true) && !protocol.has(Mutation::JoinKeepsSlot) {
            statements.insert(0, Statement::FindHeldFences { node: self.index, joining });
        }
        let rows = rows.into_iter().zip(0..).filter(|(row, _)| !row.is_mark());
        statements.extend(rows.map(|(row, bucket)| Statement::InsertEntries { writer, bucket, number, row }));
        statements.extend([
            Statement::LockWriter { writer, mode: LockMode::Exclusive },
            Statement::DeletePrevious { writer, number },
            Statement::InsertWriter { writer, number },
            Statement::DeleteRevoked { writer, number },
            Statement::GiveSlots { writer, number, joining, first_slot },
        ]);
        statements
    }

    pub(super) fn on_commit(&mut self, protocol: &PackedProtocol, transaction: &Transaction) {
        if let Some(response) = &transaction.response {
            let revoked = response.revoked.iter().filter(|_| !protocol.has(Mutation::RevokedSlotIsKept));
            let revoked: Vec<_> = revoked.map(|&(flow, slot)| (FLOW_IDS[flow].clone(), slot.into())).collect();
            let batches = transaction.batches.iter().filter_map(|&batch| packed_batch(protocol, batch));
            Arc::make_mut(&mut self.packer).committed(Moment(0), batches, &revoked, response.has_given_slots);
            self.has_unusable_writer = false;
        }
        (self.is_waiting, self.nonce) = (false, self.nonce + NODES as u8);
        transaction.batches.iter().for_each(|batch| self.report(batch.flow, true));
    }

    pub(super) fn on_error(&mut self, protocol: &PackedProtocol, error: SqlError, events: &mut Events) {
        self.is_waiting = false;
        if error == SqlError::WriterUnusable {
            events.record_if(std::mem::replace(&mut self.has_unusable_writer, true), Event::WriterUnusableTwice);
            if !protocol.has(Mutation::WriterSurvivesError) {
                self.abandon_writer();
            }
        }
    }

    pub(super) fn on_lost_response(&mut self, protocol: &PackedProtocol, transaction: &Transaction) {
        for batch in &transaction.batches {
            self.pending[batch.flow].as_mut().expect("a batch in a transaction is pending").unconfirmed |=
                1 << self.nonce;
        }
        (self.is_waiting, self.nonce) = (false, self.nonce + NODES as u8);
        let is_packed = transaction.batches.iter().any(|&batch| protocol.bounds.packs(batch));
        if is_packed && !protocol.has(Mutation::WriterSurvivesLoss) {
            self.abandon_writer();
        }
    }

    fn abandon_writer(&mut self) {
        self.packer = Arc::new(Packer::new(self.packer.writer() + NODES as u64, Moment(0)));
    }

    /// Reports the flow's pending batch as committed or as fenced.
    pub(super) fn report(&mut self, flow: usize, is_committed: bool) {
        let has_withdrawn = self.has_withdrawn(flow);
        if let Some(Pending { batch, .. }) = self.pending[flow].take()
            && let Pipeline::Running { claim, position, batches_left, .. } = self.pipelines[flow]
            && !has_withdrawn
        {
            let (seq, position, batches_left) = (batch.seq, batch.record.or(position), batches_left - 1);
            let continues = is_committed && batches_left > 0;
            self.pipelines[flow] =
                if continues { Pipeline::Running { claim, seq, position, batches_left } } else { Pipeline::Stopped };
        }
    }
}
