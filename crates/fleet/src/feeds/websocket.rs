//! The subset of WebSocket (RFC 6455) that the feed server needs: accepting the handshake, reading short frames, and
//! writing frames. Writing is deterministic, so a partly sent frame can be generated again and resumed at any byte.

use std::io::Cursor;

use tokio_tungstenite::tungstenite::{
    handshake::derive_accept_key,
    protocol::frame::{FrameHeader, coding::OpCode},
};

/// Maximum size in bytes of a frame from a client. Clients only send hello, ping and close frames, which are short.
const MAX_READER_FRAME_BYTES: u64 = 16 * 1024;

const TEXT: u8 = 0x1;
const CLOSE: u8 = 0x8;
const PING: u8 = 0x9;
const PONG: u8 = 0xA;

/// A WebSocket message from a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ReaderMessage {
    /// A text message.
    Text(Vec<u8>),
    /// A ping, with the payload to return in the pong.
    Ping(Vec<u8>),
    /// The client is closing the connection.
    Close,
}

/// The client violated the protocol, or used a feature that this server does not support.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct InvalidFrame;

/// Reassembles frames from the bytes read from a socket. Holds no buffer between frames.
#[derive(Debug, Default)]
pub(super) struct Frames {
    pending: Vec<u8>,
}

impl Frames {
    /// Adds bytes from the socket and returns the messages that are now complete.
    pub(super) fn take(&mut self, bytes: &[u8]) -> Result<Vec<ReaderMessage>, InvalidFrame> {
        self.pending.extend_from_slice(bytes);
        let mut messages = Vec::new();
        let mut used = 0;
        while let Some((frame, length)) = parse(&self.pending[used..])? {
            messages.extend(frame);
            used += length;
        }
        self.pending.drain(..used);
        if self.pending.is_empty() {
            self.pending = Vec::new();
        }
        Ok(messages)
    }
}

/// Parses the frame at the start of `bytes` and returns it with its total length, or `None` if it is incomplete.
fn parse(bytes: &[u8]) -> Result<Option<(Option<ReaderMessage>, usize)>, InvalidFrame> {
    let mut cursor = Cursor::new(bytes);
    let Some((header, length)) = FrameHeader::parse(&mut cursor).map_err(|_| InvalidFrame)? else { return Ok(None) };
    let (Some(mask), true, ..=MAX_READER_FRAME_BYTES) = (header.mask, header.is_final, length) else {
        return Err(InvalidFrame);
    };
    let place = cursor.position() as usize..(cursor.position() + length) as usize;
    let Some(body) = bytes.get(place.clone()) else { return Ok(None) };
    let body: Vec<u8> = body.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask).collect();
    let message = match u8::from(header.opcode) {
        TEXT => Some(ReaderMessage::Text(body)),
        PING => Some(ReaderMessage::Ping(body)),
        CLOSE => Some(ReaderMessage::Close),
        PONG => None,
        _ => return Err(InvalidFrame),
    };
    Ok(Some((message, place.end)))
}

/// Appends a complete text frame whose payload is written by `body`.
pub(super) fn text_frame(out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>)) {
    frame(TEXT, out, body);
}

/// Builds the pong frame for a ping with the given payload.
pub(super) fn pong(body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    frame(PONG, &mut out, |out| out.extend_from_slice(body));
    out
}

fn frame(opcode: u8, out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    body(out);
    let (header, length) = (FrameHeader { opcode: OpCode::from(opcode), ..FrameHeader::default() }, out.len() - start);
    header.format(length as u64, out).expect("writing to memory cannot fail");
    out[start..].rotate_left(length);
}

/// Builds the response to an opening handshake, or returns `None` if `request` is not a handshake.
pub(super) fn accept(request: &str) -> Option<String> {
    let header =
        |line: &str| line.split_once(':').map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()));
    let key = request.lines().filter_map(header).find(|(name, _)| name == "sec-websocket-key")?.1;
    let accept = derive_accept_key(key.as_bytes());
    Some(format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: {accept}\r\n\r\n"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn masked(opcode: u8, body: &[u8]) -> Vec<u8> {
        let mask = [7, 1, 200, 30];
        let mut out = vec![0x80 | opcode];
        match body.len() {
            0..=125 => out.push(0x80 | body.len() as u8),
            _ => {
                out.push(0x80 | 126);
                out.extend_from_slice(&(body.len() as u16).to_be_bytes());
            }
        }
        out.extend_from_slice(&mask);
        out.extend(body.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
        out
    }

    #[test]
    fn frames_are_reassembled_from_chunks_of_any_size() {
        let long = vec![b'x'; 300];
        let stream =
            [masked(TEXT, b"hello"), masked(PING, b"are you there"), masked(TEXT, &long), masked(CLOSE, &[])].concat();
        for piece in [1, 2, 3, 7, 1000] {
            let mut frames = Frames::default();
            let messages: Vec<ReaderMessage> =
                stream.chunks(piece).flat_map(|bytes| frames.take(bytes).unwrap()).collect();
            let expected = [
                ReaderMessage::Text(b"hello".into()),
                ReaderMessage::Ping(b"are you there".into()),
                ReaderMessage::Text(long.clone()),
                ReaderMessage::Close,
            ];
            assert_eq!(messages, expected, "in pieces of {piece}");
            assert_eq!(frames.pending.capacity(), 0);
        }
    }

    #[test]
    fn an_unmasked_or_huge_frame_is_refused() {
        assert_eq!(Frames::default().take(&[0x81, 1, b'x']), Err(InvalidFrame));
        assert_eq!(Frames::default().take(&[0x81, 0xff, 0, 0, 0, 0, 1, 0, 0, 0, 1, 2, 3, 4]), Err(InvalidFrame));
        assert_eq!(Frames::default().take(&[0x81, 0xfe, 0xff, 0xff, 1, 2, 3, 4]), Err(InvalidFrame));
    }

    #[test]
    fn frame_headers_are_correct_for_all_three_length_encodings() {
        let head = |length: usize| {
            let mut out = vec![0xEE];
            text_frame(&mut out, |out| out.resize(out.len() + length, b'x'));
            assert!(out.ends_with(&vec![b'x'; length.min(10)]));
            (out[1..4].to_vec(), out.len() - 1)
        };
        assert_eq!(head(5), (vec![0x81, 5, b'x'], 7));
        assert_eq!(head(300), (vec![0x81, 126, 1], 304));
        assert_eq!(head(70_000), (vec![0x81, 127, 0], 70_010));
        assert_eq!(pong(b"hi"), [0x8A, 2, b'h', b'i']);
    }

    #[test]
    fn the_example_handshake_from_the_rfc_gets_the_expected_accept_header() {
        let request = "GET /chat HTTP/1.1\r\nHost: x\r\nsec-websocket-KEY: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
        assert!(accept(request).unwrap().contains("Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"));
        assert_eq!(accept("GET / HTTP/1.1\r\n\r\n"), None);
    }
}
