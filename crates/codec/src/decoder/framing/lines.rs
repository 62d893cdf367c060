//! Splits a stream of chunks into lines. Memory use is bounded, and the result does not depend on chunk boundaries.

use std::borrow::Cow;

use memchr::{memchr, memchr2, memrchr3};

use super::PlainLines;
use crate::{
    decoder::ndjson::{SEPARATOR, is_complete},
    record::MAX_REJECTED_BYTES,
};

/// One line or frame, without its terminator or prefix.
#[derive(PartialEq, Eq, Debug)]
pub(in crate::decoder) enum Line<'a> {
    /// A line within the length limit. The bytes are borrowed if the line was contained in one chunk.
    Complete(Cow<'a, [u8]>),
    /// A line that exceeds the length limit. Only its start is kept.
    Long {
        /// The first [`MAX_REJECTED_BYTES`] bytes of the line.
        head: Vec<u8>,
        /// The full length of the line in bytes, including a trailing carriage return.
        length: u64,
    },
    /// Text that belongs to a quoted CSV value, or may do so, and therefore must not be read as a record.
    Fragment(Vec<u8>),
}

impl Line<'_> {
    /// Creates an oversized line of `length` bytes that begins with `start`.
    pub(in crate::decoder) fn cut(start: &[u8], length: u64) -> Line<'static> {
        Line::Long { head: start[..start.len().min(MAX_REJECTED_BYTES)].to_vec(), length }
    }

    pub(super) fn into_owned(self) -> Line<'static> {
        match self {
            Line::Complete(line) => Line::Complete(line.into_owned().into()),
            Line::Long { head, length } => Line::Long { head, length },
            Line::Fragment(text) => Line::Fragment(text),
        }
    }
}

/// Splits a stream into lines. Buffers nothing between lines, and never more than the maximum line length.
#[derive(Debug)]
pub(in crate::decoder) struct LineFramer {
    /// The start of a line whose terminator has not arrived yet.
    head: Vec<u8>,
    /// The number of bytes received for the current line if it is already too long. Otherwise 0.
    skipped: u64,
    max: usize,
    /// The byte that terminates lines, or `None` until it has been detected.
    end: Option<u8>,
    is_json: bool,
    /// Offset of the next line in `head`. It is set only while `head` holds lines that arrived before the stream's line
    /// terminator was known.
    backlog: Option<u32>,
}

impl LineFramer {
    /// Creates a framer for text lines of up to `max` bytes, excluding the terminator. Carriage returns count as line
    /// terminators only as long as the stream has contained no line feed.
    pub(in crate::decoder) fn new(max: u32) -> LineFramer {
        LineFramer { head: Vec::new(), skipped: 0, max: max as usize, end: None, is_json: false, backlog: None }
    }

    /// Creates a framer for JSON. Some feeds end their records with a carriage return, a NUL or a record separator, so
    /// the terminator is detected from the first record.
    pub(in crate::decoder) fn of_json(max: u32) -> LineFramer {
        LineFramer { is_json: true, ..LineFramer::new(max) }
    }

    /// Starts a new stream.
    pub(in crate::decoder) fn reset(&mut self) {
        *self = LineFramer { is_json: self.is_json, ..LineFramer::new(self.max as u32) };
    }

    /// Starts a message or a request body. The line terminator is detected again every time, because the sender may be
    /// different.
    pub(in crate::decoder) fn start_message(&mut self, bytes: &[u8]) {
        if self.unfinished() == 0 {
            // A text record may contain carriage returns, as in HL7. Carriage returns therefore terminate lines only if
            // the message's last byte is a carriage return.
            self.end = (!self.is_json && !bytes.ends_with(b"\r")).then_some(b'\n');
            self.look_ahead(bytes);
        }
    }

    /// Checks upcoming text for a line feed. Once the stream is known to contain one, carriage returns no longer
    /// terminate lines.
    pub(in crate::decoder) fn look_ahead(&mut self, bytes: &[u8]) {
        if !self.is_json && self.end.is_none() && memchr(b'\n', bytes).is_some() {
            self.end = Some(b'\n');
        }
    }

