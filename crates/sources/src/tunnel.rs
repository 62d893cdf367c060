//! Carries a stream of bytes in WebSocket frames. It does no I/O.
//!
//! The WebSocket library collects each message in memory, and fails if one is too large. A broker would send that
//! message again after each reconnect. Here, the library only reads and writes the frames' headers, and the payload is
//! passed on as it arrives, so that the broker's own protocol can reject an oversized message.

use std::io::Cursor;

use bytes::{Buf, BytesMut};
use tokio_tungstenite::tungstenite::protocol::frame::{
    Frame, FrameHeader,
    coding::{Control, Data, OpCode},
};

use crate::broker_data::InvalidBrokerData;

/// The limit of RFC 6455 for the payload of a ping, a pong or a close frame.
const MAX_CONTROL_BYTES: u64 = 125;

/// The frames of one connection.
#[derive(Default)]
pub struct WebSocketTunnel {
    /// An incomplete header or control frame.
    unread: BytesMut,
    /// The number of bytes that are left of the current data frame.
    remaining: u64,
    has_closed: bool,
}

impl WebSocketTunnel {
    /// Adds the payload in `bytes` to `input`, and the responses to pings to `output`.
    ///
    /// # Errors
    /// Describes an invalid frame.
    pub fn receive(
        &mut self,
        bytes: &[u8],
        input: &mut BytesMut,
        output: &mut Vec<u8>,
    ) -> Result<(), InvalidBrokerData> {
        self.unread.extend_from_slice(bytes);
        while !self.has_closed {
            let passed = self.remaining.min(self.unread.len() as u64);
            input.extend_from_slice(&self.unread.split_to(passed as usize));
            self.remaining -= passed;
            let mut cursor = Cursor::new(&self.unread[..]);
            let Some((header, length)) =
                FrameHeader::parse(&mut cursor).map_err(|error| InvalidBrokerData(error.to_string()))?
            else {
                break;
            };
            let start = cursor.position() as usize;
            match header.opcode {
                _ if header.mask.is_some() || header.rsv1 => {
                    return Err(InvalidBrokerData("a frame is masked or compressed".into()));
                }
                OpCode::Data(_) => {
                    self.unread.advance(start);
                    self.remaining = length;
                }
                OpCode::Control(_) if length > MAX_CONTROL_BYTES => {
                    return Err(InvalidBrokerData("a control frame is too long".into()));
                }
                OpCode::Control(_) if self.unread.len() < start + length as usize => break,
                OpCode::Control(kind) => {
                    let payload = self.unread.split_to(start + length as usize).split_off(start);
                    if kind == Control::Ping {
                        write(Frame::pong(payload), output);
                    }
                    self.has_closed = kind == Control::Close;
                }
            }
        }
        if self.unread.is_empty() || self.has_closed {
            self.unread = BytesMut::new();
        }
        Ok(())
    }

    /// True if the server has sent a close frame.
    pub fn has_closed(&self) -> bool {
        self.has_closed
    }

    pub(crate) fn send(bytes: &[u8], output: &mut Vec<u8>) {
        write(Frame::message(bytes.to_vec(), OpCode::Data(Data::Binary), true), output);
    }
}

fn write(mut frame: Frame, output: &mut Vec<u8>) {
    // The mask protects proxies from the scripts in a browser, so a predictable one does no harm here.
    frame.header_mut().mask = Some(getrandom::u32().unwrap_or_default().to_be_bytes());
    frame.format(output).expect("a vector accepts all bytes");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_payload_of_a_huge_frame_is_passed_on_as_it_arrives() {
        let (mut tunnel, mut input) = (WebSocketTunnel::default(), BytesMut::new());
        tunnel.receive(b"\x82\x7f\0\0\x01\0\0\0\0\0abc", &mut input, &mut Vec::new()).unwrap();
        assert_eq!((&input[..], tunnel.unread.len()), (&b"abc"[..], 0));
    }

    #[test]
    fn payloads_are_joined_and_pings_are_answered_in_any_chunks() {
        let long = [&b"\x80\x7e\x01\0"[..], &[b'c'; 256]].concat();
        let frames = [&b"\x02\x02ab\x89\x01p"[..], &long, b"\x82\0\x88\x02\x03\xe8\x82\x01x"].concat();
        for size in 1..frames.len() {
            let (mut tunnel, mut input, mut output) = (WebSocketTunnel::default(), BytesMut::new(), Vec::new());
            frames.chunks(size).for_each(|chunk| tunnel.receive(chunk, &mut input, &mut output).unwrap());
            assert_eq!(input, [&b"ab"[..], &[b'c'; 256]].concat());
            assert_eq!((&output[..2], output[2] ^ output[6], output.len()), (&b"\x8a\x81"[..], b'p', 7));
            assert!(tunnel.has_closed());
        }
    }
}
