//! The sink's tables, the view `tenure_flow_progress` and the advisory locks.

use super::{
    FLOWS,
    scope::Owner,
    table::{Interruption, Table, TransactionId},
};

/// A flow's last batch.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Progress {
    pub(super) seq: u8,
    pub(super) nonce: u8,
    /// The number of the last record.
    pub(super) position: Option<u8>,
}

impl Progress {
    /// Returns the progress after `next`, which may have no position of its own.
    pub(super) fn followed_by(self, next: Progress) -> Progress {
        Progress { position: next.position.or(self.position), ..next }
    }
}

/// A row of `tenure_flow_fence` or of `tenure_flow_progress`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Fence {
    pub(super) owner: Owner,
    pub(super) origin: u8,
    pub(super) progress: Progress,
}

/// A batch, which has at most one record.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Batch {
    pub(super) flow: usize,
    /// The index of the claim after which the batch was read.
    pub(super) claim: u8,
    pub(super) seq: u8,
    pub(super) record: Option<u8>,
}

/// A row of `tenure_packed_slots`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct SlotRow {
    pub(super) flow: usize,
    pub(super) revoked_after: Option<u8>,
}

/// The arrays in a row of `tenure_packed_entries`, as pairs of a slot and its entry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct EntryRow(pub(super) [Option<(u8, Progress)>; FLOWS]);

impl EntryRow {
    pub(super) fn of(self, slot: u8) -> Option<Progress> {
        self.0.into_iter().flatten().find(|(number, _)| *number == slot).map(|(_, progress)| progress)
    }

    /// Returns whether the row marks the point up to which its bucket has been folded.
    pub(super) fn is_mark(self) -> bool {
        self == EntryRow::default()
    }
}

/// What a flow has really stored. The SQL never reads this.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Stored {
    pub(super) batches: Vec<Batch>,
    /// The progress according to the batches. A seek discards its position.
    pub(super) progress: Progress,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Database {
    pub(super) fences: Table<usize, Fence>,
    /// The key is the writer and the transaction's number.
    pub(super) writers: Table<(u8, u8), ()>,
    /// The key is the writer and the slot.
    pub(super) slots: Table<(u8, u8), SlotRow>,
    /// The key is the writer, the bucket and the transaction's number.
    pub(super) entries: Table<(u8, u8, u8), EntryRow>,
    pub(super) stored: [Stored; FLOWS],
    /// Whether the fence table has a trigger that prevents packed commits.
    pub(super) has_other_trigger: bool,
    /// The writer, the transaction that has locked it, and the mode. The list is sorted.
    advisory_locks: Vec<(u8, TransactionId, LockMode)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum LockMode {
    Shared,
    Exclusive,
}

impl Database {
    pub(super) fn new() -> Database {
        Database {
            fences: Table::with((0..FLOWS).map(|flow| (flow, Fence::default()))),
            writers: Table::default(),
            slots: Table::default(),
            entries: Table::default(),
            stored: Default::default(),
            has_other_trigger: false,
            advisory_locks: Vec::new(),
        }
    }

    pub(super) fn fence(&self, reader: TransactionId, flow: usize) -> Fence {
        self.fences.get(reader, flow).expect("fences are never deleted")
    }

    /// Returns the writer and the number of the flow's slot, unless it is revoked.
    pub(super) fn slot(&self, reader: TransactionId, flow: usize) -> Option<(u8, u8)> {
        self.slots.scan(reader).find(|(_, row)| row.flow == flow && row.revoked_after.is_none()).map(|(key, _)| key)
    }

    /// Returns the flow's row of the view `tenure_flow_progress`.
    pub(super) fn view(&self, reader: TransactionId, flow: usize, buckets: u8) -> Fence {
        let fence = self.fence(reader, flow);
        let latest = self.slot(reader, flow).and_then(|(writer, slot)| {
            let mut rows = self.entries.scan(reader).filter(|((w, b, _), _)| (*w, *b) == (writer, slot % buckets));
            rows.rfind(|(_, row)| row.is_mark() || row.of(slot).is_some())?.1.of(slot)
        });
        match latest.filter(|entry| entry.seq > fence.progress.seq) {
            Some(entry) => Fence { progress: fence.progress.followed_by(entry), ..fence },
            None => fence,
        }
    }

    pub(super) fn lock_writer(&mut self, me: TransactionId, writer: u8, mode: LockMode) -> Result<(), Interruption> {
        for &(locked, holder, held) in &self.advisory_locks {
            if locked == writer && holder != me && mode.max(held) == LockMode::Exclusive {
                return Err(Interruption::Blocked(holder));
            }
        }
        if let Err(at) = self.advisory_locks.binary_search(&(writer, me, mode)) {
            self.advisory_locks.insert(at, (writer, me, mode));
        }
        Ok(())
    }

    /// Commits or rolls back a transaction's changes to Tenure's tables, and releases its locks.
    pub(super) fn end(&mut self, me: TransactionId, commits: bool) {
        self.fences.end(me, commits);
        self.writers.end(me, commits);
        self.slots.end(me, commits);
        self.entries.end(me, commits);
        self.advisory_locks.retain(|(_, holder, _)| *holder != me);
    }
}
