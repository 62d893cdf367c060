//! Commits the batches of flows with `commits: packed`, through Tenure's real [`Packer`].

use std::time::Duration;

use tenure_connector::committer::Nonce;
use tenure_flow_rules::packing::{PackedBatch, Packer};

use super::Shared;
use crate::{
    database::{Backend, Done, PackedTransaction, Part, Recording, Slot},
    executor::lock,
};

fn batch(part: &Part) -> PackedBatch<'_> {
    PackedBatch {
        flow: &part.flow,
        token: part.token,
        holder: part.holder,
        seq: part.seq,
        position: part.position.as_deref(),
    }
}

/// Sends the last message of a transaction. Returns `None` if there was no response.
pub(super) async fn commit(
    shared: &Shared,
    (backend, nonce): (Backend, Nonce),
    mut parts: Vec<Part>,
    packs: Vec<bool>,
    within: Option<Duration>,
) -> Option<Done> {
    let (mut turn, now) = (shared.packer.lock().await, shared.world.now());
    // The writer is abandoned unless it is put back, which also covers a future that is dropped.
    let packer = turn.take().filter(|packer| !packer.is_idle(now));
    let mut packer = packer.unwrap_or_else(|| Packer::new(backend.id(), now));
    let packed = Vec::from_iter(parts.iter().zip(&packs).filter(|(_, packs)| **packs).map(|(part, _)| part.clone()));
    let (writer, mut free_slots) = (packer.writer(), packer.next_slot()..);
    for (part, _) in parts.iter_mut().zip(packs).filter(|(_, packs)| *packs) {
        match packer.entry(&batch(part)).map(|entry| (entry.slot, entry.position.map(Box::from))) {
            Some((number, position)) => {
                (part.recording, part.position) = (Recording::Entry(Slot { writer, number }), position)
            }
            None => part.recording = Recording::Join(Slot { writer, number: free_slots.next()? }),
        }
    }
    let transaction = PackedTransaction { writer, number: packer.next_number(), revoked: Default::default() };
    let (database, sent) = (shared.database.clone(), Some(transaction.clone()));
    let done = shared
        .line
        .ask(shared.place(), move |reply| database.commit(backend, (nonce, sent), parts, within, reply))
        .await?;
    match done {
        Done::Well => packer.committed(shared.world.now(), packed.iter().map(batch), &lock(&transaction.revoked), true),
        Done::Fenced(_) | Done::Held(_) | Done::TimedOut => (),
        Done::Abandoned | Done::Broken => return Some(done),
    }
    *turn = Some(packer);
    Some(done)
}
