//! The tables of packed commits, and the effects of their trigger and their function. See [`tenure_flow_rules::packing`].
//!
//! A fence row here is a row of the view `tenure_flow_progress`, so folding is not simulated. A transaction locks the
//! rows of its flows, in place of the writer's advisory lock.

use std::sync::{Arc, Mutex};

use tenure_document::id::FlowId;

use crate::time::Time;

/// The place of a flow in a writer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Slot {
    /// The writer's ID.
    pub writer: u64,
    /// The slot's number in that writer.
    pub number: u64,
}

/// How one flow's batch is recorded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recording {
    /// The batch checks and advances its fence.
    Fence,
    /// The same, and the flow gets this slot.
    Join(Slot),
    /// The batch only adds an entry for this slot. Its fence is not checked.
    Entry(Slot),
}

/// A transaction of a writer.
#[derive(Clone, Debug)]
pub struct PackedTransaction {
    /// The writer's ID.
    pub writer: u64,
    /// The transaction's number in that writer, from 1.
    pub number: u64,
    /// Receives the slots that were revoked since the previous transaction, when this one is committed.
    pub revoked: Arc<Mutex<Vec<(FlowId, u64)>>>,
}

/// Both lists are in the order of their commits, so that a failover can truncate them.
#[derive(Default)]
pub(super) struct PackedTables {
    /// The writer and the number of each transaction.
    transactions: Vec<(Time, u64, u64)>,
    /// Each revoked slot, with the number of its writer's last transaction at that time.
    revoked: Vec<(Time, FlowId, Slot, u64)>,
}

impl PackedTables {
    fn last_number(&self, writer: u64) -> u64 {
        self.transactions.iter().rfind(|(_, other, _)| *other == writer).map_or(0, |(.., number)| *number)
    }

    fn revoked_before(&self, transaction: &PackedTransaction) -> impl Iterator<Item = (&FlowId, Slot)> {
        let previous = (transaction.writer, transaction.number - 1);
        let recent = self.revoked.iter().filter(move |(.., slot, after)| (slot.writer, *after) == previous);
        recent.map(|(_, flow, slot, _)| (flow, *slot))
    }

    pub(super) fn revoke(&mut self, now: Time, flow: &FlowId, slot: Slot) {
        self.revoked.push((now, flow.clone(), slot, self.last_number(slot.writer)));
    }

    /// True if the transaction follows the writer's previous one, and has no entry for a slot that was revoked since.
    pub(super) fn allows(&self, transaction: &PackedTransaction, recordings: &[Recording]) -> bool {
        self.last_number(transaction.writer) + 1 == transaction.number
            && self.revoked_before(transaction).all(|(_, slot)| !recordings.contains(&Recording::Entry(slot)))
    }

    /// Records the transaction, and returns the slots that were revoked since the previous one.
    pub(super) fn commit(&mut self, now: Time, transaction: &PackedTransaction) -> Vec<(FlowId, u64)> {
        self.transactions.push((now, transaction.writer, transaction.number));
        self.revoked_before(transaction).map(|(flow, slot)| (flow.clone(), slot.number)).collect()
    }

    /// Forgets what was committed after `cutoff`.
    pub(super) fn rewind(&mut self, cutoff: Time) {
        self.transactions.retain(|(at, ..)| *at <= cutoff);
        self.revoked.retain(|(at, ..)| *at <= cutoff);
    }
}
