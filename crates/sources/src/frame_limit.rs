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
    /// Whether the library has handled all earlier bytes, and waits for further ones.
    is_library_waiting: bool,
    /// Whether the library's latest write has not finished.
    is_write_blocked: bool,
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
    is_within_message: bool,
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
        Ok(FrameLimit { stream, filter, ready, is_library_waiting: false, is_write_blocked: false })
    }

    pub(crate) fn inner(&mut self) -> &mut S {
        &mut self.stream
    }

    /// Passes a read that is exactly one message to `take`, which saves a slow feed two copies and a second parse. Returns
    /// false if the library must be polled instead.
    pub(crate) fn poll_lone_message(&mut self, cx: &mut Context<'_>, take: impl FnOnce(&[u8])) -> Poll<io::Result<bool>>
    where
        S: AsyncRead + Unpin,
    {
        let FrameLimit { stream, filter, ready, is_library_waiting, is_write_blocked } = self;
        if !*is_library_waiting || *is_write_blocked || !filter.is_between_messages() {
            return Poll::Ready(Ok(false));
        }
        let is_taken =
            ready!(poll_read_at_most(MAX_READ_BYTES, stream, cx, |read| match filter.lone_message(read) {
                Some(message) => {
                    take(message);
                    Ok(true)
                }
                None => filter.run(read, ready).map(|()| false),
            }))??;
        *is_library_waiting = is_taken;
        Poll::Ready(Ok(is_taken))
    }

    fn note_write<T>(&mut self, written: Poll<T>) -> Poll<T> {
        self.is_write_blocked = written.is_pending();
        written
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
    fn is_between_messages(&self) -> bool {
        self.header.is_empty() && self.passing == 0 && self.dropping == 0 && !self.is_within_message
    }

    /// Returns the payload if `input` is one valid frame with a complete message.
    fn lone_message<'i>(&self, input: &'i [u8]) -> Option<&'i [u8]> {
        let mut cursor = Cursor::new(input);
        let (header, length) = FrameHeader::parse(&mut cursor).ok()??;
        let payload = &input[cursor.position() as usize..];
        let is_plain = [Data::Text, Data::Binary]
            .into_iter()
            .any(|kind| header == FrameHeader { opcode: OpCode::Data(kind), ..FrameHeader::default() });
        (is_plain && length == payload.len() as u64 && length <= self.limit).then_some(payload)
    }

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
            self.is_within_message = !header.is_final;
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
        let FrameLimit { stream, filter, ready, is_library_waiting, .. } = self.get_mut();
        // The library reads only when it has no complete frame left.
        *is_library_waiting = true;
        while ready.is_empty() {
            let has_ended = ready!(poll_read_at_most(MAX_READ_BYTES, stream, cx, |read| {
                ready.reserve_exact(read.len());
                filter.run(read, ready).map(|()| read.is_empty())
            }))??;
            if has_ended {
                break;
            }
        }
        *is_library_waiting = false;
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
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.note_write(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.note_write(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use futures_util::{FutureExt, StreamExt};
    use proptest::{collection::vec, prelude::*};
    use tokio::io::{AsyncWriteExt as _, DuplexStream};
    use tokio_tungstenite::{
        WebSocketStream,
        tungstenite::protocol::{Role, frame::Frame},
    };

    use super::*;

    const LIMIT: usize = 200;

    /// Returns the messages that have arrived, as a source reads them, and how many the library has not seen.
    fn read_all(socket: &mut WebSocketStream<FrameLimit<DuplexStream>>) -> (Vec<Vec<u8>>, usize) {
        let (cx, mut all, mut lone) = (&mut Context::from_waker(Waker::noop()), Vec::new(), 0);
        while let Poll::Ready(is_lone) = socket.get_mut().poll_lone_message(cx, |bytes| all.push(bytes.to_vec())) {
            if is_lone.unwrap() {
                lone += 1;
            } else if let Some(message) = socket.next().now_or_never().map(|it| it.unwrap().unwrap()) {
                all.extend(message.is_binary().then(|| message.into_data().to_vec()));
            } else {
                break;
            }
        }
        (all, lone)
    }

    proptest! {
        #[test]
        fn lone_messages_keep_their_place_among_the_others(
            messages in vec((vec(0..300_usize, 1..3), any::<bool>()), 1..8),
            pauses in vec(0..3_u8, 32),
        ) {
            let (client, mut server) = tokio::io::duplex(1 << 16);
            let limited = FrameLimit::new(client, &[], LIMIT).unwrap();
            let mut socket = WebSocketStream::from_raw_socket(limited, Role::Client, None).now_or_never().unwrap();
            let (mut pauses, mut received, mut expected) = (pauses.into_iter().cycle(), Vec::new(), Vec::new());
            let mut send = |frame: Frame, pause: u8| {
                let mut wire = Vec::new();
                frame.format(&mut wire).unwrap();
                // The socket is read not at all, after the frame, or also within it.
                let pieces = wire.chunks(if pause == 2 { wire.len().div_ceil(2) } else { wire.len() });
                pieces.fold(0, |lone, piece| {
                    server.write_all(piece).now_or_never().unwrap().unwrap();
                    let (more, more_lone) = if pause > 0 { read_all(&mut socket) } else { (Vec::new(), 0) };
                    received.extend(more);
                    lone + more_lone
                })
            };
            for (number, (fragments, has_ping)) in messages.iter().enumerate() {
                for (at, length) in fragments.iter().enumerate() {
                    let kind = OpCode::Data(if at == 0 { Data::Text } else { Data::Continue });
                    send(Frame::message(vec![number as u8; *length], kind, at + 1 == fragments.len()), pauses.next().unwrap());
                    if *has_ping {
                        send(Frame::ping(&b"ping"[..]), pauses.next().unwrap());
                    }
                }
                expected.push(vec![number as u8; fragments.iter().sum::<usize>().min(LIMIT)]);
            }
            send(Frame::ping(&b"last"[..]), 1);
            prop_assert_eq!(send(Frame::message(&b"lone"[..], OpCode::Data(Data::Text), true), 1), 1);
            expected.push(b"lone".to_vec());
            prop_assert_eq!(received, expected);
        }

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
