//! The queue of change batches for one watch. A client can resume its watch from the end of any batch, except in the
//! middle of a full listing of the store.

use std::{collections::VecDeque, sync::Arc};

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::{Change, Revision, Watch, prefixes::Prefixes, state::StoreState};

/// Maximum size of the changes queued for a slow client, in bytes. Above this size, the client's watch is closed. Each
/// change counts as its key and value plus [`CHANGE_WEIGHT`]. The full listing or replayed changes at the start of the
/// watch are not counted.
pub const MAX_QUEUE_WEIGHT: usize = 32 * 1024 * 1024;
/// The overhead counted for each queued change, in bytes, in addition to its key and value.
pub const CHANGE_WEIGHT: usize = 64;
/// Approximate maximum size of a batch in bytes, chosen so that a batch fits into one network frame. A batch may be
/// larger, because the changes of one revision are never split.
pub const BATCH_WEIGHT: usize = 512 * 1024;

/// The batches that are waiting for one reader.
#[derive(Default)]
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    notify: Notify,
}

#[derive(Default)]
struct Waiting {
    batches: VecDeque<Batch>,
    /// Approximate total size of the queued batches, in bytes. The batches that the watch started with (a full listing
    /// or replayed changes) are not counted.
    backlog: usize,
    closed: bool,
}

struct Batch {
    changes: Vec<Change>,
    weight: usize,
    is_opening: bool,
}

/// The reader's side of the queue.
pub(super) struct Reader(pub(super) Arc<Queue>);

impl Queue {
    pub(super) fn opened_with(opening: Vec<Vec<Change>>) -> Queue {
        let batches = opening.into_iter().map(|changes| Batch::new(changes, true)).collect();
        let waiting = Waiting { batches, ..Waiting::default() };
        Queue { waiting: Mutex::new(waiting), notify: Notify::new() }
    }

    /// Queues batches, and returns whether the reader is still keeping up. If it is not, the queue is cleared to free
    /// the memory, and the reader must open a new watch to get those changes.
    pub(super) fn push(&self, batches: Vec<Vec<Change>>) -> bool {
        let mut waiting = self.waiting();
        batches.into_iter().for_each(|changes| waiting.push(Batch::new(changes, false)));
        if waiting.backlog > MAX_QUEUE_WEIGHT {
            *waiting = Waiting { closed: true, ..Waiting::default() };
        }
        self.notify.notify_one();
        !waiting.closed
    }

    pub(super) fn end(&self) {
        self.waiting().closed = true;
        self.notify.notify_one();
    }

    /// Locks the queue.
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }
}

impl Waiting {
    fn push(&mut self, batch: Batch) {
        match (self.batches.back_mut().and_then(|last| last.changes.last_mut()), &batch.changes[..]) {
            // `Change::At` only reports the revision reached. If the queue already ends with one, update it instead of
            // adding another, so that these markers cannot fill an idle reader's queue.
            (Some(Change::At(previous)), [Change::At(now)]) => *previous = *now,
            _ => {
                self.backlog += batch.weight;
                self.batches.push_back(batch);
            }
        }
    }

    /// Removes the next batch, merged with any small batches that follow it.
    fn take(&mut self) -> Option<Vec<Change>> {
        let Batch { mut changes, mut weight, is_opening } = self.batches.pop_front()?;
        self.backlog -= if is_opening { 0 } else { weight };
        while let Some(more) = self.batches.pop_front_if(|next| weight + next.weight <= BATCH_WEIGHT) {
            weight += more.weight;
            self.backlog -= if more.is_opening { 0 } else { more.weight };
            changes.extend(more.changes);
        }
        Some(changes)
    }
}

impl Batch {
    fn new(changes: Vec<Change>, is_opening: bool) -> Batch {
        let weight = changes.iter().map(weight).sum();
        Batch { changes, weight, is_opening }
    }
}

impl Watch for Reader {
    fn next(&mut self) -> BoxFuture<'_, Option<Vec<Change>>> {
        Box::pin(async {
            loop {
                let (batch, closed) = {
                    let mut waiting = self.0.waiting();
                    (waiting.take(), waiting.closed)
                };
                if batch.is_some() || closed {
                    return batch;
                }
                self.0.notify.notified().await;
            }
        })
    }
}

/// Splits the changes up to revision `at` into batches, without splitting any revision. Each batch ends with a
/// `Change::At` marker, which gives the revision from which a reader can resume.
pub(super) fn batch_by_revision(changes: Vec<Change>, at: Revision) -> Vec<Vec<Change>> {
    let (mut batches, mut batch, mut filled) = (Vec::new(), Vec::new(), 0);
    for change in changes {
        let before = batch.last().and_then(Change::revision);
        if let Some(previous) = before.filter(|previous| filled > BATCH_WEIGHT && change.revision() > Some(*previous)) {
            batch.push(Change::At(previous));
            batches.push(std::mem::take(&mut batch));
            filled = 0;
        }
        filled += weight(&change);
        batch.push(change);
    }
    batch.push(Change::At(at));
    batches.push(batch);
    batches
}

/// Builds a full listing (`Begin`, all entries, `Ready`), split into batches because the store may be large.
pub(super) fn list(state: &StoreState, prefixes: &Prefixes) -> Vec<Vec<Change>> {
    let snapshot = state.read(prefixes);
    let (mut pieces, mut piece, mut filled) = (Vec::new(), vec![Change::Begin], 0);
    for entry in snapshot.entries.into_iter().map(Change::Has) {
        if filled > BATCH_WEIGHT {
            pieces.push(std::mem::take(&mut piece));
            filled = 0;
        }
        filled += weight(&entry);
        piece.push(entry);
    }
    piece.push(Change::Ready(snapshot.at));
    pieces.push(piece);
    pieces
}

fn weight(change: &Change) -> usize {
    CHANGE_WEIGHT + change.size()
}
