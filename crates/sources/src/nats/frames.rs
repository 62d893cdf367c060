//! Splits a NATS server's bytes into frames of a limited size, and decodes them with `watermelon-proto`. It does no I/O.
//!
//! A stream stores whatever subject and headers a publisher sends. The library fails on some of them, which would stop a
//! flow at that message for good. It therefore gets a message's control line alone, and the headers stay raw.

use bytes::{Buf, Bytes, BytesMut};
use serde::Deserialize;
use tenure_codec::decoder::{BrokerFacts, HeaderVisitor, MessageMetadata, sample};
use tenure_document::flow::broker_position::nats::StreamMessageId;
use watermelon_proto::{
    Subject,
    error::ServerError,
    proto::{ServerOp, decode_frame},
};

use crate::broker_data::InvalidBrokerData;

/// Maximum length of a control line, and the room for a message's headers, in bytes.
const MAX_LINE_BYTES: usize = 64 * 1024;

/// A frame from the server.
#[derive(Debug, PartialEq)]
pub enum NatsFrame {
    /// The server's description of itself.
    Info(NatsGreeting),
    /// A message of a stream, a response, or a status.
    Message(NatsMessage),
    /// An error's kind, and the error in the server's words.
    Error(ServerError, String),
    /// A ping, which needs a response.
    Ping,
    /// The response to a ping.
    Pong,
    /// The confirmation of an operation.
    Confirmation,
}

/// The fields of `INFO` that Tenure uses. The library's own type rejects a server whose `host` is a name.
#[derive(Debug, PartialEq, Default, Deserialize)]
#[serde(default)]
pub struct NatsGreeting {
    pub(super) tls_required: bool,
    pub(super) tls_available: bool,
    pub(super) nonce: String,
    version: String,
}

impl NatsGreeting {
    /// False for a server before version 2.9, which ignores a request that names a consumer in its subject.
    pub(super) fn has_named_consumers(&self) -> bool {
        let mut numbers = self.version.split('.').map(|number| number.parse::<u32>().ok());
        numbers.next().flatten().zip(numbers.next().flatten()).is_none_or(|version| version >= (2, 9))
    }
}

/// A message of a stream, a response, or a status.
#[derive(Debug, PartialEq)]
pub struct NatsMessage {
    pub(super) subscription: u64,
    subject: Subject,
    /// Present if the message is from a stream.
    pub(super) delivery: Option<StreamDelivery>,
    headers: Bytes,
    /// The payload, or its start if it is too long.
    pub(super) payload: Bytes,
    /// The full length of the payload.
    pub(super) length: usize,
}

/// The facts that JetStream puts into the reply subject of a stream's message.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct StreamDelivery {
    pub(super) id: StreamMessageId,
    /// The number of messages that the consumer has delivered, including this one.
    pub(super) consumer_sequence: u64,
    /// The number of messages that the consumer has yet to deliver.
    pub(super) pending: u64,
}

impl StreamDelivery {
    /// Parses `$JS.ACK.STREAM.CONSUMER.DELIVERIES.SEQUENCE.CONSUMER_SEQUENCE.TIME.PENDING`. A longer form has a domain
    /// and an account before the stream.
    fn parse(reply: &str) -> Option<StreamDelivery> {
        let tokens = reply.strip_prefix("$JS.ACK.")?;
        let is_short = memchr::memchr_iter(b'.', tokens.as_bytes()).count() == 6;
        let mut tokens = tokens.split('.').skip(if is_short { 3 } else { 5 });
        let mut number = || tokens.next()?.parse().ok();
        let (sequence, consumer_sequence, time, pending) = (number()?, number()?, number()?, number()?);
        Some(StreamDelivery { id: StreamMessageId { sequence, time }, consumer_sequence, pending })
    }
}

impl NatsMessage {
    fn header_lines(&self) -> impl Iterator<Item = &[u8]> {
        self.headers.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty())
    }

    /// Returns the status code and its description, such as `408 Request Timeout`, or an empty string.
    pub(super) fn status(&self) -> String {
        sample(self.header_lines().next().and_then(|line| line.strip_prefix(b"NATS/1.0 ")).unwrap_or_default())
    }

    /// True if this is the status which says that nothing has subscribed to the subject of a request.
    pub(super) fn has_no_responders(&self) -> bool {
        self.status().starts_with("503")
    }

    /// Returns the value of a header that holds a number.
    pub(super) fn number(&self, header: &str) -> Option<u64> {
        let value = self.header_lines().find_map(|line| line.strip_prefix(header.as_bytes())?.strip_prefix(b":"))?;
        std::str::from_utf8(value).ok()?.trim().parse().ok()
    }

    /// Returns the approximate memory that the message uses, in bytes.
    pub(super) fn weight(&self) -> usize {
        size_of::<NatsMessage>() + self.subject.len() + self.headers.len() + self.payload.len()
    }
}

impl MessageMetadata for NatsMessage {
    fn visit_headers(&self, visit: &mut HeaderVisitor<'_>) {
        for line in self.header_lines().skip(1) {
            let mut parts = line.splitn(2, |byte| *byte == b':');
            visit(parts.next().unwrap_or_default(), parts.next().map(<[u8]>::trim_ascii));
        }
    }

    fn facts(&self) -> BrokerFacts<'_> {
        BrokerFacts {
            topic: Some((&self.subject, '.')),
            offset: self.delivery.map(|it| it.id.sequence),
            unix_micros: self.delivery.map(|it| (it.id.time / 1_000) as i64),
            ..BrokerFacts::default()
        }
    }
}

