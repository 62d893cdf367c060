//! Decodes bytes into records. Does no I/O, and produces the same records however the input is split into chunks.
//!
//! Decoding has three steps. A framer splits the stream into frames, the charset converts each frame to text, and the
//! format extracts the values of a row from that text. A source decompresses its data before the first step.
//!
//! Every record is counted exactly once in a [`Decoded`]: as a row, a repeat, a filtered record or a rejected one.

use std::{borrow::Cow, fmt::Display, ops::AddAssign};

use encoding_rs::Encoding;
use tenure_core::flow::{gap::ResumeEvidence, spec::Spec, symptom::Symptom};

use self::{
    framing::{Framer, Line},
    records::Records,
};
use crate::record::{Batch, Position, Rejected};

mod charset;
mod column_arrival;
mod column_epoch;
mod column_format;
mod column_time;
mod condition;
mod date_columns;
mod embedded;
mod format;
mod framing;
mod history;
mod leads;
mod message;
mod metadata;
mod ndjson;
mod number_order;
mod observer;
mod opening;
mod paging;
mod plan;
mod position;
#[cfg(test)]
mod properties;
mod records;
mod repeats;
mod replay;
mod row;
mod scan;
#[cfg(test)]
mod tests;
mod text_order;

pub use charset::Charset;
pub use column_arrival::Arrival;
pub use condition::{ConditionMatcher, found};
pub use framing::FrameScanner;
pub use metadata::{BrokerFacts, HeaderVisitor, MessageMetadata};
pub use observer::sample;
pub use position::{MAX_POSITION_BYTES, Mark, PositionKind};
pub use repeats::Repeats;
pub use replay::{Replayer, loss_record};

pub use self::number_order::compare as compare_numbers;

/// Counts of what happened to the records of one line or message. Most lines contain a single record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Decoded {
    /// Rows for the sink.
    pub rows: usize,
    /// Duplicates of records that were received earlier.
    pub repeated: usize,
    /// Records that were filtered out.
    pub filtered: usize,
    /// Records that were rejected as invalid.
    pub rejected: usize,
    /// The number of rows that arrived late. A row is late if an earlier record had the same or a higher position.
    pub late: usize,
    /// The number of records with a lower position than an earlier record on the same connection. Records count even if
    /// they did not become rows.
    pub behind: usize,
    /// Whether the batch's position advanced.
    pub has_moved: bool,
    /// True if rows were produced, but none of the records had a value in the flow's `position` field.
    pub lacks_position: bool,
}

impl Decoded {
    const NOTHING: Decoded = Decoded {
        rows: 0,
        repeated: 0,
        filtered: 0,
        rejected: 0,
        late: 0,
        behind: 0,
        has_moved: false,
        lacks_position: false,
    };
    const FILTERED: Decoded = Decoded { filtered: 1, ..Decoded::NOTHING };
    /// The result for a single rejected record.
    pub const REJECTED: Decoded = Decoded { rejected: 1, ..Decoded::NOTHING };

    /// Returns the total number of records.
    pub fn records(&self) -> usize {
        self.rows + self.repeated + self.filtered + self.rejected
    }
}

impl AddAssign for Decoded {
    fn add_assign(&mut self, other: Decoded) {
        self.rows += other.rows;
        self.repeated += other.repeated;
        self.filtered += other.filtered;
        self.rejected += other.rejected;
        self.late += other.late;
        self.behind += other.behind;
        self.has_moved |= other.has_moved;
        self.lacks_position |= other.lacks_position;
    }
}

/// The codec of one flow. Splits the input into lines and extracts the sink's column values from them.
#[derive(Debug)]
pub struct Decoder {
    framer: Framer,
    /// True until the first non-blank line of the connection or message has been read.
    is_at_start: bool,
    /// Whether that line had a UTF-16 byte order mark. The lines after it would pass for UTF-8.
    is_utf16: bool,
    /// Whether the size limit for a message is the same as that for a record.
    is_one_record_a_message: bool,
    /// Whether each message is a complete request or response body.
    has_bodies: bool,
    /// The text encoding that the source declared, if any. It is used for messages that are not valid UTF-8.
    charset: Option<&'static Encoding>,
    records: Records,
}

