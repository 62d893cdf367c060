//! Limits how much a stream may expand without completing a record.

use memchr::{memchr, memchr3};
use tenure_document::flow::spec::Codec;

use super::{Cause, max_message_bytes};
use crate::decoder::FrameScanner;

/// The limit as a multiple of the limit for one message. The codec skips and rejects a shorter oversized
/// record, and the feed continues after it.
const MAX_MESSAGE_LENGTHS: u64 = 4;
/// The ASCII record separator, which some JSON feeds use instead of line breaks.
const RECORD_SEPARATOR: u8 = 0x1e;

/// Counts the decompressed bytes since the end of the last record. Blank lines are not records.
pub(super) struct RecordLimit {
    /// Finds the ends of records if the codec has a `framing`. Otherwise any line terminator counts.
    frames: Option<FrameScanner>,
    has_content: bool,
    length: u64,
    max: u64,
}

impl RecordLimit {
    pub(super) fn new(codec: &Codec) -> RecordLimit {
        let max = u64::from(max_message_bytes(codec)) * MAX_MESSAGE_LENGTHS;
        RecordLimit { frames: FrameScanner::of(codec), has_content: false, length: 0, max }
    }

    /// Counts the next piece of the stream. The count is accurate only to the size of a piece, which is far below the
    /// limit.
    pub(super) fn count(&mut self, piece: &[u8]) -> Result<(), Cause> {
        self.has_content = self.has_content || piece.iter().any(|byte| *byte > b' ');
        if self.has_record_end(piece) && self.has_content {
            (self.has_content, self.length) = (false, 0);
        } else {
            self.length += piece.len() as u64;
        }
        if self.length <= self.max { Ok(()) } else { Err(Cause::EndlessRecord((self.max >> 20) as u32)) }
    }

    fn has_record_end(&mut self, piece: &[u8]) -> bool {
        let Some(frames) = &mut self.frames else {
            return memchr3(b'\n', b'\r', 0, piece).or_else(|| memchr(RECORD_SEPARATOR, piece)).is_some();
        };
        let mut rest = piece;
        while let Some(end) = frames.find_end(rest) {
            rest = &rest[end..];
        }
        rest.len() < piece.len()
    }
}
