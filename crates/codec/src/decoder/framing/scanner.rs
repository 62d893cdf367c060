//! Finds the ends of frames in a stream, without buffering any of it.

use memchr::{memchr, memchr2};
use tenure_document::flow::spec::{ByteOrder, Codec, LengthPrefix, RecordFraming};

/// Finds where each frame ends. It keeps its state between chunks.
#[derive(Debug)]
pub struct FrameScanner(Boundary);

#[derive(Debug)]
enum Boundary {
    /// A carriage return or a line feed.
    LineBreak,
    /// Only the end of a message, which the source reports.
    Message,
    Delimiter {
        bytes: Box<[u8]>,
        /// The number of bytes of the delimiter that the stream so far ends with.
        matched: usize,
    },
    Prefix {
        prefix: LengthPrefix,
        /// The number of bytes of the prefix that have arrived.
        read: u8,
        /// The value of the prefix so far. Once the prefix is complete, the number of bytes that the frame still lacks.
        left: u64,
    },
}

impl FrameScanner {
    /// Returns the scanner for the codec's `framing` setting, if it has one.
    pub fn of(codec: &Codec) -> Option<FrameScanner> {
        Some(FrameScanner(match codec.framing()? {
            RecordFraming::Delimiter(text) => {
                Boundary::Delimiter { bytes: codec.encode(text).filter(|bytes| !bytes.is_empty())?.into(), matched: 0 }
            }
            RecordFraming::LengthPrefix(prefix) => Boundary::Prefix { prefix: *prefix, read: 0, left: 0 },
        }))
    }

    pub(super) fn of_line_breaks() -> FrameScanner {
        FrameScanner(Boundary::LineBreak)
    }

    pub(super) fn of_messages() -> FrameScanner {
        FrameScanner(Boundary::Message)
    }

    /// Returns the number of bytes of `input` up to the end of the current frame, including its delimiter. Returns
    /// `None` if the frame continues after `input`.
    pub fn find_end(&mut self, input: &[u8]) -> Option<usize> {
        let mut at = 0;
        match &mut self.0 {
            Boundary::LineBreak => at = memchr2(b'\r', b'\n', input)? + 1,
            Boundary::Message => return None,
            Boundary::Delimiter { bytes, matched } => {
                while *matched < bytes.len() {
                    if *matched == 0 {
                        at += memchr(bytes[0], &input[at..])?;
                    }
                    let (byte, seen) = (*input.get(at)?, &bytes[..*matched]);
                    let continues = |length: &usize| bytes[*length] == byte && seen.ends_with(&bytes[..*length]);
                    *matched = (0..=seen.len()).rev().find(continues).map_or(0, |length| length + 1);
                    at += 1;
                }
            }
            Boundary::Prefix { prefix, read, left } => {
                while *read < prefix.bytes {
                    let byte = u64::from(*input.get(at)?);
                    *left = match prefix.order {
                        ByteOrder::Big => *left << 8 | byte,
                        ByteOrder::Little => *left | byte << (8 * *read),
                    };
                    (*read, at) = (*read + 1, at + 1);
                }
                let present = (*left).min((input.len() - at) as u64);
                (*left, at) = (*left - present, at + present as usize);
                if *left > 0 {
                    return None;
                }
            }
        }
        self.reset();
        Some(at)
    }

    /// Returns a complete frame without its prefix or delimiter.
    pub fn payload<'a>(&self, frame: &'a [u8]) -> &'a [u8] {
        let (before, after) = self.overhead();
        frame.get(before..frame.len().saturating_sub(after)).unwrap_or_default()
    }

    /// Forgets the current frame.
    pub(crate) fn reset(&mut self) {
        match &mut self.0 {
            Boundary::LineBreak | Boundary::Message => (),
            Boundary::Delimiter { matched, .. } => *matched = 0,
            Boundary::Prefix { read, left, .. } => (*read, *left) = (0, 0),
        }
    }

    /// Returns the number of bytes that a frame has before and after its payload.
    pub(super) fn overhead(&self) -> (usize, usize) {
        match &self.0 {
            Boundary::LineBreak => (0, 1),
            Boundary::Message => (0, 0),
            Boundary::Delimiter { bytes, .. } => (0, bytes.len()),
            Boundary::Prefix { prefix, .. } => (prefix.bytes.into(), 0),
        }
    }

    /// Returns the number of bytes that a length prefix has announced and that have not arrived.
    pub(super) fn lacking(&self) -> u64 {
        match self.0 {
            Boundary::Prefix { prefix, read, left } if read == prefix.bytes => left,
            Boundary::LineBreak | Boundary::Message | Boundary::Delimiter { .. } | Boundary::Prefix { .. } => 0,
        }
    }
}
