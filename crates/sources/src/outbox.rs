//! The bytes that a connection has yet to send.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::AsyncWrite;

#[derive(Default)]
pub(crate) struct Outbox {
    pub(crate) bytes: Vec<u8>,
    /// Whether the stream may still have bytes in a buffer of its own, as TLS does.
    is_flushing: bool,
}

impl Outbox {
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty() && !self.is_flushing
    }

    /// Sends the bytes, then frees their memory. Most flows send only one `hello` message.
    pub(crate) fn poll_send<S: AsyncWrite + Unpin>(
        &mut self,
        stream: &mut S,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while !self.bytes.is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(cx, &self.bytes))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => drop(self.bytes.drain(..sent)),
            }
        }
        let flushed = Pin::new(stream).poll_flush(cx);
        *self = Outbox { bytes: Vec::new(), is_flushing: flushed.is_pending() };
        flushed
    }
}
