//! Keeps a failed write from discarding what a connection has already received.
//!
//! An upstream often resets the connection right after its last records. A pong or a keepalive that is sent in that
//! moment fails, although those records are still in the socket.

use std::{
    io::{self, ErrorKind},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tenure_net::{socket::FeedSocket, tls::FeedStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream that discards its writes once the peer has gone, and reports that error after the last byte is read.
pub(crate) struct ReadToEnd<S> {
    stream: S,
    write_error: Option<io::Error>,
}

impl<S> ReadToEnd<S> {
    pub(crate) fn new(stream: S) -> ReadToEnd<S> {
        ReadToEnd { stream, write_error: None }
    }

    /// Calls `write`, but returns `discarded` if the connection is broken.
    fn write<T>(&mut self, discarded: T, write: impl FnOnce(&mut S) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if self.write_error.is_none() {
            match ready!(write(&mut self.stream)) {
                Err(error) if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {
                    self.write_error = Some(error);
                }
                result => return Poll::Ready(result),
            }
        }
        Poll::Ready(Ok(discarded))
    }
}

impl<S: FeedStream> AsyncRead for ReadToEnd<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.stream).poll_read(cx, buffer));
        // The kernel reports a reset only once, so the read would look like a clean end.
        let is_end = match &result {
            Ok(()) => buffer.filled().len() == before && buffer.remaining() > 0,
            Err(error) => error.kind() == ErrorKind::UnexpectedEof,
        };
        Poll::Ready(self.write_error.take_if(|_| is_end).map_or(result, Err))
    }
}

impl<S: FeedStream> AsyncWrite for ReadToEnd<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.write(bytes.len(), |stream| Pin::new(stream).poll_write(cx, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write((), |stream| Pin::new(stream).poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<S: FeedStream> FeedStream for ReadToEnd<S> {
    fn socket(&mut self) -> &mut FeedSocket {
        self.stream.socket()
    }
}
