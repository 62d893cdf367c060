//! Packed commits, which store the positions of many flows in a few rows instead of updating one fence for each flow.
//!
//! A *writer* is a numbered series of transactions from one node to one database. A flow *joins* a writer with an
//! ordinary commit, which checks and advances its fence, and gives it a *slot*. From then on, each of its batches only
//! adds an *entry* with the slot, the batch's sequence number and the position. The fence and the latest entry together
//! are the flow's progress. The entries are regularly *folded* into the fences, and deleted.
//!
//! Four rules take the place of the lock on the fence:
//!
//! 1. Whatever claims a fence first waits for the writer's transaction in progress. It then *revokes* the flow's slot,
//!    and moves the latest entry into the fence. A trigger does this, so the rule holds for every role and release.
//! 2. A transaction fails if it has an entry for a slot that was revoked since the previous transaction. Otherwise it
//!    returns those slots, and the writer never uses them again.
//! 3. A transaction fails unless the writer's previous transaction is in the database. This detects a database that has
//!    lost commits, which the sequence number in the fence does for ordinary commits.
//! 4. The node abandons the writer after such a failure, and after a commit whose outcome is unknown. Each flow then
//!    joins a new writer. It revokes its own slot first, so the unknown commit is either in the fence or can never
//!    succeed.
//!
//! `sim/model` checks these rules, and `crates/sinks/src/postgres/packed` has their SQL.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{Hash, Hasher},
    time::Duration,
};

use compact_str::CompactString;
use foldhash::fast::FixedState;
use tenure_document::{
    id::FlowId,
    moment::Moment,
    token::{Holder, Token},
};

/// The number of rows over which a transaction spreads its entries. A search for one slot reads only one of them. The
/// SQL contains the same number.
pub const BUCKETS: u64 = 16;
/// The interval at which each bucket is folded, and so the usual limit for how far a fence lags behind.
pub const FOLD_INTERVAL: Duration = Duration::from_secs(30);
/// How long a writer must be idle before any node may fold and delete its rows.
pub const RETIRE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node keeps an idle writer. It is shorter than [`RETIRE_TIMEOUT`], so that no transaction is wasted.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);

/// One flow's batch in a transaction.
#[derive(Clone, Copy, Debug)]
pub struct PackedBatch<'b> {
    /// The flow, which has at most one batch in a transaction.
    pub flow: &'b FlowId,
    /// The fencing token that the batch is written under.
    pub token: Token,
    /// The process that writes the batch.
    pub holder: Holder,
    /// The batch's sequence number.
    pub seq: u64,
    /// The new position, if the batch has one.
    pub position: Option<&'b str>,
}

/// The record of a batch that leaves its fence unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PackedEntry<'e> {
    /// The flow's slot.
    pub slot: u64,
    /// The batch's sequence number.
    pub seq: u64,
    /// The flow's latest position, or `None` if that is still the position in the fence.
    pub position: Option<&'e str>,
}

impl PackedEntry<'_> {
    /// Returns the bucket that holds the entry.
    pub fn bucket(&self) -> u64 {
        self.slot % BUCKETS
    }
}

/// What a node knows about its current writer. It changes only when a transaction is known to have committed.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Packer {
    writer: u64,
    committed: u64,
    committed_at: Moment,
    next_slot: u64,
    slots: Slots,
    /// Whether each bucket has had an entry since it was last folded.
    has_entries: [bool; BUCKETS as usize],
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Slots(HashMap<FlowId, Slot, FixedState>);

