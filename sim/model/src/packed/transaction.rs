//! The statements of claims, writes, folds and retirements. They restate the SQL in `tenure_sinks::postgres`.

use super::{
    FLOWS, PackedProtocol,
    database::{Batch, Database, EntryRow, Fence, LockMode, Progress, SlotRow},
    event::{Event, Events},
    mutation::Mutation,
    table::{Interruption, SqlError, TransactionId},
};

/// One SQL statement, or its work on one row.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Statement {
    // The claim. Only a mutation uses the first statement, or sets `fires_trigger` to false.
    FindSlotEarly { claim: u8, flow: usize },
    Claim { claim: u8, flow: usize, fires_trigger: bool },
    // The trigger `tenure_packed_revoke_v1`.
    FindSlot { flow: usize },
    LockWriter { writer: u8, mode: LockMode },
    MoveEntry { flow: usize },
    RevokeSlot { writer: u8, slot: u8 },
    // The last message of a write.
    FindHeldFences { node: u8, joining: [bool; FLOWS] },
    TouchFence { node: u8, flow: usize },
    Advance { batch: Batch, nonce: u8 },
    InsertEntries { writer: u8, bucket: u8, number: u8, row: EntryRow },
    // `tenure_packed_commit_v1`.
    DeletePrevious { writer: u8, number: u8 },
    InsertWriter { writer: u8, number: u8 },
    DeleteRevoked { writer: u8, number: u8 },
    GiveSlots { writer: u8, number: u8, joining: [bool; FLOWS], first_slot: u8 },
    InsertSlot { writer: u8, slot: u8, flow: usize },
    // `tenure_packed_fold_v1`.
    FindHigh { writer: u8, bucket: u8 },
    FindLow { writer: u8, bucket: u8, high: u8 },
    FindLatest { writer: u8, bucket: u8, low: u8, high: u8 },
    CheckSlot { writer: u8, slot: u8, flow: usize, entry: Progress },
    FoldFence { flow: usize, entry: Progress },
    DeleteFolded { writer: u8, bucket: u8, low: u8, high: u8 },
    MarkFolded { writer: u8, bucket: u8, high: u8 },
    // `tenure_packed_retire_v1`.
    FindIdle { writer: u8 },
    DeleteIdle { writer: u8, number: u8 },
    DeleteSlots { writer: u8 },
    DeleteEntries { writer: u8 },
}

impl Statement {
    /// Returns whether other transactions may run between this statement and the next one.
    ///
    /// The exceptions only take a lock, or change rows that no other transaction can see or change. Whatever another
    /// transaction could do directly after such a statement, it can also do before it.
    fn ends_step(self) -> bool {
        !matches!(
            self,
            Statement::Claim { .. }
                | Statement::LockWriter { .. }
                | Statement::TouchFence { .. }
                | Statement::Advance { .. }
                | Statement::InsertEntries { .. }
                | Statement::InsertWriter { .. }
                | Statement::InsertSlot { .. }
        )
    }
}

/// The result of `tenure_packed_commit_v1`.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Response {
    /// The flows and their revoked slots.
    pub(super) revoked: Vec<(usize, u8)>,
    pub(super) has_given_slots: bool,
}

/// An open transaction, which commits after its last statement.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Transaction {
    pub(super) id: TransactionId,
    /// The remaining statements, with the next one at the end.
    remaining: Vec<Statement>,
    /// The batches whose records the transaction has inserted.
    pub(super) batches: Vec<Batch>,
    /// `None` unless the transaction has called `tenure_packed_commit_v1`.
    pub(super) response: Option<Response>,
    /// Whether the node has reported one of the batches as fenced.
    pub(super) is_reported_fenced: bool,
}

/// The state of a transaction after one step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Running,
    /// Nothing has happened, because this transaction holds a lock.
    Blocked(TransactionId),
    Failed(SqlError),
    Complete,
}

impl Transaction {
    pub(super) fn new(id: TransactionId, mut statements: Vec<Statement>, batches: Vec<Batch>) -> Transaction {
        statements.reverse();
        Transaction { id, remaining: statements, batches, response: None, is_reported_fenced: false }
    }

    pub(super) fn next_statement(&self) -> Option<Statement> {
        self.remaining.last().copied()
    }

    /// Runs statements until one ends the step, is blocked or fails.
    pub(super) fn step(&mut self, protocol: &PackedProtocol, database: &mut Database, events: &mut Events) -> Outcome {
        let mut has_run = false;
        while let Some(statement) = self.remaining.pop() {
            match self.execute(statement, protocol, database, events) {
                Ok(()) if statement.ends_step() => return Outcome::Running,
                Ok(()) => has_run = true,
                Err(Interruption::Failed(error)) => return Outcome::Failed(error),
                Err(Interruption::Blocked(holder)) => {
                    self.remaining.push(statement);
                    return if has_run { Outcome::Running } else { Outcome::Blocked(holder) };
                }
            }
        }
        Outcome::Complete
    }