impl Decoder {
    /// Creates the decoder for a flow. `committed` is the position stored in the sink, after which decoding resumes.
    pub fn new(spec: &Spec, committed: Option<Position>) -> Decoder {
        let (records, max) = (Records::new(spec, committed), spec.codec.max_message());
        Decoder {
            framer: Framer::configured(&spec.codec).unwrap_or_else(|| records.rows.plan.format.framer(spec)),
            is_at_start: true,
            is_utf16: false,
            is_one_record_a_message: max == spec.codec.max_record(),
            has_bodies: spec.source.capabilities().has_independent_messages(),
            charset: None,
            records,
        }
    }

    /// Starts a new connection or response. `charset` is the encoding that the source declared for it.
    pub fn reconnect(&mut self, charset: Option<&'static Encoding>) {
        self.framer.reset();
        (self.is_at_start, self.charset) = (true, charset);
        self.records.repeats.iter_mut().for_each(|repeats| repeats.reconnect());
        self.records.observer.reconnect();
        self.records.rows.forget_header();
        self.records.pages.iter_mut().for_each(|pages| pages.has_more = None);
    }

    /// True if a column stores the time of arrival or a header, so that [`Decoder::arrive`] must precede each chunk.
    pub fn wants_arrival(&self) -> bool {
        self.records.rows.arrival().is_some()
    }

    /// Sets the time of arrival and the metadata of the records that are decoded next.
    pub fn arrive(&mut self, arrival: Arrival<'_>) {
        if let Some(columns) = self.records.rows.arrival_mut() {
            columns.arrive(arrival);
        }
    }

    /// Returns whether the last page of this response met the source's `has_more` condition. Returns `None` if the
    /// source has no such condition, or if the response had no readable page.
    pub fn has_more(&self) -> Option<bool> {
        self.records.pages.as_ref()?.has_more
    }

    /// Removes and returns the duplicate-detection state, so that it can be reused when the flow restarts. Call this
    /// only when all records decoded so far have been committed.
    pub fn take_repeats(&mut self) -> Option<Box<Repeats>> {
        self.records.repeats.take()
    }

    /// Restores the duplicate-detection state that was saved when the flow last stopped.
    pub fn restore_repeats(&mut self, repeats: Box<Repeats>) {
        self.records.repeats = Some(repeats);
    }

    /// Starts to add the feed's first positions to `evidence`, or stops doing so if it is `None`.
    pub fn collect_evidence(&mut self, evidence: Option<ResumeEvidence>) {
        let is_increasing = self.records.repeats.is_some();
        self.records.opening = evidence.map(|evidence| Box::new(opening::Opening::new(evidence, is_increasing)));
    }

    /// Returns what has been collected since [`Decoder::collect_evidence`].
    pub fn evidence(&self) -> Option<&ResumeEvidence> {
        self.records.opening.as_ref().map(|opening| &opening.evidence)
    }

    /// Starts a message, and decodes it if it is a single JSON value that spans several lines. Otherwise returns
    /// `None`, and the caller must decode the message line by line.
    pub fn message(&mut self, bytes: &[u8], batch: &mut Batch) -> Option<Decoded> {
        self.is_at_start = true;
        if self.has_bodies {
            self.records.repeats.iter_mut().for_each(|repeats| repeats.end_body());
            self.records.rows.forget_header();
        }
        self.framer.lines()?.start_message(bytes);
        let is_one = self.records.rows.is_json()
            && self.framer.unfinished() == 0
            && bytes.trim_ascii().contains(&b'\n')
            && self.text(bytes).is_ok_and(|text| ndjson::is_complete(text.as_bytes()));
        let line = self.framer.lines().filter(|_| is_one)?.line_of(bytes);
        self.read(line, batch)
    }

    /// Detects a text feed's line ending before a chunk is decoded. If the feed uses line feeds, carriage returns are
    /// treated as data and do not end a line.
    pub fn look_ahead(&mut self, bytes: &[u8]) {
        if let Some(lines) = self.framer.lines() {
            lines.look_ahead(bytes);
        }
    }

    /// Decodes the next line of `input` into the batch. Returns `None`, having consumed all of `input`, if the line is
    /// not complete yet.
    pub fn next(&mut self, input: &mut &[u8], batch: &mut Batch) -> Option<Decoded> {
        loop {
            let line = self.framer.next(input)?;
            if let Some(decoded) = self.read(line, batch) {
                return Some(decoded);
            }
        }
    }

