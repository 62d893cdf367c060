//! Reads and writes the frames of a WebSocket client. It does no I/O.
//!
//! The WebSocket library closes the connection if a message is too large or is not valid UTF-8. The upstream would send
//! that message again after each reconnect, and the flow would never get past it. Here, the library only handles the
//! frames' headers, and the payload is passed on as it arrives.

use std::{borrow::Cow, io::Cursor};

use tenure_codec::record::MAX_REJECTED_BYTES;
use tenure_connector::source::{Chunk, End};
use tungstenite::{
    Error,
    error::ProtocolError,
    protocol::frame::{
        Frame, FrameHeader,
        coding::{Control, Data, OpCode},
    },
};

/// The limit of RFC 6455 for the payload of a ping, a pong or a close frame.
const MAX_CONTROL_BYTES: usize = 125;
const MAX_HEADER_BYTES: usize = 14;
/// A server that leaves this much unread gets no further pongs, which would otherwise fill the node's memory.
const MAX_UNSENT_BYTES: usize = 64 * 1024;

/// The frames that arrive on one connection.
#[derive(Default)]
pub(crate) struct FrameReader {
    /// An incomplete header or control frame.
    head: Vec<u8>,
    /// The number of bytes that are left of the current data frame.
    remaining: Option<u64>,
    /// Whether further frames of the current message follow the latest one.
    is_within_message: bool,
}

/// What a connection has delivered.
pub(crate) enum FramePart<'a> {
    /// A piece of a message, and whether it is the last one.
    Data(&'a [u8], bool),
    /// The payload of a close frame.
    Close(Vec<u8>),
}

/// Joins the pieces of each message, and keeps only the start of an oversized one.
pub(crate) struct PartialMessage {
    bytes: Vec<u8>,
    length: u64,
    limit: u32,
}

impl FrameReader {
    /// Returns how much of the current data frame has not arrived yet.
    pub(crate) fn remaining(&self) -> u64 {
        self.remaining.unwrap_or(0)
    }

    /// Takes the next part from `input`, and adds the responses to pings to `output`. Returns `None` once `input` is
    /// empty.
    pub(crate) fn next<'a>(
        &mut self,
        input: &mut &'a [u8],
        output: &mut Vec<u8>,
    ) -> Result<Option<FramePart<'a>>, Error> {
        while !input.is_empty() && self.remaining.is_none() {
            let known = std::mem::take(&mut self.head);
            let new = &input[..input.len().min(MAX_HEADER_BYTES + MAX_CONTROL_BYTES)];
            let joined = if known.is_empty() { Cow::Borrowed(new) } else { [&known, new].concat().into() };
            let mut cursor = Cursor::new(&*joined);
            let header = FrameHeader::parse(&mut cursor)?;
            let control = header.as_ref().map(|(header, length)| self.begin(header, *length)).transpose()?;
            let start = cursor.position() as usize;
            let Some((payload, (header, _))) = control.and_then(|length| joined[start..].get(..length)).zip(header)
            else {
                (self.head, *input) = (joined.into_owned(), &[]);
                break;
            };
            *input = &input[start + payload.len() - known.len()..];
            match header.opcode {
                OpCode::Control(Control::Close) => return Ok(Some(FramePart::Close(payload.to_vec()))),
                OpCode::Control(Control::Ping) if output.len() < MAX_UNSENT_BYTES => {
                    write(Frame::pong(payload.to_vec()), output);
                }
                OpCode::Control(_) | OpCode::Data(_) => (),
            }
        }
        let Some(remaining) = self.remaining.filter(|bytes| *bytes == 0 || !input.is_empty()) else { return Ok(None) };
        let piece;
        (piece, *input) = input.split_at(remaining.min(input.len() as u64) as usize);
        self.remaining = Some(remaining - piece.len() as u64).filter(|bytes| *bytes > 0);
        Ok(Some(FramePart::Data(piece, self.remaining.is_none() && !self.is_within_message)))
    }

    /// Checks a frame's header. Returns the length of a control frame's payload, or 0.
    fn begin(&mut self, header: &FrameHeader, length: u64) -> Result<usize, ProtocolError> {
        match header.opcode {
            _ if header.rsv1 || header.rsv2 || header.rsv3 => Err(ProtocolError::NonZeroReservedBits),
            _ if header.mask.is_some() => Err(ProtocolError::MaskedFrameFromServer),
            OpCode::Control(_) if !header.is_final => Err(ProtocolError::FragmentedControlFrame),
            OpCode::Control(_) if length > MAX_CONTROL_BYTES as u64 => Err(ProtocolError::ControlFrameTooBig),
            OpCode::Control(_) => Ok(length as usize),
            OpCode::Data(kind) if (kind == Data::Continue) == self.is_within_message => {
                (self.remaining, self.is_within_message) = (Some(length), !header.is_final);
                Ok(0)
            }
            OpCode::Data(Data::Continue) => Err(ProtocolError::UnexpectedContinueFrame),
            OpCode::Data(kind) => Err(ProtocolError::ExpectedFragment(kind)),
        }
    }
}

