//! Splits a stream of chunks into frames, each of which holds one record or message. Memory use is bounded, and the
//! result does not depend on chunk boundaries.

use std::sync::Arc;

use tenure_document::flow::spec::Codec;

use self::{frames::Frames, lines::LineFramer, quoted::QuotedLines};
use crate::record::max_message_bytes;

mod dialect;
mod frames;
mod lines;
mod plain;
mod quoted;
mod scanner;
mod widths;

pub(super) use dialect::{CsvDialect, Quoting};
pub(super) use lines::Line;
pub use plain::PlainLines;
pub use scanner::FrameScanner;

/// The framing of one flow.
#[derive(Debug)]
pub(super) enum Framer {
    Lines(LineFramer),
    /// Frames as described by the codec's `framing` setting.
    Frames(Box<Frames>),
    /// Lines in which a quoted field may contain line breaks.
    Quoted(Box<QuotedLines>),
}

impl Framer {
    /// Returns the framer for a codec that has a `framing` setting, or that converts entire messages.
    pub(super) fn configured(codec: &Codec) -> Option<Framer> {
        let frames = match FrameScanner::of(codec) {
            Some(scanner) => Frames::new(scanner, codec.max_message()),
            None if codec.converts_messages() => Frames::new(FrameScanner::of_messages(), max_message_bytes(codec)),
            None => return None,
        };
        Some(Framer::Frames(Box::new(frames)))
    }

    pub(super) fn of_text(max: u32) -> Framer {
        Framer::Lines(LineFramer::new(max))
    }

    pub(super) fn of_json(max: u32) -> Framer {
        Framer::Lines(LineFramer::of_json(max))
    }

    /// Creates a framer for CSV. `is_live` is true if the stream has no end.
    pub(super) fn of_quoted(max: u32, dialect: Arc<CsvDialect>, is_live: bool) -> Framer {
        Framer::Quoted(Box::new(QuotedLines::new(max, dialect, is_live)))
    }

    /// Starts a new stream.
    pub(super) fn reset(&mut self) {
        match self {
            Framer::Lines(lines) => lines.reset(),
            Framer::Frames(frames) => frames.reset(),
            Framer::Quoted(quoted) => quoted.reset(),
        }
    }

    /// Returns the line framer, unless the flow uses another kind of framing.
    pub(super) fn lines(&mut self) -> Option<&mut LineFramer> {
        if let Framer::Lines(lines) = self { Some(lines) } else { None }
    }

    /// Removes and returns the next frame of `input`. Returns `None`, having consumed all of `input`, if the frame is
    /// not complete yet.
    #[inline]
    pub(super) fn next<'a>(&mut self, input: &mut &'a [u8]) -> Option<Line<'a>> {
        match self {
            Framer::Lines(lines) => lines.next(input),
            Framer::Frames(frames) => frames.next(input),
            Framer::Quoted(quoted) => quoted.next(input),
        }
    }

    /// Returns the next of the frames that remain at the end of a message. Call it until it returns `None`.
    pub(super) fn end(&mut self) -> Option<Line<'static>> {
        match self {
            Framer::Quoted(quoted) => quoted.end(),
            Framer::Lines(_) | Framer::Frames(_) => self.take_unfinished(),
        }
    }

    /// Removes and returns everything that has arrived of the incomplete frame.
    pub(super) fn take_unfinished(&mut self) -> Option<Line<'static>> {
        match self {
            Framer::Lines(lines) => lines.end(),
            Framer::Frames(frames) => frames.end(),
            Framer::Quoted(quoted) => quoted.take_unfinished(),
        }
    }

    /// True if a length prefix has announced more bytes than have arrived.
    pub(super) fn lacks_bytes(&self) -> bool {
        matches!(self, Framer::Frames(frames) if frames.lacks_bytes())
    }

    /// True if complete lines are waiting for a closing quote.
    pub(super) fn holds_lines(&self) -> bool {
        matches!(self, Framer::Quoted(quoted) if quoted.holds_lines())
    }

    /// Returns the buffered start of the incomplete frame.
    pub(super) fn head(&self) -> &[u8] {
        match self {
            Framer::Lines(lines) => lines.head(),
            Framer::Frames(frames) => frames.head(),
            Framer::Quoted(quoted) => quoted.head(),
        }
    }

    /// Returns the number of bytes received so far for the incomplete frame.
    pub(super) fn unfinished(&self) -> u64 {
        match self {
            Framer::Lines(lines) => lines.unfinished(),
            Framer::Frames(frames) => frames.unfinished(),
            Framer::Quoted(quoted) => quoted.unfinished(),
        }
    }
}