    /// Gives up on an open quote at the end of a message. Returns true if lines were waiting for it, which
    /// [`Decoder::next`] then returns one at a time.
    pub fn release_lines(&mut self) -> bool {
        match &mut self.framer {
            Framer::Quoted(quoted) if quoted.holds_lines() => {
                quoted.finish();
                true
            }
            _ => false,
        }
    }

    /// True if [`Decoder::next`] has lines to decode even without further input.
    pub fn has_released_lines(&self) -> bool {
        matches!(&self.framer, Framer::Quoted(quoted) if quoted.has_ready())
    }

    /// True if complete lines are waiting for a closing quote, or could be once further input has been decoded.
    pub fn may_hold_lines(&self, has_input: bool) -> bool {
        matches!(&self.framer, Framer::Quoted(quoted) if has_input || quoted.holds_lines())
    }

    /// Decodes the buffered partial line as a complete record. Called at the end of a message. Call
    /// [`Decoder::release_lines`] first, or thousands of lines may be added to the batch at once.
    pub fn end_record(&mut self, batch: &mut Batch) -> Option<Decoded> {
        let mut decoded = if self.framer.lacks_bytes() { self.reject_unfinished(batch) } else { None };
        while let Some(line) = self.framer.end() {
            if let Some(more) = self.read(line, batch) {
                *decoded.get_or_insert_default() += more;
            }
        }
        self.is_at_start = true;
        decoded
    }

    /// Decodes the buffered partial line only if it is certainly complete, that is, a complete JSON object or array.
    /// Lines that are waiting for a closing quote are rejected together, because they may be records or part of one.
    pub fn close(&mut self, batch: &mut Batch) -> Option<Decoded> {
        if self.framer.holds_lines() {
            return self.reject_unfinished(batch);
        }
        let is_complete = self.text(self.framer.head()).is_ok_and(|text| ndjson::is_complete(text.as_bytes()));
        if self.records.rows.is_json() && is_complete { self.end_record(batch) } else { None }
    }

    /// Rejects the buffered partial record after its connection has ended.
    pub fn reject_unfinished(&mut self, batch: &mut Batch) -> Option<Decoded> {
        match self.framer.take_unfinished()? {
            Line::Complete(start) if ndjson::trimmed(&start).is_empty() => None,
            Line::Complete(start) => {
                let rejected = Rejected::valid(replay::CUT_OFF, &start);
                Some(self.records.unreadable(rejected, batch))
            }
            long @ Line::Long { .. } => self.read(long, batch),
        }
    }

    /// Rejects a message of `length` bytes that exceeded the source's size limit. `start` holds its first bytes.
    pub fn reject_oversized(&mut self, start: &[u8], length: u64, batch: &mut Batch) -> Decoded {
        self.records.unreadable(Rejected::too_long(start, length, "the limit for one message"), batch)
    }

    /// Rejects a message that could not be decompressed. `start` holds what is kept of it.
    pub fn reject_undecodable(&mut self, start: &[u8], error: impl Display, batch: &mut Batch) -> Decoded {
        self.records.unreadable(Rejected::new(error.to_string(), start), batch)
    }

    /// Applies a position that arrived without a record. An empty position clears the feed's position.
    pub fn position(&mut self, text: &[u8], batch: &mut Batch) -> Decoded {
        match std::str::from_utf8(text) {
            Ok(text) if text.len() <= MAX_POSITION_BYTES && !text.contains('\0') => {
                self.records.position(&Mark { kind: PositionKind::Text, text: text.into() }, batch)
            }
            _ => Decoded::NOTHING,
        }
    }

    /// Returns the number of bytes received so far for the incomplete record.
    pub fn unfinished(&self) -> u64 {
        self.framer.unfinished()
    }

    /// True if this connection has sent records, and all were below the stored position.
    pub fn is_behind(&self) -> bool {
        self.records.repeats.as_ref().is_some_and(|repeats| repeats.is_behind())
    }

    /// True during the first few messages of a connection. These may be a greeting or an error from the upstream,
    /// rather than records.
    pub fn is_in_greeting(&self) -> bool {
        self.records.observer.is_in_greeting()
    }

