//! The entries that a flow's reader passes to its writer, and a compact queue of them.

use encoding_rs::Encoding;
use serde::{Deserialize, Serialize};
use tenure_codec::decoder::{BrokerFacts, Frame, FrameDefect, FrameSplitter, HeaderVisitor, MessageMetadata};
use tenure_connector::source::{Chunk, End};

/// One thing that a reader has received or observed.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum FeedEntry<'a> {
    /// A connection or a response begins, for which the source declared this encoding.
    Opened(Option<&'static Encoding>),
    /// The following frames arrived at this time, in microseconds since 1970.
    Arrival(i64),
    Frame(Frame<'a>),
    /// Complete lines, each of which is a frame without a defect. No backlog has these entries.
    Lines(&'a [u8]),
    /// A position that arrived without a record.
    Position(&'a [u8]),
    /// See [`End::PollStart`](tenure_connector::source::End::PollStart). No backlog has these entries.
    PollStart(&'a [u8]),
    /// An HTTP response has ended normally. It is unchanged if its status was 304.
    ResponseEnd {
        is_unchanged: bool,
    },
    /// The reader was not connected for a while, for this reason.
    Interrupted(&'a str),
    /// This many frames were dropped, because the backlog was full.
    Dropped(u64),
    /// The next frame is a CSV header, with this text. Only a backlog has these entries. They let a node find the
    /// header without the flow's document. The writer ignores them, because it may have a later document.
    Header(&'a str),
    /// An encoded [`BrokerEntry`]. Only a backlog has these entries.
    Broker(&'a [u8]),
}

/// Passes the entries that a chunk completes to `take`.
pub(crate) fn split(
    splitter: &mut FrameSplitter,
    Chunk { mut bytes, end }: Chunk<'_>,
    mut take: impl FnMut(FeedEntry<'_>),
) {
    let defective = |defect| Some(splitter.defective(bytes.into(), defect));
    let single = match end {
        End::Position => return take(FeedEntry::Position(bytes)),
        End::PollStart => return take(FeedEntry::PollStart(bytes)),
        End::Oversized(length) => defective(FrameDefect::Oversized(length)),
        End::Undecodable(error) => defective(FrameDefect::Undecodable(error.to_string().into())),
        End::Record => splitter.message(bytes),
        End::Open | End::Closed | End::Broken => None,
    };
    let mut take = |frame: Frame<'_>| take(FeedEntry::Frame(frame));
    if let Some(frame) = single {
        return take(frame);
    }
    splitter.look_ahead(bytes);
    while let Some(frame) = splitter.next(&mut bytes) {
        take(frame);
    }
    match end {
        End::Open | End::Oversized(_) | End::Undecodable(_) | End::Position | End::PollStart => (),
        End::Broken => splitter.cut_off().into_iter().for_each(take),
        End::Record => splitter.end_message(take),
        End::Closed => splitter.close(take),
    }
}

/// What a broker's live feed delivers besides frames. The encoding is part of the spool's format.
#[derive(Serialize, Deserialize)]
pub(crate) enum BrokerEntry {
    /// The next frame is the first of a message.
    Message(StoredMetadata),
    /// The next frame continues a message. The metadata is repeated, because a new writer may start at that frame.
    Continued(StoredMetadata),
    /// The source's own position has changed.
    Position(Box<str>),
    /// Messages are missing, for this reason.
    Lost(String),
}

/// The metadata of a message in a backlog.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct StoredMetadata {
    topic: Option<(String, char)>,
    headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

impl StoredMetadata {
    pub(crate) fn of(message: &dyn MessageMetadata) -> StoredMetadata {
        let mut headers = Vec::new();
        message.visit_headers(&mut |name, value| headers.push((name.to_vec(), value.map(<[u8]>::to_vec))));
        StoredMetadata { topic: message.facts().topic.map(|(topic, separator)| (topic.to_owned(), separator)), headers }
    }
}

impl MessageMetadata for StoredMetadata {
    fn visit_headers(&self, visit: &mut HeaderVisitor<'_>) {
        self.headers.iter().for_each(|(name, value)| visit(name, value.as_deref()));
    }

    fn facts(&self) -> BrokerFacts<'_> {
        let topic = self.topic.as_ref().map(|(topic, separator)| (topic.as_str(), *separator));
        BrokerFacts { topic, ..BrokerFacts::default() }
    }
}

/// Encoded entries in arrival order. Each has a tag, a number and a byte string.
#[derive(Default)]
pub(crate) struct EntryQueue {
    bytes: Vec<u8>,
    /// The number of bytes that have been consumed.
    read: usize,
}

impl EntryQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes[self.read..]
    }

    /// Returns the first entry and its encoded length.
    pub(crate) fn peek(&self) -> Option<(FeedEntry<'_>, usize)> {
        FeedEntry::decode(self.as_bytes())
    }

    /// Removes `length` bytes. An empty queue holds no memory.
    pub(crate) fn consume(&mut self, length: usize) {
        self.read += length;
        if self.read >= self.bytes.len() {
            *self = EntryQueue::default();
        }
    }
}

impl From<Vec<u8>> for EntryQueue {
    fn from(bytes: Vec<u8>) -> EntryQueue {
        EntryQueue { bytes, read: 0 }
    }
}

impl<'a> FeedEntry<'a> {
    /// Iterates over the valid entries at the start of `encoded`, with their lengths.
    pub(crate) fn all(mut encoded: &'a [u8]) -> impl Iterator<Item = (FeedEntry<'a>, usize)> {
        std::iter::from_fn(move || FeedEntry::decode(encoded).inspect(|(_, length)| encoded = &encoded[*length..]))
    }

    /// Iterates over the leading entries that are frames of valid UTF-8 without a defect, with their encoded lengths.
    pub(crate) fn texts(mut encoded: &'a [u8]) -> impl Iterator<Item = (&'a str, usize)> {
        std::iter::from_fn(move || {
            let ((0, _, bytes), rest) = postcard::take_from_bytes::<(u8, u64, &[u8])>(encoded).ok()? else {
                return None;
            };
            let length = std::mem::replace(&mut encoded, rest).len() - rest.len();
            Some((std::str::from_utf8(bytes).ok()?, length))
        })
    }

    /// True if `encoded` starts with a frame that has no defect.
    pub(crate) fn starts_with_frame(encoded: &[u8]) -> bool {
        encoded.first() == Some(&0)
    }

    /// Passes each frame of [`FeedEntry::Lines`] to `take`, or else the entry itself.
    pub(crate) fn expand(self, mut take: impl FnMut(FeedEntry<'a>)) {
        let FeedEntry::Lines(lines) = self else { return take(self) };
        for line in lines.split_inclusive(|byte| *byte == b'\n') {
            take(FeedEntry::Frame(Frame { bytes: line.trim_ascii_end().into(), defect: None }));
        }
    }

    /// Appends the entry to `out`. The encoding is part of the spool's format.
    #[inline]
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            // Most entries are such frames, whose length is a number of one or two bytes.
            FeedEntry::Frame(Frame { bytes, defect: None }) if bytes.len() < 1 << 14 => {
                out.reserve(4 + bytes.len());
                match bytes.len() {
                    length @ ..0x80 => out.extend_from_slice(&[0, 0, length as u8]),
                    length => out.extend_from_slice(&[0, 0, length as u8 | 0x80, (length >> 7) as u8]),
                }
                out.extend_from_slice(bytes);
            }
            _ => self.encode_any(out),
        }
    }

    fn encode_any(&self, out: &mut Vec<u8>) {
        let joined;
        let (tag, number, bytes): (u8, u64, &[u8]) = match self {
            FeedEntry::Frame(Frame { bytes, defect }) => match defect {
                None => (0, 0, bytes),
                Some(FrameDefect::Long(length)) => (1, *length, bytes),
                Some(FrameDefect::Oversized(length)) => (2, *length, bytes),
                Some(FrameDefect::CutOff) => (3, 0, bytes),
                Some(FrameDefect::Utf16) => (4, 0, bytes),
                Some(defect @ (FrameDefect::Undecodable(error) | FrameDefect::Unconverted(error))) => {
                    joined = [error.as_bytes(), bytes].concat();
                    (if matches!(defect, FrameDefect::Undecodable(_)) { 5 } else { 13 }, error.len() as u64, &joined)
                }
            },
            FeedEntry::Position(text) => (6, 0, text),
            FeedEntry::Arrival(micros) => (7, *micros as u64, &[]),
            FeedEntry::Opened(charset) => (8, 0, charset.map_or("", Encoding::name).as_bytes()),
            FeedEntry::ResponseEnd { is_unchanged } => (9, (*is_unchanged).into(), &[]),
            FeedEntry::Interrupted(detail) => (10, 0, detail.as_bytes()),
            FeedEntry::Dropped(count) => (11, *count, &[]),
            FeedEntry::Header(text) => (12, 0, text.as_bytes()),
            FeedEntry::Broker(bytes) => (16, 0, bytes),
            FeedEntry::PollStart(link) => (17, 0, link),
            FeedEntry::Lines(lines) => (18, 0, lines),
        };
        let mut head = [0; 21];
        let head = postcard::to_slice(&(tag, number, bytes.len()), &mut head).expect("a number has at most 10 bytes");
        out.reserve(head.len() + bytes.len());
        out.extend_from_slice(head);
        out.extend_from_slice(bytes);
    }

    /// Returns the entry at the start of `encoded` and its length, or `None` if there is no valid entry.
    pub(crate) fn decode(encoded: &'a [u8]) -> Option<(FeedEntry<'a>, usize)> {
        if let [0, 0, length @ ..0x80, rest @ ..] = encoded {
            let bytes = rest.get(..usize::from(*length))?;
            return Some((FeedEntry::Frame(Frame { bytes: bytes.into(), defect: None }), 3 + bytes.len()));
        }
        let ((tag, number, bytes), rest) = postcard::take_from_bytes::<(u8, u64, &[u8])>(encoded).ok()?;
        let frame = |bytes: &'a [u8], defect| FeedEntry::Frame(Frame { bytes: bytes.into(), defect });
        let entry = match tag {
            0 => frame(bytes, None),
            1 => frame(bytes, Some(FrameDefect::Long(number))),
            2 => frame(bytes, Some(FrameDefect::Oversized(number))),
            3 => frame(bytes, Some(FrameDefect::CutOff)),
            4 => frame(bytes, Some(FrameDefect::Utf16)),
            5 | 13 => {
                let (error, start) = bytes.split_at_checked(number.try_into().ok()?)?;
                let defect = if tag == 5 { FrameDefect::Undecodable } else { FrameDefect::Unconverted };
                frame(start, Some(defect(std::str::from_utf8(error).ok()?.into())))
            }
            6 => FeedEntry::Position(bytes),
            7 => FeedEntry::Arrival(number as i64),
            8 => FeedEntry::Opened(Encoding::for_label(bytes)),
            9 => FeedEntry::ResponseEnd { is_unchanged: number != 0 },
            10 => FeedEntry::Interrupted(std::str::from_utf8(bytes).ok()?),
            11 => FeedEntry::Dropped(number),
            12 => FeedEntry::Header(std::str::from_utf8(bytes).ok()?),
            16 => FeedEntry::Broker(bytes),
            17 => FeedEntry::PollStart(bytes),
            18 => FeedEntry::Lines(bytes),
            _ => return None,
        };
        Some((entry, encoded.len() - rest.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_of_any_length_has_the_encoding_of_the_spool() {
        for length in [0, 127, 128, 300, 16_383, 16_384] {
            let (text, mut encoded) = ("x".repeat(length), Vec::new());
            FeedEntry::Frame(Frame { bytes: text.as_bytes().into(), defect: None }).encode(&mut encoded);
            let expected = postcard::to_vec(&(0_u8, 0_u64, text.as_bytes())).unwrap();
            assert_eq!(encoded, expected);
            FeedEntry::Position(b"7").encode(&mut encoded);
            assert_eq!(Vec::from_iter(FeedEntry::texts(&encoded)), [(&*text, expected.len())]);
        }
    }
}
