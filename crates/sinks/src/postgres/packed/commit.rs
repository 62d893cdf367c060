//! The last message of a transaction that contains packed batches.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tenure_connector::{
    committer::{Member, Nonce, Submission},
    sink::nonce_rng,
};
use tenure_document::id::FlowId;
use tenure_flow_rules::packing::{BUCKETS, PackedBatch, PackedEntry, Packer};
use tenure_postgres::sqlstate::{ErrorClass, error_class};
use tokio::sync::MutexGuard;
use tokio_postgres::{Error, SimpleQueryMessage, error::SqlState};

use super::fold;
use crate::postgres::{advance, array, encoded::Encoded, session::Session, shared::Shared};

/// The number of statements that can wait for a lock.
pub(in crate::postgres) const STATEMENTS: u64 = 4;
/// Maximum time to wait for the other connection's commit. The server ends a transaction that is idle for twice as long.
const TURN_TIMEOUT: Duration = Duration::from_secs(1);
/// The SQLSTATE with which `tenure_packed_commit_v1` ends a writer.
const ABANDONED: &str = "TN002";

/// Returns whether the transaction failed only because of its writer, so that a new writer can repeat it.
pub(in crate::postgres) fn is_abandoned(error: &Error) -> bool {
    error.code().is_some_and(|code| code.code() == ABANDONED)
}

/// A proxy can report such an error after the commit. A duplicate entry shows that this has happened before.
fn may_have_committed(error: &Error) -> bool {
    let is_duplicate = error.as_db_error().is_some_and(|error| {
        *error.code() == SqlState::UNIQUE_VIOLATION && error.table().is_some_and(|table| table.starts_with("tenure_"))
    });
    is_duplicate || matches!(error_class(error), ErrorClass::Lost | ErrorClass::Server)
}

/// The right to complete the writer's next transaction.
pub(in crate::postgres) struct Turn<'s> {
    shared: &'s Arc<Shared>,
    packer: MutexGuard<'s, Option<Packer>>,
}

impl<'s> Turn<'s> {
    /// Waits for the other connection's commit. Returns `None` if that takes too long.
    pub(in crate::postgres) async fn take(shared: &'s Arc<Shared>) -> Option<Turn<'s>> {
        Some(Turn { shared, packer: shared.world.timeout(TURN_TIMEOUT, shared.packing.packer.lock()).await? })
    }

    /// Sends `start`, followed by the statements that record the batches and commit.
    pub(in crate::postgres) async fn commit(
        mut self,
        session: &Session,
        start: String,
        members: &[Member<Encoded>],
        nonce: Nonce,
    ) -> Result<Vec<SimpleQueryMessage>, Error> {
        let now = self.shared.world.now();
        // The writer is abandoned unless it is put back, which also covers a future that is dropped.
        let packer = self.packer.take().filter(|packer| !packer.is_idle(now));
        let mut packer = packer.unwrap_or_else(|| Packer::new(nonce_rng().next_u64(), now));
        let batches = || members.iter().map(|member| &*member.submission);
        let response = session.client.simple_query(&message(start, &packer, batches(), nonce)).await;
        match &response {
            Ok(response) => {
                let (revoked, has_given_slots) = result(response);
                let packed = batches().filter_map(packed);
                packer.committed(self.shared.world.now(), packed, &revoked, has_given_slots);
                self.shared.packing.is_suspended.store(!has_given_slots, Ordering::Relaxed);
                *self.packer = Some(packer);
                fold::start(self.shared);
            }
            Err(error) if is_abandoned(error) || may_have_committed(error) => {}
            Err(_) => *self.packer = Some(packer),
        }
        response
    }
}

/// Returns `None` for the batch of a flow that does not pack its commits.
fn packed(batch: &Submission<Encoded>) -> Option<PackedBatch<'_>> {
    let Submission { flow, token, holder, seq, load, .. } = batch;
    load.is_packed().then(|| PackedBatch { flow, token: *token, holder: *holder, seq: *seq, position: load.position() })
}

fn message<'b>(
    mut sql: String,
    packer: &Packer,
    batches: impl Iterator<Item = &'b Submission<Encoded>>,
    nonce: Nonce,
) -> String {
    let (mut ordinary, mut buckets) = (Vec::new(), <[Vec<(PackedEntry<'_>, Nonce)>; BUCKETS as usize]>::default());
    for batch in batches {
        match packed(batch).and_then(|batch| packer.entry(&batch)) {
            Some(entry) => buckets[entry.bucket() as usize].push((entry, batch.stored_nonce(nonce))),
            None => ordinary.push(batch),
        }
    }
    let joining = || ordinary.iter().filter(|batch| batch.load.is_packed());
    let mut flows = String::new();
    array::push(&mut flows, joining().map(|batch| Some(batch.flow.as_str())));
    if joining().next().is_some() {
        // Setting the holder fires the trigger, which revokes any slot that the flow still has.
        sql += &format!(
            "UPDATE tenure_flow_fence SET holder = holder WHERE flow = ANY ({flows}::text[]) AND holder = ANY ("
        );
        let mut holders: Vec<_> = joining().map(|batch| Some(batch.holder)).collect();
        holders.dedup();
        array::push(&mut sql, holders.into_iter().map(|holder| holder.map(|it| it.to_string())));
        sql += "::text[]); ";
    }
    sql += &advance::statements(ordinary.iter().copied(), nonce);
    // The IDs are random, and are stored as `bigint` because PostgreSQL has no unsigned integers.
    let (writer, number) = (packer.writer().cast_signed(), packer.next_number());
    let mut separator =
        "INSERT INTO tenure_packed_entries (writer, bucket, number, nonce, slots, seqs, positions) VALUES ";
    for (bucket, entries) in buckets.iter().enumerate().filter(|(_, entries)| !entries.is_empty()) {
        sql += &format!("{separator}('{writer}', {bucket}, {number}, '{}', ", nonce.0.cast_signed());
        array::push_numbers(&mut sql, entries.iter().map(|(entry, _)| entry.slot.cast_signed()));
        sql += ", ";
        let has_tags = entries.iter().any(|(_, stored)| *stored != nonce);
        let nonces = entries.iter().filter(|_| has_tags).map(|(_, stored)| stored.0);
        let numbers = entries.iter().map(|(entry, _)| entry.seq).chain(nonces);
        array::push_numbers(&mut sql, numbers.map(u64::cast_signed));
        sql += ", ";
        array::push(&mut sql, entries.iter().map(|(entry, _)| entry.position));
        sql += ")";
        separator = ", ";
    }
    let slot = packer.next_slot();
    sql + &format!("; SELECT * FROM tenure_packed_commit_v1('{writer}', {number}, {flows}, {slot}); COMMIT")
}

/// Returns the revoked slots, and whether the joining flows were given slots.
fn result(response: &[SimpleQueryMessage]) -> (Vec<(FlowId, u64)>, bool) {
    let (mut revoked, mut has_given_slots) = (Vec::new(), true);
    for message in response {
        let SimpleQueryMessage::Row(row) = message else { continue };
        match (row.try_get("revoked_flow"), row.try_get("revoked_slot")) {
            (Ok(Some(flow)), Ok(Some(slot))) => revoked.extend(FlowId::new(flow).ok().zip(slot.parse().ok())),
            (Ok(None), _) => has_given_slots = false,
            _other_statement => {}
        }
    }
    (revoked, has_given_slots)
}
