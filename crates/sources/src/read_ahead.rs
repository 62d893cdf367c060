//! Reassembles complete messages from arbitrary chunks.

use std::borrow::Cow;

use memchr::memchr3;
use tenure_codec::decoder::{Charset, FrameScanner};
use tenure_connector::source::{Chunk, End};
use tenure_document::flow::spec::Codec;

/// Splits a stream into lines, or into frames if the codec has a `framing`. Passes WebSocket messages through
/// unchanged. A line ends with a line feed, a carriage return or a NUL. Two consecutive terminators produce an empty
/// line.
pub(crate) struct ReadAhead {
    /// The start of a line or frame whose end has not arrived yet.
    head: Vec<u8>,
    /// True while the current line or frame is longer than `max` bytes. It is then passed on in pieces instead of being
    /// buffered.
    passing: bool,
    max: u32,
    /// `None` for the usual feed, which consists of lines in UTF-8.
    format: Option<Box<FeedFormat>>,
}

/// The codec's `framing` and `charset`.
struct FeedFormat {
    frames: Option<FrameScanner>,
    charset: Charset,
}

/// A message, or a piece of one.
pub(crate) struct Received<'a> {
    /// The bytes as they arrived, including any terminator or length prefix.
    pub(crate) bytes: &'a [u8],
    /// The text that conditions are matched against, or `None` if the bytes must be passed on to the codec regardless.
    pub(crate) text: Option<&'a [u8]>,
    pub(crate) end: End,
}

impl ReadAhead {
    /// Creates a splitter. Lines that are too long for `codec` are not buffered, but are passed on in pieces.
    pub(crate) fn new(codec: &Codec) -> ReadAhead {
        let format = (codec.framing().is_some() || codec.charset().is_some())
            .then(|| Box::new(FeedFormat { frames: FrameScanner::of(codec), charset: Charset::of(codec) }));
        ReadAhead { head: Vec::new(), passing: false, max: codec.max_record(), format }
    }

    /// Calls `each` for every message that this chunk completes.
    pub(crate) fn push(&mut self, chunk: Chunk<'_>, each: &mut dyn FnMut(Received<'_>)) {
        let Chunk { mut bytes, end } = chunk;
        match end {
            End::Undecodable(_) => return each(Received { bytes, text: None, end }),
            End::Record | End::Oversized(_) if self.head.is_empty() && !bytes.is_empty() => {
                return each(Received { bytes, text: Some(&self.decode(bytes)), end });
            }
            _ => {}
        }
        while let Some(length) = self.find_end(bytes) {
            let (last, rest) = bytes.split_at(length);
            let mut message = Cow::Borrowed(last);
            if !self.head.is_empty() {
                self.head.extend_from_slice(last);
                message = Cow::Owned(std::mem::take(&mut self.head));
            }
            each(Received { bytes: &message, text: self.text(&message, true).as_deref(), end: End::Open });
            (self.passing, bytes) = (false, rest);
        }
        self.head.extend_from_slice(bytes);
        self.passing |= self.head.len() > self.max as usize;
        if (self.passing && !self.head.is_empty()) || end != End::Open {
            let head = std::mem::take(&mut self.head);
            each(Received { bytes: &head, text: self.text(&head, false).as_deref(), end });
        }
    }

    /// Returns the number of bytes up to and including the end of the current line or frame, if `bytes` contains it.
    fn find_end(&mut self, bytes: &[u8]) -> Option<usize> {
        match self.format.as_mut().and_then(|format| format.frames.as_mut()) {
            Some(frames) => frames.find_end(bytes),
            None => memchr3(b'\n', b'\r', 0, bytes).map(|at| at + 1),
        }
    }

    /// Returns the text of a line or frame. A piece of a frame has none: if it matched a condition and were dropped, the
    /// codec would lose track of where the following frames start.
    fn text<'m>(&self, message: &'m [u8], has_end: bool) -> Option<Cow<'m, [u8]>> {
        match self.format.as_ref().and_then(|format| format.frames.as_ref()) {
            Some(frames) => (has_end && !self.passing).then(|| self.decode(frames.payload(message))),
            None => Some(self.decode(message)),
        }
    }

    /// Converts a message to UTF-8 if possible.
    fn decode<'m>(&self, message: &'m [u8]) -> Cow<'m, [u8]> {
        match self.format.as_ref().map(|format| format.charset.decode(message)) {
            Some(Ok(Cow::Owned(text))) => Cow::Owned(text.into_bytes()),
            _ => Cow::Borrowed(message),
        }
    }

    /// Takes the buffered incomplete line, if any.
    pub(crate) fn rest(&mut self) -> Option<Vec<u8>> {
        Some(std::mem::take(&mut self.head)).filter(|head| !head.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn splitter(settings: serde_json::Value) -> ReadAhead {
        ReadAhead::new(&serde_json::from_value(json!({ "ndjson": settings })).unwrap())
    }

    fn messages(read_ahead: &mut ReadAhead, bytes: &[u8], end: End) -> Vec<String> {
        let mut all = Vec::new();
        read_ahead.push(Chunk { bytes, end }, &mut |Received { bytes: message, end, .. }| {
            all.push(format!("{}{}", String::from_utf8_lossy(message), if end == End::Open { "" } else { "|" }));
        });
        all
    }

    #[test]
    fn lines_are_reassembled_across_chunks_and_no_bytes_are_lost() {
        let mut read_ahead = splitter(json!({ "max_line": 5 }));
        assert_eq!(messages(&mut read_ahead, b"one\ntw", End::Open), ["one\n"]);
        assert_eq!(messages(&mut read_ahead, b"o\n\nthree", End::Open), ["two\n", "\n"]);
        assert_eq!(messages(&mut read_ahead, b"-and", End::Open), ["three-and"], "too long to be buffered");
        assert_eq!(messages(&mut read_ahead, b"-more\nx", End::Open), ["-more\n"]);
        assert_eq!(messages(&mut read_ahead, b"", End::Closed), ["x|"]);
        assert_eq!(messages(&mut read_ahead, b"a\rb\0c\r\n", End::Open), ["a\r", "b\0", "c\r", "\n"]);
    }

    #[test]
    fn a_complete_message_is_not_split_at_its_newlines() {
        assert_eq!(messages(&mut splitter(json!({ "max_line": 2 })), b"a\nb", End::Record), ["a\nb|"]);
    }

    #[test]
    fn an_oversized_frame_is_forwarded_without_being_decoded_as_text() {
        let framing = json!({ "length_prefix": { "bytes": 1, "order": "big" } });
        let feed = b"\x03a\nb\x0c0123456789ab\x02\xe9!";
        for size in 1..=4 {
            let mut read_ahead = splitter(json!({ "max_line": 5, "framing": framing, "charset": "latin1" }));
            let (mut passed, mut texts) = (Vec::new(), Vec::new());
            for bytes in feed.chunks(size) {
                read_ahead.push(Chunk { bytes, end: End::Open }, &mut |received| {
                    passed.extend_from_slice(received.bytes);
                    texts.extend(received.text.map(|text| String::from_utf8_lossy(text).into_owned()));
                });
            }
            assert_eq!(passed, feed);
            assert_eq!(texts, ["a\nb", "é!"], "chunks of {size} bytes");
        }
    }
}
