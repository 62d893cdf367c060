//! The first step of decoding, which splits a connection's bytes into frames.

use std::{borrow::Cow, sync::Arc};

use encoding_rs::Encoding;
use tenure_document::{
    flow::spec::{Codec, Spec},
    sharing::Shared,
};

use super::{
    BYTE_ORDER_MARK, charset,
    framing::{Framer, Line, PlainLines},
    ndjson,
    plan::Plan,
    redaction::FieldRedactor,
};
use crate::conversion::Converter;

/// The error for a [`Line::Fragment`].
const PART_OF_QUOTED_VALUE: &str = "part of a quoted CSV value that is not closed, or has too many lines or bytes; \
    raise `max_line` for a large value, or set `quotes: false` in the codec if the feed does not quote its fields";

/// One line or message of a feed. It does not depend on the flow's columns or filters, so it can be decoded later with
/// another document.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame<'a> {
    /// The bytes that the upstream sent, without a terminator or a length prefix. A binary message has been converted to
    /// text, and the codec's `redact` has been applied.
    pub bytes: Cow<'a, [u8]>,
    /// Why the frame must be rejected, if that is already known.
    pub defect: Option<FrameDefect>,
}

/// Why a frame cannot contain a valid record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FrameDefect {
    /// The frame is the start of a line of this length, which exceeds the codec's limit.
    Long(u64),
    /// The frame is the start of a message of this length, which exceeds the source's limit.
    Oversized(u64),
    /// The connection ended in the middle of the frame.
    CutOff,
    /// The frame follows a UTF-16 byte order mark.
    Utf16,
    /// The frame is the start of a message that could not be decompressed, or part of a quoted value that could not be
    /// read. Contains the error.
    Undecodable(Box<str>),
    /// The frame is a binary message that could not be converted. Contains the error.
    Unconverted(Box<str>),
}

/// Splits the bytes of one connection at a time into frames, and skips blank lines.
#[derive(Debug)]
pub struct FrameSplitter {
    framer: Framer,
    plan: Shared<Plan>,
    /// The text encoding that the source declared, if any.
    charset: Option<&'static Encoding>,
    /// True until the first non-blank line of the connection or message has been read.
    is_at_start: bool,
    /// Whether that line had a UTF-16 byte order mark. The lines after it would pass for UTF-8.
    is_utf16: bool,
    /// Whether a message without bytes is a record. That is how Protobuf encodes a record with only default values.
    reads_empty_messages: bool,
    redactor: Option<Box<FieldRedactor>>,
}

impl FrameSplitter {
    /// Creates the splitter for a flow.
    pub fn new(spec: &Spec) -> FrameSplitter {
        let plan = Plan::of(spec);
        let framer = Framer::configured(&spec.codec).unwrap_or_else(|| plan.format.framer(spec));
        // An HTTP response also ends with an empty chunk if it has no content, or if nothing has changed.
        let reads_empty_messages = matches!(&spec.codec, Codec::Ndjson(json) if json.framing.is_none())
            && spec.codec.descriptors().is_some()
            && !spec.source.capabilities().reads_bodies;
        let redactor = FieldRedactor::of(&spec.codec);
        FrameSplitter {
            framer,
            plan,
            charset: None,
            is_at_start: true,
            is_utf16: false,
            reads_empty_messages,
            redactor,
        }
    }

    /// Starts a new connection or response. `charset` is the encoding that the source declared for it.
    pub fn reconnect(&mut self, charset: Option<&'static Encoding>) {
        self.framer.reset();
        (self.is_at_start, self.charset) = (true, charset);
    }

    /// Sets the converter that the source has supplied. A codec that converts messages needs one.
    pub fn convert_with(&mut self, converter: Option<Arc<dyn Converter>>) {
        if let Framer::Frames(frames) = &mut self.framer {
            frames.converter = converter;
        }
    }

