//! The batches that many flows have submitted to a committer at about the same time.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
    task::{Context, Poll, Waker},
};

use parking_lot::Mutex;
use tenure_codec::record::OpenRows;
use tenure_document::moment::Moment;

use super::{Payload, Submission};
use crate::sink::Written;

/// Maximum weight of a part that shares its batch. A larger one gets a batch of its own.
const MAX_SHARED_PART_BYTES: usize = 2048;
/// Maximum number of parts in a batch. One part that is retried keeps the memory of all the others.
const MAX_PARTS: usize = 128;

/// One part for each flow, and the results of those parts.
#[derive(Debug)]
pub(crate) struct SharedBatch<P> {
    /// Is set when the committer takes the batch.
    parts: OnceLock<Vec<Submission<P>>>,
    replies: Mutex<Vec<PartReply>>,
}

#[derive(Debug)]
enum PartReply {
    Awaited(Option<Waker>),
    /// The result, and when the committer had it.
    Ready(Written, Moment),
    Taken,
}

/// One flow's submission, which keeps its shared batch alive.
#[derive(Debug)]
pub struct BatchPart<P> {
    batch: Arc<SharedBatch<P>>,
    index: usize,
}

/// The batches that the committer has not taken yet.
pub(crate) struct OpenBatches<P> {
    sealed: Vec<Arc<SharedBatch<P>>>,
    open: Option<Arc<SharedBatch<P>>>,
    /// The parts of the open batch.
    parts: Vec<Submission<P>>,
    rows: OpenRows,
    /// The number of parts in the previous batch, which predicts that of the next one.
    previous_parts: usize,
}

impl<P> SharedBatch<P> {
    fn with_capacity(parts: usize) -> Arc<SharedBatch<P>> {
        Arc::new(SharedBatch { parts: OnceLock::new(), replies: Mutex::new(Vec::with_capacity(parts)) })
    }

    pub(crate) fn parts(self: &Arc<Self>) -> impl Iterator<Item = BatchPart<P>> {
        (0..self.parts.get().map_or(0, Vec::len)).map(|index| BatchPart { batch: Arc::clone(self), index })
    }

    /// Returns a part, unless the batch is still open.
    pub(crate) fn part(&self, index: usize) -> Option<&Submission<P>> {
        Some(&self.parts.get()?[index])
    }

    /// True if every flow has taken its result, or will find its part committed with nothing to report. Storing a
    /// rejected record can delete older ones, which is a loss.
    pub(crate) fn has_only_commits(&self) -> bool {
        let is_settled = |it: &PartReply| {
            matches!(it, PartReply::Taken | PartReply::Ready(Written::Committed { rejected: 0, .. }, _))
        };
        self.replies.lock().iter().all(is_settled)
    }

    pub(crate) fn poll_reply(&self, index: usize, cx: &Context<'_>) -> Poll<(Written, Moment)> {
        let reply = &mut self.replies.lock()[index];
        if let PartReply::Awaited(waker) = reply {
            waker.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
            return Poll::Pending;
        }
        match std::mem::replace(reply, PartReply::Taken) {
            PartReply::Ready(written, at) => Poll::Ready((written, at)),
            PartReply::Awaited(_) | PartReply::Taken => panic!("a write was polled after its result"),
        }
    }
}

impl<P> BatchPart<P> {
    /// Passes a result to the flow, unless it has got one already.
    pub(crate) fn reply(&self, written: Written, now: Moment) {
        let mut replies = self.batch.replies.lock();
        let PartReply::Awaited(waker) = &mut replies[self.index] else { return };
        let waker = waker.take();
        replies[self.index] = PartReply::Ready(written, now);
        drop(replies);
        waker.into_iter().for_each(Waker::wake);
    }
}

impl<P> Clone for BatchPart<P> {
    fn clone(&self) -> BatchPart<P> {
        BatchPart { batch: Arc::clone(&self.batch), index: self.index }
    }
}

impl<P> Deref for BatchPart<P> {
    type Target = Submission<P>;

    fn deref(&self) -> &Submission<P> {
        self.batch.part(self.index).expect("only a sealed batch has parts")
    }
}

impl<P> Default for OpenBatches<P> {
    fn default() -> OpenBatches<P> {
        OpenBatches { sealed: Vec::new(), open: None, parts: Vec::new(), rows: OpenRows::default(), previous_parts: 0 }
    }
}

impl<P> OpenBatches<P> {
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_none() && self.sealed.is_empty()
    }

    /// Removes all batches, oldest first.
    pub(crate) fn take(&mut self) -> Vec<Arc<SharedBatch<P>>> {
        self.seal();
        std::mem::take(&mut self.sealed)
    }

    fn seal(&mut self) {
        let Some(batch) = self.open.take() else { return };
        let parts = std::mem::take(&mut self.parts);
        self.rows.seal();
        // The first part after a transaction is taken by itself, and says nothing about the next batch.
        self.previous_parts = if parts.len() > 1 { parts.len() } else { self.previous_parts };
        batch.parts.get_or_init(|| parts);
        self.sealed.push(batch);
    }
}

impl<P: Payload> OpenBatches<P> {
    /// Adds a part, and returns its batch and its index.
    pub(crate) fn add(&mut self, mut part: Submission<P>) -> (Arc<SharedBatch<P>>, usize) {
        let is_large = part.load.memory() > MAX_SHARED_PART_BYTES;
        if is_large {
            self.seal();
        }
        let (batch, parts) = (self.open.get_or_insert_with(|| SharedBatch::with_capacity(1)), &mut self.parts);
        if parts.is_empty() {
            parts.reserve_exact(1);
        } else if parts.len() == 1 {
            let expected = (self.previous_parts + self.previous_parts / 8).min(MAX_PARTS - 1);
            parts.reserve(expected);
            batch.replies.lock().reserve(expected);
            self.rows.reserve(expected);
        }
        if !is_large {
            part.load.share(&mut self.rows);
        }
        parts.push(part);
        batch.replies.lock().push(PartReply::Awaited(None));
        let added = (Arc::clone(batch), parts.len() - 1);
        if is_large || parts.len() == MAX_PARTS {
            self.seal();
        }
        added
    }
}

/// Makes a batch of one part.
#[cfg(test)]
impl<P> From<Submission<P>> for BatchPart<P> {
    fn from(part: Submission<P>) -> BatchPart<P> {
        let batch = SharedBatch::with_capacity(1);
        batch.parts.get_or_init(|| vec![part]);
        BatchPart { batch, index: 0 }
    }
}
