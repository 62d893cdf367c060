//! The contract of a source that delivers separate messages, such as request bodies or the messages of a broker.

use std::task::{Context, Poll, ready};

use tenure_codec::{decoder::MessageMetadata, record::Position};
use tenure_document::flow::Reason;
use tenure_flow_rules::broker::BrokerLoss;

use super::{Chunk, End, ProblemChange, Source, SourceReport};

/// One complete message. It may contain any number of records, and its end also ends a record.
#[derive(Clone, Copy)]
pub struct SourceMessage<'a> {
    /// The message's body.
    pub bytes: &'a [u8],
    /// The values that columns can store besides the body, such as headers.
    pub metadata: Option<&'a dyn MessageMetadata>,
    /// What the pipeline does with the message.
    pub content: MessageContent<'a>,
}

/// What a [`SourceMessage`] contains. A message of any kind moves the source's position, and is acknowledged.
#[derive(Clone, Copy)]
pub enum MessageContent<'a> {
    /// Records for the codec.
    Records,
    /// Nothing that the flow stores, such as a tombstone. It counts as one filtered record.
    Unwanted,
    /// The deletion of the message's key, which becomes a row without any values from a record.
    Tombstone,
    /// Nothing, or only white space. The message is unwanted, unless the feed is binary.
    Blank,
    /// The start of a message that was too long to receive. Contains the message's full length.
    Oversized(u64),
    /// No message, but the notice that some are missing at this point of the feed.
    Loss(&'a BrokerLoss),
}

impl<'a> SourceMessage<'a> {
    /// Creates a message that contains records.
    pub fn new(bytes: &'a [u8], metadata: Option<&'a dyn MessageMetadata>) -> SourceMessage<'a> {
        SourceMessage { bytes, metadata, content: MessageContent::Records }
    }

    /// Creates a message from a broker, whose payload has `length` bytes and starts with `bytes`.
    pub fn of_broker(bytes: &'a [u8], length: usize, limit: usize, metadata: &'a dyn MessageMetadata) -> Self {
        let content = if length > limit.min(bytes.len()) {
            MessageContent::Oversized(length as u64)
        } else if bytes.trim_ascii().is_empty() {
            MessageContent::Blank
        } else {
            MessageContent::Records
        };
        SourceMessage { bytes, metadata: Some(metadata), content }
    }

    /// Creates the notice of a loss.
    pub fn of_loss(loss: &'a BrokerLoss) -> SourceMessage<'a> {
        SourceMessage { bytes: &[], metadata: None, content: MessageContent::Loss(loss) }
    }
}

/// An open feed of messages, which the pipeline acknowledges once they are committed. Every implementation is also a
/// [`Source`].
///
/// The pipeline guarantees the following:
///
/// - Messages are acknowledged in order, each after all of its records were committed, and while reading continues.
/// - A message whose records were filtered, repeated or rejected is acknowledged like any other.
/// - If a record is discarded, or its write is abandoned, is fenced or fails, neither its message nor any later message
///   is acknowledged.
pub trait MessageSource: Send {
    /// Returns the next message. The pipeline calls this only while its next batch has room.
    ///
    /// `Pending` means that the task of `cx` will be woken when there is a message. The pipeline also polls again after
    /// each acknowledgement, so a source may limit the number of its unacknowledged messages. After an error the feed
    /// has ended, and the pipeline only acknowledges and closes.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<SourceMessage<'_>, Reason>>;

    /// Returns the position after the messages that have been returned so far, if the source keeps its own position.
    /// Such a source always returns `Some`, with an empty position if it has none yet.
    ///
    /// The position is stored in the same transaction as those messages. A message of such a source is never split
    /// between batches, however many records it has, so the source must limit the size of its messages.
    ///
    /// The position of a source that was just opened is stored before the first message is read. It must not be beyond
    /// a loss that the source has yet to report.
    fn position(&self) -> Option<Position> {
        None
    }

    /// Returns how many messages are known to follow those that have been returned, if the source reads a broker.
    fn lag(&self) -> Option<u64> {
        None
    }

    /// Returns the change to the source's problem since the previous call.
    fn take_problem(&mut self) -> Option<ProblemChange> {
        None
    }

    /// Reports that the oldest `count` unacknowledged messages are committed. Must not block. The pipeline then calls
    /// one of the `poll` methods, in which the source can send the acknowledgements upstream.
    fn acknowledge(&mut self, _count: u64) {}

    /// Sends pings and acknowledgements while the pipeline takes no messages, because its next batch is full or because
    /// it is waiting for its last commits. The source must wake the task of `cx` when it has more to do.
    ///
    /// # Errors
    /// Returns the reason why the feed has ended.
    fn keep_alive(&mut self, _cx: &mut Context<'_>) -> Result<(), Reason> {
        Ok(())
    }

    /// Sends the remaining acknowledgements and disconnects, within a limited time. The pipeline calls this after its
    /// last acknowledgement. If the flow must stop at once, or a write has failed, it drops the source instead.
    fn poll_disconnect(&mut self, _cx: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }
}

impl<S: MessageSource> Source for S {
    /// Reads a message's body without ever acknowledging it.
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        take(Chunk { bytes: ready!(self.poll_message(cx))?.bytes, end: End::Record });
        Poll::Ready(Ok(()))
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_disconnect(cx)
    }

    fn messages(&mut self) -> Option<&mut dyn MessageSource> {
        Some(self)
    }

    fn take_report(&mut self) -> SourceReport {
        SourceReport { problem: self.take_problem(), ..SourceReport::default() }
    }
}
