//! Joins the lines of a CSV record whose quoted fields contain line breaks.
//!
//! A stray quote looks like the start of such a field. The lines after it are therefore held only up to a limit, and
//! only while they remain valid CSV. Otherwise each held line becomes a frame of its own, so that the format rejects
//! the line with the stray quote and reads the others. No line is held twice, which keeps the work linear.

use std::{collections::VecDeque, sync::Arc};

use super::{
    dialect::{CsvDialect, Quoting},
    frames::Frames,
    lines::Line,
    scanner::FrameScanner,
};

/// Maximum number of lines in one record of a live stream. Records behind a stray quote wait for this many lines.
const MAX_STREAM_RECORD_LINES: usize = 100;
/// Maximum number of lines in one record of a polled response, an `ingest` body or a finite feed.
const MAX_BODY_RECORD_LINES: usize = 10_000;

/// Splits a stream into CSV records. A carriage return or a line feed outside quotes ends a record.
#[derive(Debug)]
pub(in crate::decoder) struct QuotedLines {
    lines: Frames,
    /// The complete lines of a record that has an open quote, with their line breaks.
    held: Vec<u8>,
    /// The number of lines in `held` that are not empty.
    held_lines: usize,
    /// Frames to return before any more input is read.
    ready: VecDeque<Line<'static>>,
    dialect: Arc<CsvDialect>,
    max: usize,
    max_lines: usize,
}

impl QuotedLines {
    pub(super) fn new(max: u32, dialect: Arc<CsvDialect>, is_live: bool) -> QuotedLines {
        QuotedLines {
            lines: Frames::new(FrameScanner::of_line_breaks(), max),
            held: Vec::new(),
            held_lines: 0,
            ready: VecDeque::new(),
            dialect,
            max: max as usize,
            max_lines: if is_live { MAX_STREAM_RECORD_LINES } else { MAX_BODY_RECORD_LINES },
        }
    }

    pub(super) fn reset(&mut self) {
        self.lines.reset();
        (self.held, self.held_lines, self.ready) = Default::default();
    }

    pub(super) fn next<'a>(&mut self, input: &mut &'a [u8]) -> Option<Line<'a>> {
        loop {
            if let Some(line) = self.next_ready() {
                return Some(line);
            }
            let before = *input;
            let line = self.lines.next(input)?;
            let end = before.len() - input.len();
            if let Some(line) = self.accept(line, &before[end - 1..end]) {
                return Some(line);
            }
        }
    }

    pub(super) fn end(&mut self) -> Option<Line<'static>> {
        self.finish();
        self.next_ready()
    }

    /// Turns everything that is buffered into frames, because the message has ended.
    pub(in crate::decoder) fn finish(&mut self) {
        if let Some(line) = self.lines.end().and_then(|line| self.accept(line, b"")) {
            self.ready.push_back(line);
        }
        self.release();
    }

    pub(super) fn take_unfinished(&mut self) -> Option<Line<'static>> {
        if !self.holds_lines() {
            return self.lines.end();
        }
        let all = [&self.held[..], self.lines.head()].concat();
        self.reset();
        Some(Line::Complete(all.into()))
    }

    pub(in crate::decoder) fn holds_lines(&self) -> bool {
        !self.held.is_empty()
    }

    pub(super) fn head(&self) -> &[u8] {
        if self.holds_lines() { &self.held } else { self.lines.head() }
    }

    pub(super) fn unfinished(&self) -> u64 {
        self.held.len() as u64 + self.lines.unfinished()
    }

    fn next_ready(&mut self) -> Option<Line<'static>> {
        let line = self.ready.pop_front()?;
        if self.ready.is_empty() {
            self.ready = VecDeque::new();
        }
        Some(line)
    }

    /// Handles a line that ended with `line_break`. Returns the record that it completes, unless that record has to
    /// wait behind released lines.
    fn accept<'a>(&mut self, line: Line<'a>, line_break: &[u8]) -> Option<Line<'a>> {
        if self.holds_lines() {
            if let Line::Complete(text) = &line
                && self.held.len() + text.len() <= self.max
                && self.held_lines < self.max_lines
            {
                match self.dialect.quoting(text, true) {
                    Quoting::Closed => {
                        self.held.extend_from_slice(text);
                        self.held_lines = 0;
                        return Some(Line::Complete(std::mem::take(&mut self.held).into()));
                    }
                    Quoting::Open => {
                        self.hold(text, line_break);
                        return None;
                    }
                    Quoting::Malformed => (),
                }
            }
            self.release();
        }
        match line {
            Line::Complete(text)
                if self.dialect.quoting(&text, false) == Quoting::Open && !self.dialect.ignores(&text) =>
            {
                self.hold(&text, line_break)
            }
            line if self.ready.is_empty() => return Some(line),
            line => self.ready.push_back(line.into_owned()),
        }
        None
    }

    fn hold(&mut self, text: &[u8], line_break: &[u8]) {
        self.held.extend_from_slice(text);
        self.held.extend_from_slice(line_break);
        self.held_lines += usize::from(!text.is_empty());
    }

    /// Gives up on the open quote, and turns each held line into a frame.
    fn release(&mut self) {
        let held = std::mem::take(&mut self.held);
        let lines = held.split(|byte| matches!(byte, b'\r' | b'\n')).filter(|line| !line.is_empty());
        self.ready.extend(lines.map(|line| Line::Complete(line.to_vec().into())));
        self.held_lines = 0;
    }
}
