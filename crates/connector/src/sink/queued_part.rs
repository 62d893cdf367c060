//! A flow's side of a write that waits in a committer's queue.

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
};

use tenure_document::id::FlowId;
use tokio::sync::mpsc;

use super::PendingWrite;

/// A request from a flow's handle to the committer task.
pub(crate) enum HandleRequest {
    TakeBatches,
    Withdraw(Arc<dyn AnyBatch>, usize),
    Hurry(FlowId),
}

/// A shared batch of any sink.
pub(crate) trait AnyBatch: Send + Sync {
    fn poll(&self, index: usize, cx: &Context<'_>) -> Poll<PendingWrite>;
    fn is_committed(&self) -> bool;
    /// Returns a part's flow and the number of its ticket, or `None` while the batch is open.
    fn identify(&self, index: usize) -> Option<(FlowId, u64)>;
}

/// A flow's part of a shared batch. It keeps the task running, and is withdrawn if it is dropped before its result.
pub(crate) struct QueuedPart {
    /// `None` after the result.
    pub(crate) batch: Option<Arc<dyn AnyBatch>>,
    pub(crate) index: usize,
    pub(crate) requests: mpsc::UnboundedSender<HandleRequest>,
}

impl QueuedPart {
    /// Waits for the committer's result, and returns what remains of the write.
    pub(crate) fn poll(&mut self, cx: &Context<'_>) -> Poll<PendingWrite> {
        let rest = ready!(self.batch.as_ref().map_or(Poll::Pending, |batch| batch.poll(self.index, cx)));
        self.batch = None;
        Poll::Ready(rest)
    }
}

impl Drop for QueuedPart {
    fn drop(&mut self) {
        if let Some(batch) = self.batch.take() {
            // If the task has exited, there is nothing to withdraw.
            drop(self.requests.send(HandleRequest::Withdraw(batch, self.index)));
        }
    }
}
