//! Joins the lines of a CSV record whose quoted fields contain line breaks.
//!
//! A stray quote looks like the start of such a field. The lines after it are therefore held only up to a limit, and
//! only while they remain valid CSV. At the limit, their numbers of fields show what they are. Records are released, so
//! that the format rejects only the line with the stray quote. A value that is too long is rejected piece by piece, up
//! to its closing quote. No line is held twice, which keeps the work linear.

use std::{collections::VecDeque, sync::Arc};

use super::{
    dialect::{CsvDialect, Quoting},
    frames::Frames,
    lines::Line,
    scanner::FrameScanner,
    widths::RecordWidths,
};

/// Maximum number of lines in one record of a live stream. Records behind a stray quote wait for this many lines.
const MAX_STREAM_RECORD_LINES: usize = 100;
/// Maximum number of lines in one record of a polled response, an `ingest` body or a finite feed.
const MAX_BODY_RECORD_LINES: usize = 10_000;
/// Maximum number of lines that are rejected as one value. If a stray quote was mistaken for a value, the feed must not
/// be rejected for ever.
const MAX_OVERFLOW_LINES: usize = 100_000;
/// Maximum number of those lines that have as many fields as a record.
const MAX_OVERFLOW_RECORDS: usize = 1_000;

/// Splits a stream into CSV records. A carriage return or a line feed outside quotes ends a record.
#[derive(Debug)]
pub(in crate::decoder) struct QuotedLines {
    lines: Frames,
    /// The complete lines of a record that has an open quote, with their line breaks.
    held: Vec<u8>,
    /// The number of lines in `held` that are not empty.
    held_lines: usize,
    /// The lines of the open value that have been rejected. It is present once the value has exceeded a limit, and
    /// `held` then starts inside the value.
    overflow: Option<LineTally>,
    widths: RecordWidths,
    /// Frames to return before any more input is read.
    ready: VecDeque<Line<'static>>,
    dialect: Arc<CsvDialect>,
    max: usize,
    max_lines: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct LineTally {
    lines: usize,
    /// The number of lines that have as many fields as a record.
    records: usize,
}

impl QuotedLines {
    pub(super) fn new(max: u32, dialect: Arc<CsvDialect>, is_live: bool) -> QuotedLines {
        QuotedLines {
            lines: Frames::new(FrameScanner::of_line_breaks(), max),
            held: Vec::new(),
            held_lines: 0,
            overflow: None,
            widths: RecordWidths::default(),
            ready: VecDeque::new(),
            dialect,
            max: max as usize,
            max_lines: if is_live { MAX_STREAM_RECORD_LINES } else { MAX_BODY_RECORD_LINES },
        }
    }

    pub(super) fn reset(&mut self) {
        self.lines.reset();
        (self.held, self.held_lines, self.overflow, self.widths, self.ready) = Default::default();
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

    /// Handles a line that ended with `line_break`. Returns the line if it is a frame, unless it has to wait behind
    /// other frames.
    fn accept<'a>(&mut self, line: Line<'a>, line_break: &[u8]) -> Option<Line<'a>> {
        let is_open = self.holds_lines() || self.overflow.is_some();
        match &line {
            Line::Complete(text) => {
                if is_open && self.continue_value(text, line_break) {
                    return None;
                }
                match self.dialect.quoting(text, false) {
                    Quoting::Open if !self.dialect.ignores(text) => {
                        self.hold(text, line_break);
                        return None;
                    }
                    Quoting::Closed => self.widths.sample(text, &self.dialect),
                    Quoting::Open | Quoting::Malformed => (),
                }
            }
            Line::Long { head, .. } => self.pass_long_line(head, is_open),
            Line::Fragment(_) => (),
        }
        if self.ready.is_empty() {
            return Some(line);
        }
        self.ready.push_back(line.into_owned());
        None
    }