    /// Schedules statements before all the remaining ones.
    fn then(&mut self, statements: impl IntoIterator<Item = Statement, IntoIter: DoubleEndedIterator>) {
        self.remaining.extend(statements.into_iter().rev());
    }

    fn execute(
        &mut self,
        statement: Statement,
        protocol: &PackedProtocol,
        db: &mut Database,
        events: &mut Events,
    ) -> Result<(), Interruption> {
        let (me, bounds, buckets) = (self.id, &protocol.bounds, protocol.bounds.buckets);
        let unusable = Err(Interruption::Failed(SqlError::WriterUnusable));
        match statement {
            Statement::FindSlotEarly { claim, flow } => {
                self.then([Statement::Claim { claim, flow, fires_trigger: db.slot(me, flow).is_some() }]);
            }
            Statement::Claim { claim, flow, fires_trigger } => {
                // `ON CONFLICT` locks the row before it checks the condition.
                db.fences.update(me, flow, Some)?;
                let claim = bounds.claim(claim);
                let is_claimed = db.fences.update(me, flow, |old| {
                    let position = old.progress.position.filter(|_| claim.origin <= old.origin);
                    let (origin, progress) = (claim.origin.max(old.origin), Progress { position, ..old.progress });
                    let is_allowed = old.owner.token() < claim.owner.token() || old.owner == claim.owner;
                    is_allowed.then_some(Fence { owner: claim.owner, origin, progress })
                })?;
                self.then((is_claimed && fires_trigger).then_some(Statement::FindSlot { flow }));
            }
            Statement::FindSlot { flow } => {
                let Some((writer, slot)) = db.slot(me, flow) else { return Ok(()) };
                let statements = [
                    (Statement::LockWriter { writer, mode: LockMode::Shared }, Mutation::ClaimDoesNotWait),
                    (Statement::MoveEntry { flow }, Mutation::ClaimIgnoresEntries),
                    (Statement::RevokeSlot { writer, slot }, Mutation::ClaimKeepsSlot),
                ];
                self.then(statements.into_iter().filter(|(_, omits)| !protocol.has(*omits)).map(|(it, _)| it));
            }
            Statement::LockWriter { writer, mode } => db.lock_writer(me, writer, mode)?,
            Statement::MoveEntry { flow } => {
                let (old, mut latest) = (db.fence(TransactionId::Query, flow), db.view(me, flow, buckets));
                if latest.origin != old.origin && !protocol.has(Mutation::SeekKeepsPosition) {
                    latest.progress.position = None;
                }
                events.record_if(latest.progress.seq > old.progress.seq, Event::EntryMoved);
                db.fences.update(me, flow, |_| Some(latest))?;
            }
            Statement::RevokeSlot { writer, slot } => {
                let number = db.writers.scan(me).rfind(|((w, _), ())| *w == writer).map_or(0, |((_, n), ())| n);
                db.slots.update(me, (writer, slot), |row| Some(SlotRow { revoked_after: Some(number), ..row }))?;
            }
            Statement::FindHeldFences { node, joining } => {
                let held = (0..FLOWS).filter(|&flow| joining[flow] && db.fence(me, flow).owner.node == node);
                self.then(held.map(|flow| Statement::TouchFence { node, flow }));
            }
            Statement::TouchFence { node, flow } => {
                let is_held = db.fences.update(me, flow, |fence| (fence.owner.node == node).then_some(fence))?;
                self.then(is_held.then_some(Statement::FindSlot { flow }));
            }
            Statement::Advance { batch, nonce } => {
                let next = Progress { seq: batch.seq, nonce, position: batch.record };
                let advance = |old: Fence| Fence { progress: old.progress.followed_by(next), ..old };
                if !db.fences.update(me, batch.flow, |old| bounds.follows(batch, old).then(|| advance(old)))? {
                    events.record_if(bounds.follows(batch, db.view(me, batch.flow, buckets)), Event::FalseFenceError);
                    return Err(Interruption::Failed(SqlError::Fenced));
                }
            }
            Statement::InsertEntries { writer, bucket, number, row } => {
                db.entries.insert(me, (writer, bucket, number), row)?;
            }
            Statement::DeletePrevious { writer, number } => {
                let deleted = db.writers.delete(me, |key, ()| key == (writer, number - 1))?;
                if number > 1 && deleted.is_empty() && !protocol.has(Mutation::PreviousCommitIsNotChecked) {
                    events.record(Event::PreviousCommitMissing);
                    return unusable;
                }
            }
            Statement::InsertWriter { writer, number } => db.writers.insert(me, (writer, number), ())?,
            Statement::DeleteRevoked { writer, number } => {
                let deleted =
                    db.slots.delete(me, |(w, _), row| w == writer && row.revoked_after == Some(number - 1))?;
                let revoked: Vec<_> = deleted.into_iter().map(|((_, slot), row)| (row.flow, slot)).collect();
                let entry = |slot: u8| db.entries.get(me, (writer, slot % buckets, number))?.of(slot);
                let has_entry = revoked.iter().any(|(_, slot)| entry(*slot).is_some());
                if has_entry && !protocol.has(Mutation::RevokedEntryIsAccepted) {
                    events.record(Event::RevokedEntryRejected);
                    return unusable;
                }
                events.record_if(!revoked.is_empty(), Event::RevokedSlotReturned);
                self.response = Some(Response { revoked, has_given_slots: false });
            }
            Statement::GiveSlots { writer, number, joining, first_slot } => {
                if !db.has_other_trigger {
                    self.response.get_or_insert_default().has_given_slots = true;
                    let slots = (0..FLOWS).filter(|&flow| joining[flow]).zip(first_slot..);
                    self.then(Vec::from_iter(slots.map(|(flow, slot)| Statement::InsertSlot { writer, slot, flow })));
                } else if db.entries.scan(me).any(|((w, _, n), _)| (w, n) == (writer, number)) {
                    return unusable;
                }
                events.record_if(db.has_other_trigger, Event::NoSlotGiven);
            }
            Statement::InsertSlot { writer, slot, flow } => {
                if db.slot(me, flow).is_some() {
                    return Err(Interruption::Failed(SqlError::DuplicateKey));
                }
                db.slots.insert(me, (writer, slot), SlotRow { flow, revoked_after: None })?;
            }
            Statement::FindHigh { writer, bucket } => {
                let last = db.entries.scan(me).rfind(|((w, b, _), _)| (*w, *b) == (writer, bucket));
                self.then(last.map(|((_, _, high), _)| Statement::FindLow { writer, bucket, high }));
            }
            Statement::FindLow { writer, bucket, high } => {
                let mark = db.entries.scan(me).rfind(|((w, b, _), row)| (*w, *b) == (writer, bucket) && row.is_mark());
                let low = mark.map_or(0, |((_, _, number), _)| number);
                self.then((low < high).then_some(Statement::FindLatest { writer, bucket, low, high }));
            }
            Statement::FindLatest { writer, bucket, low, high } => {
                let latest = |flow| {
                    let (_, slot) = db.slot(me, flow).filter(|(w, _)| *w == writer)?;
                    let mut rows = (low + 1..=high).rev().filter_map(|n| db.entries.get(me, (writer, bucket, n)));
                    Some(Statement::CheckSlot { writer, slot, flow, entry: rows.find_map(|row| row.of(slot))? })
                };
                let delete = Statement::DeleteFolded { writer, bucket, low, high };
                self.then(
                    (0..FLOWS).filter_map(latest).chain([delete, Statement::MarkFolded { writer, bucket, high }]),
                );
            }
            // The update of the fence reads the slot with its own snapshot, and does not read it again after a wait.
            Statement::CheckSlot { writer, slot, flow, entry } => {
                self.then((db.slot(me, flow) == Some((writer, slot))).then_some(Statement::FoldFence { flow, entry }));
            }
            Statement::FoldFence { flow, entry } => {
                let is_folded = db.fences.update(me, flow, |old| {
                    let is_newer = old.progress.seq < entry.seq || protocol.has(Mutation::FoldIgnoresSeq);
                    is_newer.then_some(Fence { progress: old.progress.followed_by(entry), ..old })
                })?;
                events.record_if(!is_folded, Event::FoldOvertaken);
            }
            Statement::DeleteFolded { writer, bucket, low, high } => {
                let is_folded = |n| (low..high).contains(&n) || (n > high && protocol.has(Mutation::FoldDeletesNewer));
                db.entries.delete(me, |(w, b, n), _| (w, b) == (writer, bucket) && is_folded(n))?;
            }
            Statement::MarkFolded { writer, bucket, high } => {
                db.entries.update(me, (writer, bucket, high), |_| Some(EntryRow::default()))?;
            }
            Statement::FindIdle { writer } => {
                let Some(((_, number), ())) = db.writers.scan(me).find(|((w, _), ())| *w == writer) else {
                    return Ok(());
                };
                let folds = (0..buckets).map(|bucket| Statement::FindHigh { writer, bucket });
                self.then(folds.chain([Statement::DeleteIdle { writer, number }]));
            }
            Statement::DeleteIdle { writer, number } => {
                // `pg_try_advisory_xact_lock` does not wait.
                if db.lock_writer(me, writer, LockMode::Exclusive).is_err() {
                    return Ok(());
                }
                let is_idle = |n| n == number || protocol.has(Mutation::RetireIgnoresNumber);
                if db.writers.delete(me, |(w, n), ()| w == writer && is_idle(n))?.is_empty() {
                    events.record(Event::RetireOvertaken);
                } else {
                    self.then([Statement::DeleteSlots { writer }, Statement::DeleteEntries { writer }]);
                }
            }
            Statement::DeleteSlots { writer } => drop(db.slots.delete(me, |(w, _), _| w == writer)?),
            Statement::DeleteEntries { writer } => {
                db.entries.delete(me, |(w, _, _), _| w == writer)?;
                events.record(Event::Retired);
            }
        }
        Ok(())
    }
}
