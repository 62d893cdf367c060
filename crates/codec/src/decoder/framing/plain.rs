//! Splits the ordinary lines of a JSON feed for a [run](crate::decoder::run), and validates their UTF-8 in blocks.

use std::borrow::Cow;

use encoding_rs::UTF_8;
use memchr::memchr;

/// A block ends with the first line that reaches this size. The rest of the block is wasted if the run ends early.
const BLOCK_BYTES: usize = 4096;

/// The leading lines of some input that are frames as they are, each with its size in that input.
#[derive(Debug)]
pub struct PlainLines<'a> {
    /// The complete lines that have been validated.
    block: &'a str,
    rest: &'a [u8],
    max_line: usize,
}

impl<'a> PlainLines<'a> {
    /// Splits `input`. A line that is longer than `max_line` ends the iteration.
    pub fn new(input: &'a [u8], max_line: usize) -> PlainLines<'a> {
        PlainLines { block: "", rest: input, max_line }
    }

    fn next_block(&mut self) -> Option<&'a str> {
        let least = self.rest.len().min(BLOCK_BYTES);
        let end = memchr(b'\n', &self.rest[least..]).map(|at| least + at);
        let (block, rest) = self.rest.split_at(end.or_else(|| memchr::memrchr(b'\n', &self.rest[..least]))? + 1);
        let Cow::Borrowed(block) = UTF_8.decode_without_bom_handling_and_without_replacement(block)? else {
            return None;
        };
        self.rest = rest;
        Some(block)
    }
}

impl<'a> Iterator for PlainLines<'a> {
    type Item = (&'a str, usize);

    fn next(&mut self) -> Option<(&'a str, usize)> {
        if self.block.is_empty() {
            self.block = self.next_block()?;
        }
        let (line, rest) = self.block.split_at(memchr(b'\n', self.block.as_bytes())? + 1);
        let padding = match line.as_bytes() {
            [b'{', .., b'}', b'\n'] | [b'[', .., b']', b'\n'] => 1,
            [b'{', .., b'}', b'\r', b'\n'] | [b'[', .., b']', b'\r', b'\n'] => 2,
            _ => return None,
        };
        let text = Some(&line[..line.len() - padding]).filter(|text| text.len() <= self.max_line)?;
        self.block = rest;
        Some((text, line.len()))
    }
}
