//! Carries a broker's stream of bytes in WebSocket frames. The broker's own protocol rejects an oversized message.

use bytes::BytesMut;
use tungstenite::protocol::frame::{
    Frame,
    coding::{Data, OpCode},
};

use crate::{
    broker_data::InvalidBrokerData,
    websocket_frames::{FramePart, FrameReader, write},
};

/// The frames of one connection.
#[derive(Default)]
pub struct WebSocketTunnel {
    frames: FrameReader,
    has_closed: bool,
}

impl WebSocketTunnel {
    /// Adds the payload in `bytes` to `input`, and the responses to pings to `output`.
    ///
    /// # Errors
    /// Describes an invalid frame.
    pub fn receive(
        &mut self,
        mut bytes: &[u8],
        input: &mut BytesMut,
        output: &mut Vec<u8>,
    ) -> Result<(), InvalidBrokerData> {
        while !self.has_closed {
            match self.frames.next(&mut bytes, output).map_err(|error| InvalidBrokerData(error.to_string()))? {
                Some(FramePart::Data(piece, _)) => input.extend_from_slice(piece),
                Some(FramePart::Close(_)) => self.has_closed = true,
                None => break,
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_payload_of_a_huge_frame_is_passed_on_as_it_arrives() {
        let (mut tunnel, mut input) = (WebSocketTunnel::default(), BytesMut::new());
        tunnel.receive(b"\x82\x7f\0\0\x01\0\0\0\0\0abc", &mut input, &mut Vec::new()).unwrap();
        assert_eq!(&input[..], b"abc");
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
