//! Truncates oversized WebSocket messages before the protocol library sees them.
//!
//! The library cannot skip an oversized message; it closes the connection with an error. The upstream would then send
//! the same message after each reconnect, and the flow would never get past it.

use std::{
    collections::VecDeque,
    io::{self, Cursor},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tenure_codec::record::MAX_REJECTED_BYTES;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_tungstenite::tungstenite::protocol::frame::{
    FrameHeader,
    coding::{Data, OpCode},
};

use crate::bytes::poll_read_at_most;

/// Maximum length of a frame header, in bytes.
const MAX_HEADER_BYTES: usize = 14;
/// Maximum size of one read. It is small because a connection keeps these bytes while its flow waits for the sink, and
/// they do not count towards the node's memory limit.
const MAX_READ_BYTES: usize = 4 * 1024;

/// Wraps a stream of WebSocket frames, and truncates every message that exceeds a limit.
pub(crate) struct FrameLimit<S> {
    stream: S,
    filter: Filter,
    /// Bytes that have passed the filter, but that the WebSocket library has not read yet.
    ready: VecDeque<u8>,
}

#[derive(Default)]
struct Filter {
    limit: u64,
    /// The part of the current frame header that has been received so far.
    header: Vec<u8>,
    /// The number of bytes of the current frame that remain to be passed on. After those, `dropping` more bytes are
    /// discarded.
    passing: u64,
    dropping: u64,
    /// The length of the current message so far.
    length: u64,
    /// `ended` is the number of messages that have passed this filter. `delivered` is the number of messages that the
    /// WebSocket library has returned to its caller.
    ended: u64,
    delivered: u64,
    /// The sequence number and original length of each truncated message that has not been delivered yet.
    shortened: VecDeque<(u64, u64)>,
}

impl<S> FrameLimit<S> {
    /// Wraps `stream`. `already_read` holds any bytes that arrived together with the handshake response.
    pub(crate) fn new(stream: S, already_read: &[u8], limit: usize) -> io::Result<FrameLimit<S>> {
        let (mut filter, mut ready) = (Filter { limit: limit as u64, ..Filter::default() }, VecDeque::new());
        filter.run(already_read, &mut ready)?;
        Ok(FrameLimit { stream, filter, ready })
    }

    pub(crate) fn inner(&mut self) -> &mut S {
        &mut self.stream
    }

    /// Counts a data message that the WebSocket library has returned. Must be called once for each such message.
    /// Returns the message's original length if it was truncated.
    pub(crate) fn delivered(&mut self) -> Option<u64> {
        let Filter { delivered, shortened, .. } = &mut self.filter;
        *delivered += 1;
        shortened.pop_front_if(|(number, _)| number == delivered).map(|(_, length)| length)
    }
}

impl Filter {
    fn run(&mut self, mut input: &[u8], out: &mut VecDeque<u8>) -> io::Result<()> {
        while !input.is_empty() {
            let used = if self.passing > 0 {
                let used = take_up_to(&mut self.passing, input.len());
                out.extend(&input[..used]);
                used
            } else if self.dropping > 0 {
                take_up_to(&mut self.dropping, input.len())
            } else {
                self.header(input, out)?
            };
            input = &input[used..];
        }
        Ok(())
    }

    /// Reads all or part of a frame header. Returns the number of input bytes consumed.
    fn header(&mut self, input: &[u8], out: &mut VecDeque<u8>) -> io::Result<usize> {
        let before = self.header.len();
        self.header.extend(&input[..input.len().min(MAX_HEADER_BYTES - before)]);
        let mut cursor = Cursor::new(&self.header);
        let Some((mut header, length)) = FrameHeader::parse(&mut cursor).map_err(io::Error::other)? else {
            return Ok(self.header.len() - before);
        };
        let used = cursor.position() as usize - before;
        self.header.clear();
        self.passing = length;
        if let OpCode::Data(kind) = header.opcode {
            // Relabel text messages as binary, because the WebSocket library closes the connection if a text message is
            // not valid UTF-8. Truncation can also make a message invalid. The codec rejects only the affected record
            // instead.
            header.opcode = OpCode::Data(if kind == Data::Text { Data::Binary } else { kind });
            let before = std::mem::take(&mut self.length);
            let total = before.saturating_add(length);
            if total > self.limit {
                self.passing = self.limit.min(MAX_REJECTED_BYTES as u64).saturating_sub(before);
                self.dropping = length - self.passing;
            }
            if header.is_final {
                self.ended += 1;
                self.shortened.extend((total > self.limit).then_some((self.ended, total)));
            } else {
                self.length = total;
            }
        }
        header.format(self.passing, out).map_err(io::Error::other)?;
        Ok(used)
    }
}

fn take_up_to(left: &mut u64, available: usize) -> usize {
    let taken = (*left).min(available as u64);
    *left -= taken;
    taken as usize
}

impl<S: AsyncRead + Unpin> AsyncRead for FrameLimit<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let FrameLimit { stream, filter, ready } = self.get_mut();
        while ready.is_empty() {
            let has_ended = ready!(poll_read_at_most(MAX_READ_BYTES, stream, cx, |read| {
                ready.reserve_exact(read.len());
                filter.run(read, ready).map(|()| read.is_empty())
            }))??;
            if has_ended {
                break;
            }
        }
        let length = ready.len().min(buf.remaining());
        buf.put_slice(&ready.make_contiguous()[..length]);
        ready.drain(..length);
        if ready.is_empty() {
            // Free the buffer to save memory. A node has a buffer for each of its many connections, and most
            // connections are idle.
            *ready = VecDeque::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FrameLimit<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt};
    use proptest::{collection::vec, prelude::*};
    use tokio_tungstenite::{
        WebSocketStream,
        tungstenite::protocol::{Role, frame::Frame},
    };

    use super::*;

    const LIMIT: usize = 200;

    proptest! {
        #[test]
        fn only_oversized_messages_are_truncated_regardless_of_fragmentation(
            messages in vec(vec(0..300_usize, 1..4), 1..6),
            piece in 1..40_usize,
        ) {
            let mut wire = Vec::new();
            for (number, fragments) in messages.iter().enumerate() {
                for (at, length) in fragments.iter().enumerate() {
                    let kind = OpCode::Data(if at == 0 { Data::Text } else { Data::Continue });
                    Frame::message(vec![0xf0 + number as u8; *length], kind, at + 1 == fragments.len()).format(&mut wire).unwrap();
                    Frame::pong(&b"between"[..]).format(&mut wire).unwrap();
                }
            }
            let mut limited = FrameLimit::new(tokio::io::empty(), &[], LIMIT).unwrap();
            wire.chunks(piece).for_each(|bytes| limited.filter.run(bytes, &mut limited.ready).unwrap());
            let mut socket = WebSocketStream::from_raw_socket(limited, Role::Client, None).now_or_never().unwrap();
            for (number, fragments) in messages.iter().enumerate() {
                let mut received = std::iter::from_fn(|| socket.next().now_or_never()?).map(Result::unwrap);
                let data = received.find(|message| message.is_binary()).unwrap().into_data();
                let length: usize = fragments.iter().sum();
                prop_assert_eq!(&data[..], &vec![0xf0 + number as u8; length.min(LIMIT)][..]);
                prop_assert_eq!(socket.get_mut().delivered(), (length > LIMIT).then_some(length as u64));
            }
        }
    }
}