    /// Removes and returns the next line of `input`. Returns `None`, having consumed all of `input`, if the line is not
    /// complete yet.
    pub(in crate::decoder) fn next<'a>(&mut self, input: &mut &'a [u8]) -> Option<Line<'a>> {
        let end =
            self.end.or_else(|| if self.is_json { self.detect_terminator(input) } else { self.end_of_text(input) });
        if self.backlog.is_some()
            && let Some(line) = end.and_then(|end| self.next_of_backlog(end))
        {
            return Some(line);
        }
        let Some(at) = end.map_or_else(|| self.end_of_oversized(input), |end| memchr(end, input)) else {
            self.keep(input);
            *input = &[];
            return None;
        };
        let line = &input[..at];
        *input = &input[at + 1..];
        Some(self.close(line))
    }

    /// Returns the plain lines of `input`, if it starts with a line of a JSON feed that uses line feeds.
    pub(in crate::decoder) fn plain_lines<'a>(&self, input: &'a [u8]) -> Option<PlainLines<'a>> {
        let is_plain = self.is_json && self.end == Some(b'\n') && self.unfinished() == 0 && self.backlog.is_none();
        is_plain.then(|| PlainLines::new(input, self.max))
    }

    /// Returns the next buffered line that arrived before the terminator was detected.
    fn next_of_backlog(&mut self, end: u8) -> Option<Line<'static>> {
        let from = self.backlog.take()? as usize;
        let Some(length) = memchr(end, &self.head[from..]) else {
            self.head = self.head.split_off(from);
            return None;
        };
        self.backlog = Some((from + length + 1) as u32);
        Some(self.whole(&self.head[from..from + length]).into_owned())
    }

    fn end_of_text(&mut self, input: &[u8]) -> Option<u8> {
        let at = memchr2(b'\r', b'\n', input)?;
        if input[at] == b'\n' {
            self.end = Some(b'\n');
        }
        Some(input[at])
    }

    /// Determines which byte terminates the lines of this stream. Returns `None` until the first line ending has
    /// arrived.
    fn detect_terminator(&mut self, input: &[u8]) -> Option<u8> {
        if self.head.last() == Some(&b'\r') || input.iter().any(may_end) {
            self.end = self.find_end(input);
            if self.end.is_some_and(|end| end != b'\n') && self.unfinished() == self.head.len() as u64 {
                (self.backlog, self.skipped) = (Some(0), 0);
            }
        }
        self.end
    }

    /// Ends a line that no longer fits the buffer at the first byte that may be the terminator. Otherwise the records
    /// that follow, which are needed to detect the terminator, would be skipped as a part of that line.
    fn end_of_oversized(&self, input: &[u8]) -> Option<usize> {
        let room = ((self.max + 1).max(MAX_REJECTED_BYTES) as u64).saturating_sub(self.unfinished()) as usize;
        input.get(room..).filter(|_| self.is_json)?.iter().position(may_end).map(|at| room + at)
    }

    fn find_end(&self, input: &[u8]) -> Option<u8> {
        // The buffer may contain carriage returns, NULs or record separators that turned out not to be the line
        // terminator. The current record starts after the last of these bytes.
        let (head, ended) = match self.head.split_last() {
            Some((b'\r', head)) => (head, input.first().is_some_and(|b| *b != b'\n')),
            _ => (&*self.head, false),
        };
        let head = memrchr3(b'\r', 0, SEPARATOR, head).map_or(head, |at| &head[at + 1..]);
        if ended && head.len() <= self.max && is_complete(head) {
            return Some(b'\r');
        }
        let head = if ended { &[] } else { head };
        let mut from = 0;
        loop {
            let at = from + input[from..].iter().position(may_end)?;
            let is_record = || {
                let before = if from == 0 { head } else { &[] };
                before.len() + at - from <= self.max && is_complete(&[before, &input[from..at]].concat())
            };
            match (input[at], input.get(at + 1)) {
                (b'\n', _) | (b'\r', Some(b'\n')) => break Some(b'\n'),
                (b'\r', None) => break None,
                (end, _) if is_record() => break Some(end),
                _ => from = at + 1,
            }
        }
    }

    /// Treats an entire message as one line.
    pub(in crate::decoder) fn line_of<'a>(&self, bytes: &'a [u8]) -> Line<'a> {
        if bytes.len() <= self.max { Line::Complete(bytes.into()) } else { Line::cut(bytes, bytes.len() as u64) }
    }

    /// Returns the buffered start of the incomplete line.
    pub(in crate::decoder) fn head(&self) -> &[u8] {
        &self.head
    }

    /// Ends the incomplete line and returns it. Called at the end of a message.
    pub(in crate::decoder) fn end(&mut self) -> Option<Line<'static>> {
        if self.unfinished() == 0 { None } else { Some(self.take()) }
    }

    /// Returns the number of bytes received so far for the incomplete line.
    pub(in crate::decoder) fn unfinished(&self) -> u64 {
        self.skipped.max(self.head.len() as u64)
    }

    fn close<'a>(&mut self, rest: &'a [u8]) -> Line<'a> {
        if self.unfinished() > 0 {
            self.keep(rest);
            return self.take();
        }
        self.whole(rest)
    }

    /// Returns the line that consists of `bytes`, which may end with a carriage return.
    fn whole<'a>(&self, bytes: &'a [u8]) -> Line<'a> {
        let line = chomp(bytes);
        if line.len() <= self.max { Line::Complete(line.into()) } else { Line::cut(bytes, bytes.len() as u64) }
    }

    fn keep(&mut self, bytes: &[u8]) {
        let length = self.unfinished() + bytes.len() as u64;
        // Allow one extra byte, which may be the carriage return of a line of exactly the maximum length.
        if self.skipped == 0 && length <= self.max as u64 + 1 {
            self.head.extend_from_slice(bytes);
            return;
        }
        self.skipped = length;
        self.head.truncate(MAX_REJECTED_BYTES);
        self.head.shrink_to(MAX_REJECTED_BYTES);
        let room = MAX_REJECTED_BYTES - self.head.len();
        self.head.extend_from_slice(&bytes[..bytes.len().min(room)]);
    }

    fn take(&mut self) -> Line<'static> {
        let mut head = std::mem::take(&mut self.head);
        let skipped = std::mem::take(&mut self.skipped);
        if skipped > 0 {
            return Line::Long { head, length: skipped };
        }
        let fits = chomp(&head).len();
        if fits > self.max {
            return long(head);
        }
        head.truncate(fits);
        Line::Complete(head.into())
    }
}

