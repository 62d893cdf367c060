//! A write that a sink has accepted, and whose result the flow awaits.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures_util::{FutureExt as _, future::BoxFuture};
use tenure_document::moment::Moment;

use super::{Written, queued_part::QueuedPart};

/// The future of [`FlowSink::write`](super::FlowSink::write).
#[must_use = "dropping a write may withdraw it"]
pub struct PendingWrite(WriteStage);

enum WriteStage {
    /// The batch is in a committer's queue, and needs no future of its own.
    Queued(QueuedPart),
    Running(BoxFuture<'static, PendingWrite>),
    /// The result until it has been returned, and the value of [`PendingWrite::ended_at`].
    Done(Option<Written>, Option<Moment>),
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
        PendingWrite(WriteStage::Done(Some(written), None))
    }

    pub(crate) fn queued(part: QueuedPart) -> PendingWrite {
        PendingWrite(WriteStage::Queued(part))
    }

    /// Notes when the result was known, unless the write continues.
    #[inline]
    pub(crate) fn with_end(mut self, time: Moment) -> PendingWrite {
        if let WriteStage::Done(_, ended_at) = &mut self.0 {
            *ended_at = Some(time);
        }
        self
    }

    /// True if the write is with a committer, and therefore proceeds without being polled.
    #[inline]
    pub fn is_queued(&self) -> bool {
        matches!(self.0, WriteStage::Queued(_))
    }

    /// Returns when a queued write has ended, which may be long before the poll that returned its result.
    #[inline]
    pub fn ended_at(&self) -> Option<Moment> {
        if let WriteStage::Done(_, ended_at) = self.0 { ended_at } else { None }
    }
}

impl Future for PendingWrite {
    type Output = Written;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Written> {
        loop {
            *self = match &mut self.0 {
                WriteStage::Queued(part) => ready!(part.poll(cx)),
                WriteStage::Running(work) => ready!(work.as_mut().poll(cx)),
                WriteStage::Done(written, _) => return Poll::Ready(written.take().expect("a write has one result")),
            };
        }
    }
}