    /// Returns the first column that has had no value for a long time, which suggests that its JSON pointer is wrong.
    pub fn empty_column(&self) -> Option<usize> {
        self.records.rows.empty_column()
    }

    /// Returns the problem, if any, that was detected in the upstream's messages since the last valid record.
    pub fn symptom(&self) -> Option<&Symptom> {
        self.records.observer.symptom()
    }

    /// Returns the start of this connection's last message, if it may be an error message rather than a record.
    pub fn last_message(&self) -> Option<String> {
        let unfinished = ndjson::trimmed(self.framer.head());
        let is_cut_record =
            unfinished.starts_with(b"{") || unfinished.starts_with(b"[") || !self.records.rows.is_json();
        if !unfinished.is_empty() && (self.is_in_greeting() || !is_cut_record) {
            return Some(sample(unfinished));
        }
        self.records.observer.last_message()
    }

    /// Returns the name of the message size limit, for use in error messages.
    fn limit(&self) -> &'static str {
        if self.is_one_record_a_message { "max_line" } else { "the message size limit of 16 MiB" }
    }

    fn text<'b>(&self, bytes: &'b [u8]) -> Result<Cow<'b, str>, String> {
        self.records.rows.plan.charset.with_declared(self.charset).decode(bytes)
    }

    /// Decodes one line into the batch. Returns `None` for a blank line, or a header that names the fields.
    fn read(&mut self, line: Line<'_>, batch: &mut Batch) -> Option<Decoded> {
        let line = match line {
            Line::Complete(line) => line,
            Line::Long { head, length } => {
                return Some(self.unreadable(Rejected::too_long(&head, length, self.limit()), batch));
            }
        };
        let line = if self.records.rows.is_json() { ndjson::trimmed(&line) } else { &line };
        if line.trim_ascii().is_empty() {
            return None;
        }
        let line = line.strip_prefix(BYTE_ORDER_MARK).filter(|_| self.is_at_start).unwrap_or(line);
        if std::mem::take(&mut self.is_at_start) {
            self.is_utf16 = charset::starts_utf16(line);
        }
        if self.is_utf16 {
            let error = [charset::NOT_UTF8, charset::SEEMS_UTF16].concat();
            return Some(self.unreadable(Rejected::new(error, line), batch));
        }
        Some(match self.text(line) {
            Ok(text) if self.records.rows.awaits_header() => return self.header(&text, batch),
            // The count is for the line that was mistaken for the header.
            Ok(text) if self.records.rows.replace_header(&text) => Decoded::FILTERED,
            Ok(text) => self.records.message(&text, batch),
            Err(error) => self.unreadable(Rejected::new(error, line), batch),
        })
    }

    /// Reads a line in place of the header. Skipped lines bypass the observer, because they are not a symptom.
    fn header(&mut self, text: &str, batch: &mut Batch) -> Option<Decoded> {
        if let Err(error) = self.records.rows.read_header(Some(text)) {
            let rejected = Rejected::valid(error + replay::IN_PLACE_OF_HEADER, text.as_bytes());
            return Some(self.records.unreadable(rejected, batch));
        }
        let rows = &self.records.rows;
        (rows.awaits_header() || !rows.plan.format.depends_on_header()).then_some(Decoded::FILTERED)
    }

    /// Rejects a line that cannot be converted to text. If the line was the header, the next must not take its place.
    fn unreadable(&mut self, mut rejected: Rejected, batch: &mut Batch) -> Decoded {
        if self.records.rows.awaits_header() {
            rejected.error = format!("{}{}", rejected.error, replay::IN_PLACE_OF_HEADER).into();
            self.records.rows.read_header(None).unwrap_or_default();
        }
        self.records.unreadable(rejected, batch)
    }
}

/// The UTF-8 byte order mark. Some upstreams send it first, and it is not part of any record.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Splits a position into its two parts: the ID of the upstream's session, and the position within that session.
/// Applies only to flows that set `position.session`.
pub fn split_session_position(position: &str) -> Option<[String; 2]> {
    Some(self::position::pair(position)?.map(|mark| mark.map_or_else(String::new, |mark| mark.text.into())))
}