impl PartialMessage {
    pub(crate) fn new(limit: u32) -> PartialMessage {
        PartialMessage { bytes: Vec::new(), length: 0, limit }
    }

    /// Adds a piece, of whose frame `remaining` bytes are still to come. Passes the message on after its last piece.
    pub(crate) fn add(&mut self, piece: &[u8], remaining: u64, is_last: bool, take: impl FnOnce(Chunk<'_>)) {
        self.length += piece.len() as u64;
        let is_oversized = self.length.saturating_add(remaining) > self.limit.into();
        let is_copied = !is_last || !self.bytes.is_empty() || is_oversized;
        if is_copied {
            self.bytes.extend_from_slice(piece);
        }
        if is_oversized {
            self.bytes.truncate(MAX_REJECTED_BYTES.min(self.limit as usize));
        }
        if is_last {
            let PartialMessage { bytes, length, .. } = std::mem::replace(self, PartialMessage::new(self.limit));
            let end = if is_oversized { End::Oversized(length) } else { End::Record };
            take(Chunk { bytes: if is_copied { &bytes } else { piece }, end });
        }
    }
}

/// Appends a client's frame to `output`.
pub(crate) fn write(mut frame: Frame, output: &mut Vec<u8>) {
    // The mask protects proxies from the scripts in a browser, so a predictable one does no harm here.
    frame.header_mut().mask = Some(getrandom::u32().unwrap_or_default().to_be_bytes());
    frame.format(output).expect("a vector accepts all bytes");
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const LIMIT: usize = 200;

    proptest! {
        #[test]
        fn only_oversized_messages_are_truncated_however_the_frames_arrive(
            messages in vec(vec((prop_oneof![Just(0), 0..300_usize], 0..=MAX_CONTROL_BYTES), 1..4), 1..6),
            size in prop_oneof![1..40_usize, 1..2000_usize],
        ) {
            let (mut wire, mut expected, mut pong_bytes) = (Vec::new(), Vec::new(), 0);
            for (number, fragments) in messages.iter().enumerate() {
                for (at, (length, ping)) in fragments.iter().enumerate() {
                    let kind = OpCode::Data(if at == 0 { Data::Text } else { Data::Continue });
                    Frame::ping(vec![7; *ping]).format(&mut wire).unwrap();
                    let payload = vec![0xf0 + number as u8; *length];
                    Frame::message(payload, kind, at + 1 == fragments.len()).format(&mut wire).unwrap();
                    pong_bytes += 6 + ping;
                }
                let length: usize = fragments.iter().map(|(length, _)| length).sum();
                let end = if length > LIMIT { End::Oversized(length as u64) } else { End::Record };
                expected.push((vec![0xf0 + number as u8; length.min(LIMIT)], end));
            }
            let (mut frames, mut message) = (FrameReader::default(), PartialMessage::new(LIMIT as u32));
            let (mut received, mut output) = (Vec::new(), Vec::new());
            for mut input in wire.chunks(size) {
                while let Some(FramePart::Data(piece, is_last)) = frames.next(&mut input, &mut output).unwrap() {
                    message.add(piece, frames.remaining(), is_last, |it| received.push((it.bytes.to_vec(), it.end)));
                    prop_assert!(message.bytes.len() <= LIMIT);
                }
            }
            prop_assert_eq!((received, output.len(), message.bytes.capacity()), (expected, pong_bytes, 0));
        }
    }

    #[test]
    fn a_frame_that_breaks_the_protocol_is_an_error() {
        let frames: [&[u8]; 7] =
            [b"\xc1\0", b"\x81\x80mask", b"\x09\0", b"\x89\x7e\0\x7e", b"\x80\0", b"\x01\0\x81\0", b"\x83\0"];
        for mut input in frames {
            let (mut reader, shown) = (FrameReader::default(), input.escape_ascii());
            let mut parts = std::iter::from_fn(|| reader.next(&mut input, &mut Vec::new()).transpose());
            assert!(parts.any(|part| matches!(part, Err(Error::Protocol(_)))), "{shown}");
        }
    }

    #[test]
    fn the_pongs_for_a_server_that_does_not_read_are_limited() {
        let (pings, mut output) = (b"\x89\0".repeat(MAX_UNSENT_BYTES), Vec::new());
        assert!(FrameReader::default().next(&mut &pings[..], &mut output).unwrap().is_none());
        assert_eq!(output.len(), MAX_UNSENT_BYTES.next_multiple_of(6));
    }
}
