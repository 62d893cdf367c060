//! A flow's position in a JetStream stream.

use std::{cmp::Ordering, fmt};

use super::{InvalidPosition, direction, named_start};

/// The part of an error that describes the valid positions.
pub const POSITION_FORMS: &str =
    "must be earliest, latest, or the stream sequence of the last message that counts as read";

/// Identifies a message. A recreated stream reuses sequence numbers, but not their times.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamMessageId {
    /// The stream sequence.
    pub sequence: u64,
    /// When the stream received the message, in nanoseconds since 1970.
    pub time: u64,
}

/// A position in a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StreamPosition {
    /// After this sequence, with nothing known about the stream. Written as the number.
    Sequence(u64),
    /// After this message, which the flow has read. Written as `[sequence,time]`.
    Read(StreamMessageId),
    /// After a sequence that the flow has skipped, in the stream that had this message. Written as
    /// `[sequence,time,skipped]`.
    Skipped(StreamMessageId, u64),
}

impl StreamPosition {
    /// Parses the text form.
    pub fn parse(text: &str) -> Option<StreamPosition> {
        if let Ok(sequence) = text.trim().parse() {
            return Some(StreamPosition::Sequence(sequence));
        }
        match *serde_json::from_str::<Vec<u64>>(text).ok()? {
            [sequence, time] => Some(StreamPosition::Read(StreamMessageId { sequence, time })),
            [sequence, time, skipped] => Some(StreamPosition::Skipped(StreamMessageId { sequence, time }, skipped)),
            _ => None,
        }
    }

    /// Returns the last sequence that the flow has read or skipped.
    pub fn sequence(self) -> u64 {
        match self {
            StreamPosition::Sequence(sequence) | StreamPosition::Skipped(_, sequence) => sequence,
            StreamPosition::Read(message) => message.sequence,
        }
    }

    /// Returns the message that identifies the stream, if the flow knows one.
    pub fn message(self) -> Option<StreamMessageId> {
        match self {
            StreamPosition::Sequence(_) => None,
            StreamPosition::Read(message) | StreamPosition::Skipped(message, _) => Some(message),
        }
    }
}

impl fmt::Display for StreamPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StreamPosition::Sequence(sequence) => write!(f, "{sequence}"),
            StreamPosition::Read(it) => write!(f, "[{},{}]", it.sequence, it.time),
            StreamPosition::Skipped(it, skipped) => write!(f, "[{},{},{skipped}]", it.sequence, it.time),
        }
    }
}

/// See [`SourceSettings::check_position`](crate::flow::spec::SourceSettings::check_position).
pub(crate) fn check_seek(position: &str, current: Option<&str>) -> Result<Option<Ordering>, InvalidPosition> {
    if let Some(start) = named_start(position) {
        return Ok(Some(direction(start)));
    }
    let sequence = StreamPosition::parse(position).ok_or(InvalidPosition::Malformed(POSITION_FORMS))?.sequence();
    Ok(current.and_then(StreamPosition::parse).map(|current| sequence.cmp(&current.sequence())))
}