    /// Adds a line to the open value. Returns false, having given up on the quote, if the line does not belong to it.
    fn continue_value(&mut self, text: &[u8], line_break: &[u8]) -> bool {
        let has_room = self.held.len() + text.len() <= self.max;
        let fits = has_room && (text.is_empty() || self.held_lines < self.max_lines);
        match self.dialect.quoting(text, true) {
            Quoting::Closed if fits && self.overflow.is_none() => {
                self.held.extend_from_slice(text);
                self.held_lines = 0;
                self.ready.push_back(Line::Complete(std::mem::take(&mut self.held).into()));
            }
            Quoting::Closed => {
                if !has_room {
                    self.reject_held();
                }
                self.hold(text, b"");
                self.reject_held();
                self.overflow = None;
            }
            Quoting::Open if fits && self.holds_lines() => self.hold(text, line_break),
            Quoting::Open if text.is_empty() && !self.holds_lines() => (),
            Quoting::Open if self.is_long_value(text) => {
                self.reject_held();
                self.hold(text, line_break);
            }
            Quoting::Open | Quoting::Malformed => {
                self.release();
                return false;
            }
        }
        true
    }

    /// Follows the quotes through a line that exceeds `max_line`, of which only `head` is known.
    #[cold]
    fn pass_long_line(&mut self, head: &[u8], is_open: bool) {
        let is_in_value = is_open && self.dialect.quoting(head, true) != Quoting::Malformed && self.is_long_value(b"");
        if is_in_value {
            self.reject_held();
        } else {
            self.release();
        }
        let stays_open = self.dialect.quoting(head, is_in_value) == Quoting::Open;
        self.overflow = stays_open.then_some(self.overflow.unwrap_or_default());
    }

    fn hold(&mut self, text: &[u8], line_break: &[u8]) {
        self.held.extend_from_slice(text);
        self.held.extend_from_slice(line_break);
        self.held_lines += usize::from(!text.is_empty());
    }

    /// True if the held lines and `next` seem to be the text of a value rather than records behind a stray quote. That
    /// is the case if fewer than three quarters of them have as many fields as a record.
    fn is_long_value(&self, next: &[u8]) -> bool {
        let (tally, rejected) = (self.tally(next), self.overflow.unwrap_or_default());
        (tally.lines == 0 || tally.records * 4 < tally.lines * 3)
            && rejected.lines < MAX_OVERFLOW_LINES
            && rejected.records < MAX_OVERFLOW_RECORDS
    }

    /// Counts `next` and the held lines after the opening quote, except for blank lines and comments.
    fn tally(&self, next: &[u8]) -> LineTally {
        let mut tally = LineTally::default();
        for line in lines_of(&self.held).skip(usize::from(self.overflow.is_none())).chain([next]) {
            if !line.trim_ascii().is_empty() && !self.dialect.ignores(line) {
                tally.lines += 1;
                tally.records += usize::from(self.widths.fits(line, &self.dialect));
            }
        }
        tally
    }

    /// Turns the held lines into one frame that is rejected. The quote stays open.
    fn reject_held(&mut self) {
        let (tally, before) = (self.tally(b""), self.overflow.unwrap_or_default());
        self.overflow = Some(LineTally { lines: before.lines + tally.lines, records: before.records + tally.records });
        self.ready.push_back(Line::Fragment(std::mem::take(&mut self.held)));
        self.held_lines = 0;
    }

    /// Gives up on the open quote, and turns each held line into a frame. A line with an unusual number of fields may
    /// be part of a value after all, so it is rejected.
    fn release(&mut self) {
        let (held, has_opening_line) = (std::mem::take(&mut self.held), self.overflow.take().is_none());
        for (at, line) in lines_of(&held).enumerate() {
            let is_for_format =
                at == 0 && has_opening_line || self.widths.fits(line, &self.dialect) || self.dialect.ignores(line);
            let text = line.to_vec();
            self.ready.push_back(if is_for_format { Line::Complete(text.into()) } else { Line::Fragment(text) });
        }
        self.held_lines = 0;
    }
}

fn lines_of(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|byte| matches!(byte, b'\r' | b'\n')).filter(|line| !line.is_empty())
}