/// The model checker needs this to recognise equal states.
impl Hash for Slots {
    fn hash<H: Hasher>(&self, state: &mut H) {
        BTreeMap::from_iter(&self.0).hash(state);
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Slot {
    number: u64,
    token: Token,
    holder: Holder,
    seq: u64,
    position: Option<CompactString>,
}

impl Slot {
    fn is_followed_by(&self, batch: &PackedBatch<'_>) -> bool {
        (self.token, self.holder, self.seq + 1) == (batch.token, batch.holder, batch.seq)
    }
}

impl Packer {
    /// Starts a writer. Its ID must never have been used in the database.
    pub fn new(writer: u64, now: Moment) -> Packer {
        let (slots, has_entries) = Default::default();
        Packer { writer, committed: 0, committed_at: now, next_slot: 0, slots, has_entries }
    }

    /// Returns the writer's ID.
    pub fn writer(&self) -> u64 {
        self.writer
    }

    /// Returns the number of the next transaction. The first is 1.
    pub fn next_number(&self) -> u64 {
        self.committed + 1
    }

    /// Returns the slot of the first flow that joins in the next transaction. The other flows get the following slots.
    pub fn next_slot(&self) -> u64 {
        self.next_slot
    }

    /// Returns whether the writer must be abandoned, because it may soon be retired.
    pub fn is_idle(&self, now: Moment) -> bool {
        now.since(self.committed_at) >= IDLE_TIMEOUT
    }

    /// Returns the entry for a batch, or `None` if its flow must join first.
    pub fn entry<'e>(&'e self, batch: &PackedBatch<'e>) -> Option<PackedEntry<'e>> {
        let slot = self.slots.0.get(batch.flow).filter(|slot| slot.is_followed_by(batch))?;
        Some(PackedEntry { slot: slot.number, seq: batch.seq, position: batch.position.or(slot.position.as_deref()) })
    }

    /// Records a committed transaction. `batches` must be in the order in which the joining flows were listed. `revoked`
    /// are the slots that the transaction returned. `has_given_slots` is false if the database cannot pack commits now.
    pub fn committed<'b>(
        &mut self,
        now: Moment,
        batches: impl Iterator<Item = PackedBatch<'b>>,
        revoked: &[(FlowId, u64)],
        has_given_slots: bool,
    ) {
        (self.committed, self.committed_at) = (self.committed + 1, now);
        for batch in batches {
            if let Some(slot) = self.slots.0.get_mut(batch.flow).filter(|slot| slot.is_followed_by(&batch)) {
                slot.seq = batch.seq;
                if let Some(position) = batch.position {
                    let known = slot.position.get_or_insert_default();
                    known.clear();
                    known.push_str(position);
                }
                self.has_entries[(slot.number % BUCKETS) as usize] = true;
            } else if has_given_slots {
                let PackedBatch { token, holder, seq, .. } = batch;
                self.slots
                    .0
                    .insert(batch.flow.clone(), Slot { number: self.next_slot, token, holder, seq, position: None });
                self.next_slot += 1;
            }
        }
        for (flow, number) in revoked {
            if self.slots.0.get(flow).is_some_and(|slot| slot.number == *number) {
                self.slots.0.remove(flow);
            }
        }
    }

    /// Returns whether a bucket has entries to fold, and records that the caller folds them.
    pub fn take_fold(&mut self, bucket: u64) -> bool {
        std::mem::take(&mut self.has_entries[bucket as usize])
    }

    /// Records that the fold of a bucket has failed, so that it is repeated.
    pub fn retry_fold(&mut self, bucket: u64) {
        self.has_entries[bucket as usize] = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch<'b>(flow: &'b FlowId, epoch: u64, seq: u64, position: Option<&'b str>) -> PackedBatch<'b> {
        PackedBatch { flow, token: Token::first(1, epoch), holder: Holder(1), seq, position }
    }

    fn joined(flows: &[FlowId]) -> Packer {
        let mut packer = Packer::new(7, Moment(0));
        packer.committed(Moment(0), flows.iter().map(|flow| batch(flow, 1, 1, Some("p1"))), &[], true);
        packer
    }

    fn flows() -> [FlowId; 2] {
        ["a", "b"].map(|id| FlowId::new(id).unwrap())
    }

    #[test]
    fn only_the_next_batch_under_the_same_token_gets_an_entry() {
        let [a, b] = flows();
        let packer = joined(std::slice::from_ref(&a));
        assert_eq!(packer.entry(&batch(&a, 1, 2, None)), Some(PackedEntry { slot: 0, seq: 2, position: None }));
        let other_holder = PackedBatch { holder: Holder(2), ..batch(&a, 1, 2, None) };
        for other in [batch(&a, 1, 1, None), batch(&a, 1, 3, None), batch(&a, 2, 2, None), other_holder] {
            assert_eq!(packer.entry(&other), None, "{other:?}");
        }
        assert_eq!(packer.entry(&batch(&b, 1, 2, None)), None);
    }

    #[test]
    fn an_entry_without_a_new_position_repeats_that_of_the_previous_entry() {
        let flows = flows();
        let (mut packer, b) = (joined(&flows), &flows[1]);
        packer.committed(Moment(0), [batch(b, 1, 2, Some("p2"))].into_iter(), &[], true);
        assert_eq!(packer.entry(&batch(b, 1, 3, None)), Some(PackedEntry { slot: 1, seq: 3, position: Some("p2") }));
        assert_eq!([0, 1, 1].map(|bucket| packer.take_fold(bucket)), [false, true, false]);
    }

    #[test]
    fn a_revoked_slot_is_forgotten_but_a_newer_slot_of_the_same_flow_is_kept() {
        let flows = flows();
        let (mut packer, [a, b]) = (joined(&flows), &flows);
        packer.committed(Moment(0), [batch(a, 2, 2, None)].into_iter(), &[(a.clone(), 0), (b.clone(), 1)], true);
        assert_eq!(packer.entry(&batch(a, 2, 3, None)).map(|entry| entry.slot), Some(2));
        assert_eq!(packer.entry(&batch(b, 1, 2, None)), None);
    }

    #[test]
    fn no_flow_joins_while_the_database_gives_no_slots() {
        let ([a, _], mut packer) = (flows(), Packer::new(7, Moment(0)));
        packer.committed(Moment(0), [batch(&a, 1, 1, None)].into_iter(), &[], false);
        assert_eq!((packer.entry(&batch(&a, 1, 2, None)), packer.next_number()), (None, 2));
    }
}
