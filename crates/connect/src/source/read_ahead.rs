//! Whole messages out of what comes, whatever the chunks.

use memchr::memchr3;

use super::{Chunk, End};

/// Hears a stream line by line, and a WebSocket message by message. Lines end with a line feed, a carriage return, a
/// NUL; where two of these meet, the line between them is empty.
pub(super) struct ReadAhead {
    /// The beginning of a line whose end has not come yet.
    head: Vec<u8>,
    /// True within a line that is too long to be anything but data.
    passing: bool,
    max: usize,
}

impl ReadAhead {
    /// Lines longer than `max` bytes are handed on in pieces.
    pub(super) fn new(max: u32) -> ReadAhead {
        ReadAhead { head: Vec::new(), passing: false, max: max as usize }
    }

    /// Calls for each message that this chunk completes, a line with its end.
    pub(super) fn hear(&mut self, chunk: Chunk<'_>, each: &mut dyn FnMut(&[u8], End)) {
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

    /// What is left of a line whose end has not come yet.
    pub(super) fn rest(&mut self) -> Option<Vec<u8>> {
        Some(std::mem::take(&mut self.head)).filter(|head| !head.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heard(read_ahead: &mut ReadAhead, bytes: &[u8], end: End) -> Vec<String> {
        let mut all = Vec::new();
        read_ahead.hear(Chunk { bytes, end }, &mut |message, end| {
            all.push(format!("{}{}", String::from_utf8_lossy(message), if end == End::Open { "" } else { "|" }));
        });
        all
    }

    #[test]
    fn lines_are_heard_whole_and_nothing_is_lost() {
        let mut read_ahead = ReadAhead::new(5);
        assert_eq!(heard(&mut read_ahead, b"one\ntw", End::Open), ["one\n"]);
        assert_eq!(heard(&mut read_ahead, b"o\n\nthree", End::Open), ["two\n", "\n"]);
        assert_eq!(heard(&mut read_ahead, b"-and", End::Open), ["three-and"], "too long to be kept back");
        assert_eq!(heard(&mut read_ahead, b"-more\nx", End::Open), ["-more\n"]);
        assert_eq!(heard(&mut read_ahead, b"", End::Closed), ["x|"]);
        assert_eq!(heard(&mut read_ahead, b"a\rb\0c\r\n", End::Open), ["a\r", "b\0", "c\r", "\n"]);
    }

    #[test]
    fn a_message_is_heard_as_it_is() {
        assert_eq!(heard(&mut ReadAhead::new(2), b"a\nb", End::Record), ["a\nb|"]);
    }
}
