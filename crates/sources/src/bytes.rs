//! Reads a byte stream through a per-thread buffer, so that sources do not each need their own.

use std::{
    cell::RefCell,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, ReadBuf};

/// Size of the read buffer in bytes, and so the maximum size of one read.
const READ_BUFFER_BYTES: usize = 64 * 1024;

thread_local! {
    /// The read buffer, shared by all sources on this thread. It is in use only for the duration of one read.
    static BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BUFFER_BYTES].into());
}

/// Reads once and passes the bytes to `take`. An empty slice means the end of the stream.
pub(crate) fn poll_read<S: AsyncRead + Unpin, T>(
    stream: &mut S,
    cx: &mut Context<'_>,
    take: impl FnOnce(&[u8]) -> T,
) -> Poll<io::Result<T>> {
    poll_read_at_most(READ_BUFFER_BYTES, stream, cx, take)
}

/// Like [`poll_read`], but reads at most `limit` bytes.
pub(crate) fn poll_read_at_most<S: AsyncRead + Unpin, T>(
    limit: usize,
    stream: &mut S,
    cx: &mut Context<'_>,
    take: impl FnOnce(&[u8]) -> T,
) -> Poll<io::Result<T>> {
    BUFFER.with_borrow_mut(|buffer| {
        let mut piece = ReadBuf::new(&mut buffer[..limit.min(READ_BUFFER_BYTES)]);
        ready!(Pin::new(stream).poll_read(cx, &mut piece))?;
        Poll::Ready(Ok(take(piece.filled())))
    })
}
