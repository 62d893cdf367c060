//! The interface of connections that carry data in both directions.

use std::task::{Context, Poll};

use tenure_connector::source::Source;
use tenure_document::flow::Reason;

/// A source that can also send messages to its upstream.
pub(crate) trait DuplexSource: Source {
    /// Queues a message. It is sent while the source is being polled.
    fn send(&mut self, outgoing: Outgoing);

    /// Ready when all queued messages have been sent.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Reason>>;

    /// True if each chunk is a complete message, and false if the chunks form one stream of bytes.
    fn has_messages(&self) -> bool {
        false
    }
}

/// A message to send to the upstream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Outgoing {
    Text(String),
    /// A protocol-level ping, such as a WebSocket ping frame.
    Ping,
}