/// Decodes the frames of one connection.
pub struct NatsDecoder {
    /// The size of the largest payload that must be received completely.
    pub(super) limit: usize,
    /// The number of bytes that are left of the previous message.
    skipping: usize,
}

impl NatsDecoder {
    /// Creates a decoder that keeps only the start of a message which is much longer than `limit` bytes.
    pub fn new(limit: usize) -> NatsDecoder {
        NatsDecoder { limit, skipping: 0 }
    }

    /// Removes the next frame from `input`. Returns `None` if more input is needed.
    ///
    /// # Errors
    /// Describes an invalid frame. The connection must then be closed.
    pub fn decode(&mut self, input: &mut BytesMut) -> Result<Option<NatsFrame>, InvalidBrokerData> {
        let skipped = self.skipping.min(input.len());
        input.advance(skipped);
        self.skipping -= skipped;
        let Some(end) = memchr::memchr(b'\n', &input[..input.len().min(MAX_LINE_BYTES)]) else {
            return if input.len() < MAX_LINE_BYTES {
                Ok(None)
            } else {
                Err(InvalidBrokerData("a line is too long".into()))
            };
        };
        if input.starts_with(b"MSG ") || input.starts_with(b"HMSG ") {
            return self.message(input, end + 1).map(|message| message.map(NatsFrame::Message));
        }
        let line = input.split_to(end + 1).freeze();
        if let Some(json) = line.strip_prefix(b"INFO ") {
            return serde_json::from_slice(json)
                .map(|info| Some(NatsFrame::Info(info)))
                .map_err(|_| InvalidBrokerData(sample(&line)));
        }
        Ok(Some(match decode_frame(&mut line.clone()) {
            Ok(ServerOp::Ping) => NatsFrame::Ping,
            Ok(ServerOp::Pong) => NatsFrame::Pong,
            Ok(ServerOp::Success) => NatsFrame::Confirmation,
            // The library's error omits the subject of a permissions violation.
            Ok(ServerOp::Error { error }) => NatsFrame::Error(error, sample(line["-ERR".len()..].trim_ascii())),
            Ok(ServerOp::Info { .. } | ServerOp::Message { .. }) | Err(_) => {
                return Err(InvalidBrokerData(sample(&line)));
            }
        }))
    }

    fn message(&mut self, input: &mut BytesMut, line_bytes: usize) -> Result<Option<NatsMessage>, InvalidBrokerData> {
        let line = String::from_utf8_lossy(&input[..line_bytes]);
        let invalid = || InvalidBrokerData(sample(line.as_bytes()));
        let (head, total) = last_number(&line).ok_or_else(invalid)?;
        let (head, header_bytes) = head.strip_prefix('H').map_or(Some((head, 0)), last_number).ok_or_else(invalid)?;
        let length = total.checked_sub(header_bytes).ok_or_else(invalid)?;
        let kept = total.min(self.limit + MAX_LINE_BYTES);
        if input.len() < line_bytes + kept {
            return Ok(None);
        }
        let Ok(ServerOp::Message { message }) = decode_frame(&mut [head, " 0\r\n\r\n"].concat().into()) else {
            return Err(invalid());
        };
        input.advance(line_bytes);
        let mut payload = input.split_to(kept).freeze();
        self.skipping = total - kept + "\r\n".len();
        Ok(Some(NatsMessage {
            subscription: message.subscription_id.into(),
            subject: message.base.subject,
            delivery: message.base.reply_subject.and_then(|reply| StreamDelivery::parse(&reply)),
            headers: payload.split_to(header_bytes.min(kept)),
            payload,
            length,
        }))
    }
}

/// Splits a length off the end of a control line.
fn last_number(line: &str) -> Option<(&str, usize)> {
    let (head, number) = line.trim_ascii_end().rsplit_once(' ')?;
    Some((head, number.parse::<u32>().ok()? as usize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_and_long_jetstream_reply_subjects_are_parsed() {
        let id = StreamMessageId { sequence: 20, time: 4_000 };
        for reply in
            ["$JS.ACK.S.c.1.20.3.4000.5", "$JS.ACK.hub.acc.S.c.1.20.3.4000.5", "$JS.ACK._.a.S.c.1.20.3.4000.5.x"]
        {
            assert_eq!(StreamDelivery::parse(reply), Some(StreamDelivery { id, consumer_sequence: 3, pending: 5 }));
        }
    }

    #[test]
    fn named_consumers_require_server_version_2_9_or_later() {
        let has = |version: &str| NatsGreeting { version: version.into(), ..Default::default() }.has_named_consumers();
        assert_eq!(["2.8.4", "2.9.0", "2.10.1-RC.2", "3.0.0", ""].map(has), [false, true, true, true, true]);
    }

    #[test]
    fn reading_continues_after_an_oversized_message_with_a_binary_subject() {
        let mut input =
            BytesMut::from(&[&b"MSG a*\xff 1 100000\r\n"[..], &vec![b'x'; 100_000], b"\r\nPING\r\n"].concat()[..]);
        let mut decoder = NatsDecoder::new(10);
        let Ok(Some(NatsFrame::Message(message))) = decoder.decode(&mut input) else { panic!("no message") };
        assert_eq!((message.length, message.payload.len()), (100_000, 10 + MAX_LINE_BYTES));
        assert_eq!(decoder.decode(&mut input), Ok(Some(NatsFrame::Ping)));
    }
}