/// True if some feeds end their JSON records with this byte.
fn may_end(byte: &u8) -> bool {
    matches!(*byte, b'\n' | b'\r' | 0 | SEPARATOR)
}

fn long(mut line: Vec<u8>) -> Line<'static> {
    let length = line.len() as u64;
    line.truncate(MAX_REJECTED_BYTES);
    line.shrink_to(MAX_REJECTED_BYTES);
    Line::Long { head: line, length }
}

/// Strips the carriage return from a line that ended in CR LF.
fn chomp(line: &[u8]) -> &[u8] {
    line.strip_suffix(b"\r").unwrap_or(line)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn cut(framer: &mut LineFramer, chunks: &[&[u8]]) -> Vec<Line<'static>> {
        let mut lines = Vec::new();
        for mut chunk in chunks.iter().copied() {
            while let Some(line) = framer.next(&mut chunk) {
                lines.push(line.into_owned());
            }
        }
        lines
    }

    fn complete(text: &str) -> Line<'static> {
        Line::Complete(text.as_bytes().to_vec().into())
    }

    #[test]
    fn a_line_within_one_chunk_is_not_copied() {
        let mut input = &b"one\r\ntwo\nthr"[..];
        let mut framer = LineFramer::of_json(10);
        assert!(matches!(framer.next(&mut input), Some(Line::Complete(Cow::Borrowed(b"one")))));
        assert!(matches!(framer.next(&mut input), Some(Line::Complete(Cow::Borrowed(b"two")))));
        assert_eq!(framer.next(&mut input), None);
        assert_eq!(framer.unfinished(), 3);
    }

    #[test]
    fn the_end_of_a_message_ends_a_line() {
        let mut framer = LineFramer::new(10);
        assert_eq!(cut(&mut framer, &[b"one\ntw", b"o"]), [complete("one")]);
        assert_eq!(framer.end(), Some(complete("two")));
        assert_eq!(framer.end(), None);
    }

    #[test]
    fn the_line_length_limit_excludes_the_carriage_return() {
        for chunks in [&[&b"1234\r\n12345\n1234\n"[..]][..], &[b"1234", b"\r\n123", b"45\n1234\n"]] {
            let long = Line::Long { head: b"12345".to_vec(), length: 5 };
            assert_eq!(cut(&mut LineFramer::of_json(4), chunks), [complete("1234"), long, complete("1234")]);
        }
    }

    #[test]
    fn an_oversized_line_uses_a_bounded_amount_of_memory() {
        let mut framer = LineFramer::new(1024);
        let chunk = vec![b'x'; 64 * 1024];
        for _ in 0..160 {
            assert_eq!(cut(&mut framer, &[&chunk]), []);
            assert!(framer.head.capacity() <= MAX_REJECTED_BYTES, "{}", framer.head.capacity());
        }
        let lines = cut(&mut framer, &[b"yz\nnext\n"]);
        assert_eq!(
            lines,
            [Line::Long { head: vec![b'x'; MAX_REJECTED_BYTES], length: 10 * 1024 * 1024 + 2 }, complete("next")]
        );
        assert_eq!(framer.head.capacity(), 0, "nothing is held between lines");
    }

    #[test]
    fn the_records_after_an_oversized_first_record_are_read_with_any_terminator() {
        let first = "x".repeat(2 * MAX_REJECTED_BYTES);
        for end in ["\n", "\r", "\0", "\x1e"] {
            let [first, record] = [&first, "{}"].map(|text| format!("{text}{end}"));
            let chunks = Vec::from_iter(first.as_bytes().chunks(50_000).chain([record.as_bytes(); 2]));
            let long = Line::cut(first.as_bytes(), 2 * MAX_REJECTED_BYTES as u64);
            let lines = cut(&mut LineFramer::of_json(1024), &chunks);
            assert!(lines == [long, complete("{}"), complete("{}")], "{} lines with {end:?}", lines.len());
        }
    }

    #[test]
    fn a_lone_carriage_return_ends_a_line_unless_the_feed_uses_line_feeds() {
        assert_eq!(cut(&mut LineFramer::new(10), &[b"one\rtw", b"o\r"]), [complete("one"), complete("two")]);
        assert_eq!(cut(&mut LineFramer::new(10), &[b"one\na\rb\r\n"]), [complete("one"), complete("a\rb")]);
    }

    #[test]
    fn a_line_that_precedes_the_first_record_loses_its_carriage_return_too() {
        let lines = cut(&mut LineFramer::of_json(10), &[b"hi\r\0", b"{}\0"]);
        assert_eq!(lines, [complete("hi"), complete("{}")]);
    }

    const PARTS: [&str; 7] = ["{}", "[1234]", "xyz", "\r", "\n", "\0", "\x1e"];

    proptest! {
        #[test]
        fn chunk_boundaries_do_not_change_the_detected_terminator(
            parts in proptest::collection::vec(proptest::sample::select(&PARTS[..]), 0..12),
            size in 1usize..8,
            max in 1u32..12,
        ) {
            let text = parts.concat().into_bytes();
            let (mut one, mut many) = (LineFramer::of_json(max), LineFramer::of_json(max));
            prop_assert_eq!(cut(&mut one, &[&text]), cut(&mut many, &Vec::from_iter(text.chunks(size))));
            prop_assert_eq!(one.end(), many.end());
        }

        #[test]
        fn chunk_boundaries_do_not_change_the_lines(
            text in proptest::collection::vec(prop_oneof![5 => b'a'..=b'c', 1 => Just(b'\r'), 2 => Just(b'\n')], 0..200),
            mut cuts in proptest::collection::vec(0usize..200, 0..12),
            max in 1u32..12,
        ) {
            cuts.iter_mut().for_each(|at| *at = (*at).min(text.len()));
            cuts.sort_unstable();
            let mut chunks = Vec::new();
            let mut from = 0;
            for at in cuts {
                chunks.push(&text[from..at]);
                from = at;
            }
            chunks.push(&text[from..]);
            let (mut one, mut many) = (LineFramer::new(max), LineFramer::new(max));
            prop_assert_eq!(cut(&mut one, &[&text]), cut(&mut many, &chunks));
            prop_assert_eq!(one.unfinished(), many.unfinished());
            prop_assert_eq!(one.end(), many.end());
        }
    }
}