    /// Sets the value of the secret in the codec's `redact.key`.
    pub fn hash_with(&mut self, key: &str) {
        self.redactor.iter_mut().for_each(|redactor| redactor.set_key(key));
    }

    /// Returns the frame for a message that its source could not deliver intact.
    pub fn defective<'a>(&self, bytes: Cow<'a, [u8]>, defect: FrameDefect) -> Frame<'a> {
        self.redacted(Frame { bytes, defect: Some(defect) })
    }

    #[inline]
    pub(super) fn redacted<'a>(&self, frame: Frame<'a>) -> Frame<'a> {
        match &self.redactor {
            None => frame,
            Some(redactor) => redactor.frame(frame, self.charset),
        }
    }

    fn converter(&self) -> Option<&dyn Converter> {
        if let Framer::Frames(frames) = &self.framer { frames.converter.as_deref() } else { None }
    }

    /// True if a message that is empty, or has only white space, is binary data.
    pub fn converts(&self, blank: &[u8]) -> bool {
        self.converter().is_some_and(|it| !it.is_text()) && (self.reads_empty_messages || !blank.is_empty())
    }

    /// Starts a message, and returns it if it is a single JSON value that spans several lines. Otherwise the caller
    /// must split the message with [`FrameSplitter::next`].
    pub fn message<'a>(&mut self, bytes: &'a [u8]) -> Option<Frame<'a>> {
        self.is_at_start = true;
        if self.reads_empty_messages && bytes.is_empty() && self.unfinished() == 0 {
            return self.converted(bytes.into());
        }
        self.framer.lines()?.start_message(bytes);
        let is_one = self.unfinished() == 0 && bytes.trim_ascii().contains(&b'\n') && self.is_complete_json(bytes);
        let line = self.framer.lines().filter(|_| is_one)?.line_of(bytes);
        self.frame(line)
    }

    /// Detects a text feed's line ending before a chunk is split. If the feed uses line feeds, carriage returns are
    /// treated as data and do not end a line.
    pub fn look_ahead(&mut self, bytes: &[u8]) {
        if let Some(lines) = self.framer.lines() {
            lines.look_ahead(bytes);
        }
    }

    /// Removes the next frame from `input`. Returns `None`, having consumed all of `input`, if the frame is not
    /// complete yet.
    #[inline]
    pub fn next<'a>(&mut self, input: &mut &'a [u8]) -> Option<Frame<'a>> {
        loop {
            let line = self.framer.next(input)?;
            if let Some(frame) = self.frame(line) {
                return Some(frame);
            }
        }
    }

    /// Returns the first frames that [`FrameSplitter::next`] would remove from `input`, as far as they need no change.
    /// The caller may remove any number of them from `input` itself.
    pub fn plain_lines<'a>(&self, input: &'a [u8]) -> Option<PlainLines<'a>> {
        let Framer::Lines(lines) = &self.framer else { return None };
        lines.plain_lines(input).filter(|_| !self.is_at_start && !self.is_utf16 && self.redactor.is_none())
    }

    /// Gives up on an open quote at the end of a message. Returns true if lines were waiting for it, which
    /// [`FrameSplitter::next`] then returns one at a time.
    pub(super) fn release_lines(&mut self) -> bool {
        match &mut self.framer {
            Framer::Quoted(quoted) if quoted.holds_lines() => {
                quoted.finish();
                true
            }
            _ => false,
        }
    }

    /// True if complete lines are waiting for a closing quote.
    pub fn holds_lines(&self) -> bool {
        self.framer.holds_lines()
    }

    /// Ends a message, and passes the buffered bytes to `take` as complete frames.
    pub fn end_message(&mut self, mut take: impl FnMut(Frame<'_>)) {
        if self.framer.lacks_bytes() {
            self.cut_off().into_iter().for_each(&mut take);
        }
        while let Some(line) = self.framer.end() {
            self.frame(line).into_iter().for_each(&mut take);
        }
        self.is_at_start = true;
    }

    /// Passes on the buffered partial line only if it is certainly complete, that is, a complete JSON object or array.
    /// Lines that are waiting for a closing quote are cut off together, because they may be records or part of one.
    pub fn close(&mut self, take: impl FnMut(Frame<'_>)) {
        if self.holds_lines() {
            self.cut_off().into_iter().for_each(take);
        } else if self.is_complete_json(self.framer.head()) {
            self.end_message(take);
        }
    }

    /// Removes the buffered partial record after its connection has ended.
    pub fn cut_off(&mut self) -> Option<Frame<'static>> {
        let is_announced = self.framer.lacks_bytes();
        match self.framer.take_unfinished()? {
            Line::Complete(start) if ndjson::trimmed(&start).is_empty() && !is_announced && !self.converts(&start) => {
                None
            }
            Line::Complete(bytes) => Some(self.defective(bytes, FrameDefect::CutOff)),
            defective @ (Line::Long { .. } | Line::Fragment(_)) => self.frame(defective),
        }
    }

    /// Returns the number of bytes received so far for the incomplete frame.
    pub fn unfinished(&self) -> u64 {
        self.framer.unfinished()
    }

    /// Returns the buffered start of the incomplete frame for an error message, unless the codec has `redact`.
    pub fn head(&self) -> &[u8] {
        if self.redactor.is_some() { &[] } else { self.framer.head() }
    }

    fn is_complete_json(&self, bytes: &[u8]) -> bool {
        if let Some(converter) = self.converter() {
            return converter.detects_truncation() && converter.convert(bytes, self.charset).is_ok();
        }
        let charset = self.plan.charset.with_declared(self.charset);
        let is_complete = |text: &str| ndjson::is_complete(self.plan.without_prefix(text).unwrap_or(text).as_bytes());
        self.plan.is_json && charset.decode(bytes).is_ok_and(|text| is_complete(&text))
    }

    #[inline]
    fn frame<'a>(&mut self, line: Line<'a>) -> Option<Frame<'a>> {
        let bytes = match line {
            Line::Complete(message) if self.converter().is_some() => return self.converted(message),
            Line::Complete(Cow::Borrowed(line)) => Cow::Borrowed(self.content(line)?),
            Line::Complete(Cow::Owned(line)) => match self.content(&line)? {
                content if content.len() < line.len() => Cow::Owned(content.to_vec()),
                _ => Cow::Owned(line),
            },
            Line::Long { head, length } => return Some(self.defective(head.into(), FrameDefect::Long(length))),
            Line::Fragment(text) if text.trim_ascii().is_empty() => return None,
            Line::Fragment(text) => {
                return Some(self.defective(text.into(), FrameDefect::Undecodable(PART_OF_QUOTED_VALUE.into())));
            }
        };
        Some(self.redacted(Frame { bytes, defect: self.is_utf16.then_some(FrameDefect::Utf16) }))
    }

    fn converted<'a>(&self, message: Cow<'a, [u8]>) -> Option<Frame<'a>> {
        let converter = self.converter()?;
        match converter.convert(&message, self.charset) {
            Ok(text) => Some(self.redacted(Frame { bytes: text.into_bytes().into(), defect: None })),
            // A blank line between XML documents is not a record.
            Err(_) if message.is_empty() || converter.is_text() && message.trim_ascii().is_empty() => None,
            Err(error) => Some(self.defective(message, FrameDefect::Unconverted(error.0.into()))),
        }
    }

    /// Returns a line without its padding and byte order mark, or `None` if the line is blank.
    #[inline]
    fn content<'a>(&mut self, line: &'a [u8]) -> Option<&'a [u8]> {
        let mut line = if self.plan.is_json { ndjson::trimmed(line) } else { line };
        if line.trim_ascii().is_empty() {
            return None;
        }
        if std::mem::take(&mut self.is_at_start) {
            line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line);
            self.is_utf16 = charset::starts_utf16(line);
        }
        Some(line)
    }
}
