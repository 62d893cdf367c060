//! A write that a sink has accepted, and whose result the flow awaits.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures_util::{FutureExt as _, future::BoxFuture};

use super::{Written, queued_part::QueuedPart};

/// The future of [`FlowSink::write`](super::FlowSink::write).
#[must_use = "dropping a write may withdraw it"]
pub struct PendingWrite(WriteStage);

enum WriteStage {
    /// The batch is in a committer's queue, and needs no future of its own.
    Queued(QueuedPart),
    Running(BoxFuture<'static, PendingWrite>),
    /// `None` once the result has been returned.
    Done(Option<Written>),
}

impl PendingWrite {
    /// Returns a write that `work` carries out when it is polled.
    pub fn running(work: impl Future<Output = Written> + Send + 'static) -> PendingWrite {
        PendingWrite::after(work.map(PendingWrite::done))
    }

    /// Continues with the write that `preparation` returns. Any number of retries then needs only one future.
    pub fn after(preparation: impl Future<Output = PendingWrite> + Send + 'static) -> PendingWrite {
        PendingWrite(WriteStage::Running(Box::pin(preparation)))
    }

    /// Returns a write whose result is known.
    pub fn done(written: Written) -> PendingWrite {
        PendingWrite(WriteStage::Done(Some(written)))
    }

    pub(crate) fn queued(part: QueuedPart) -> PendingWrite {
        PendingWrite(WriteStage::Queued(part))
    }
}

impl Future for PendingWrite {
    type Output = Written;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Written> {
        loop {
            *self = match &mut self.0 {
                WriteStage::Queued(part) => ready!(part.poll(cx)),
                WriteStage::Running(work) => ready!(work.as_mut().poll(cx)),
                WriteStage::Done(written) => return Poll::Ready(written.take().expect("a write has one result")),
            };
        }
    }
}
