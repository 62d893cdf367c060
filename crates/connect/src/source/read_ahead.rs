//! Reassembles complete messages from arbitrary chunks.

use memchr::memchr3;

use super::{Chunk, End};

/// Splits a stream into lines, and passes WebSocket messages through unchanged. A line ends with a line feed, a
/// carriage return or a NUL. Two consecutive terminators produce an empty line.
pub(super) struct ReadAhead {
    /// The start of a line whose terminator has not arrived yet.
    head: Vec<u8>,
    /// True while the current line is longer than `max` bytes. Such a line is passed on in pieces instead of being
    /// buffered.
    passing: bool,
    max: usize,
}

impl ReadAhead {
    /// Creates a splitter. Lines longer than `max` bytes are not buffered, but are passed on in pieces.
    pub(super) fn new(max: u32) -> ReadAhead {
        ReadAhead { head: Vec::new(), passing: false, max: max as usize }
    }

    /// Calls `each` for every message that this chunk completes. Lines include their terminator.
    pub(super) fn push(&mut self, chunk: Chunk<'_>, each: &mut dyn FnMut(&[u8], End)) {
        let Chunk { mut bytes, end } = chunk;
        if matches!(end, End::Record | End::Oversized(_)) && self.head.is_empty() && !bytes.is_empty() {
            return each(bytes, end);
        }
        while let Some(at) = memchr3(b'\n', b'\r', 0, bytes) {
            let (line, rest) = bytes.split_at(at + 1);
            if self.head.is_empty() {
                each(line, End::Open);
            } else {
                self.head.extend_from_slice(line);
                each(&std::mem::take(&mut self.head), End::Open);
            }
            (self.passing, bytes) = (false, rest);
        }
        self.head.extend_from_slice(bytes);
        self.passing |= self.head.len() > self.max;
        if (self.passing && !self.head.is_empty()) || end != End::Open {
            each(&std::mem::take(&mut self.head), end);
        }
    }

    /// Takes the buffered incomplete line, if any.
    pub(super) fn rest(&mut self) -> Option<Vec<u8>> {
        Some(std::mem::take(&mut self.head)).filter(|head| !head.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(read_ahead: &mut ReadAhead, bytes: &[u8], end: End) -> Vec<String> {
        let mut all = Vec::new();
        read_ahead.push(Chunk { bytes, end }, &mut |message, end| {
            all.push(format!("{}{}", String::from_utf8_lossy(message), if end == End::Open { "" } else { "|" }));
        });
        all
    }

    #[test]
    fn lines_are_heard_whole_and_nothing_is_lost() {
        let mut read_ahead = ReadAhead::new(5);
        assert_eq!(messages(&mut read_ahead, b"one\ntw", End::Open), ["one\n"]);
        assert_eq!(messages(&mut read_ahead, b"o\n\nthree", End::Open), ["two\n", "\n"]);
        assert_eq!(messages(&mut read_ahead, b"-and", End::Open), ["three-and"], "too long to be buffered");
        assert_eq!(messages(&mut read_ahead, b"-more\nx", End::Open), ["-more\n"]);
        assert_eq!(messages(&mut read_ahead, b"", End::Closed), ["x|"]);
        assert_eq!(messages(&mut read_ahead, b"a\rb\0c\r\n", End::Open), ["a\r", "b\0", "c\r", "\n"]);
    }

    #[test]
    fn a_message_is_heard_as_it_is() {
        assert_eq!(messages(&mut ReadAhead::new(2), b"a\nb", End::Record), ["a\nb|"]);
    }
}
