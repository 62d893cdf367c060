//! Decodes bytes into records. Does no I/O, and produces the same records however the input is split into chunks.
//!
//! Decoding has two steps. A [`FrameSplitter`] splits the stream into frames. A [`FrameDecoder`] converts each frame to
//! text, and extracts the values of a row from that text. A source decompresses its data before the first step.
//!
//! Every record is counted exactly once in a [`Decoded`]: as a row, a repeat, a filtered record or a rejected one.

use std::ops::AddAssign;

use encoding_rs::Encoding;
use tenure_document::flow::spec::Spec;

use crate::record::{Batch, Position};

mod charset;
mod column_arrival;
mod column_epoch;
mod column_format;
mod column_key;
mod column_time;
mod computed;
mod condition;
mod date_columns;
mod embedded;
mod enclosing;
mod expansion;
mod extra_cells;
mod format;
mod frames;
mod framing;
mod history;
mod keyed_hash;
mod leads;
mod matcher;
mod merge;
#[cfg(test)]
mod merge_tests;
mod message;
mod metadata;
mod monitors;
mod ndjson;
mod novelty;
mod number_columns;
mod number_order;
mod numbering;
mod observer;
mod opening;
mod paging;
mod plan;
mod position;
#[cfg(test)]
mod prefix_tests;
#[cfg(test)]
mod properties;
mod raw;
mod record_times;
mod records;
mod recovered;
mod redaction;
mod renaming;
mod repeats;
mod replay;
mod resumption;
mod router;
#[cfg(test)]
mod routing_tests;
mod row;
mod run;
#[cfg(test)]
mod run_tests;
mod scan;
mod selected_range;
mod splitter;
mod steps;
#[cfg(test)]
mod steps_tests;
mod strays;
#[cfg(test)]
mod tests;
mod text_order;
mod xml;

pub use charset::{Charset, InvalidText};
pub use column_arrival::Arrival;
pub use condition::ConditionMatcher;
pub use frames::FrameDecoder;
pub use framing::{FrameScanner, PlainLines};
pub use merge::{ConnectionMerge, MergeState};
pub use metadata::{BrokerFacts, HeaderVisitor, MessageMetadata};
pub use novelty::{FrameEvidence, ReplayProof};
pub use observer::sample;
pub use position::{MAX_POSITION_BYTES, Mark, PositionKind, compare_positions};
pub use record_times::time_of;
pub use recovered::RecoveredRun;
pub use redaction::FieldRedactor;
pub use repeats::Repeats;
pub use replay::{Replayer, loss_record};
pub use resumption::ConnectionContext;
pub use run::{BatchLimit, DecodedRun, MIN_RUN_BYTES};
pub use selected_range::SelectedRange;
pub use splitter::{Frame, FrameDefect, FrameSplitter};

pub use self::number_order::compare as compare_numbers;

/// The UTF-8 byte order mark. Some upstreams send it first, and it is not part of any record.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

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
    /// The number of records with a lower position than an earlier record, without those of a replay at the start of a
    /// connection. Records count even if they did not become rows.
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

/// Both steps of decoding, for callers that decode each frame at once.
#[derive(Debug)]
pub struct Decoder {
    /// The first step.
    pub splitter: FrameSplitter,
    /// The second step.
    pub frames: FrameDecoder,
}

impl Decoder {
    /// See [`FrameDecoder::new`].
    pub fn new(spec: &Spec, committed: Option<Position>) -> Decoder {
        Decoder { splitter: FrameSplitter::new(spec), frames: FrameDecoder::new(spec, committed) }
    }

    /// Starts a new connection or response. `charset` is the encoding that the source declared for it.
    pub fn reconnect(&mut self, charset: Option<&'static Encoding>) {
        self.splitter.reconnect(charset);
        self.frames.reconnect(charset);
    }

    /// Decodes the result of [`FrameSplitter::message`].
    pub fn message(&mut self, bytes: &[u8], batch: &mut Batch) -> Option<Decoded> {
        self.frames.start_message();
        self.frames.decode(&self.splitter.message(bytes)?, batch)
    }

    /// Decodes the next line of `input` into the batch. Returns `None`, having consumed all of `input`, if the line is
    /// not complete yet.
    pub fn next(&mut self, input: &mut &[u8], batch: &mut Batch) -> Option<Decoded> {
        loop {
            if let Some(decoded) = self.frames.decode(&self.splitter.next(input)?, batch) {
                return Some(decoded);
            }
        }
    }

    /// Gives up on an open quote at the end of a message. Returns true if lines were waiting for it, which
    /// [`Decoder::next`] then returns one at a time.
    pub fn release_lines(&mut self) -> bool {
        self.splitter.release_lines()
    }

    /// Decodes the buffered partial line as a complete record. Called at the end of a message. Call
    /// [`Decoder::release_lines`] first, or thousands of lines may be added to the batch at once.
    pub fn end_record(&mut self, batch: &mut Batch) -> Option<Decoded> {
        let mut total = None;
        self.splitter.end_message(|frame| add(&mut total, self.frames.decode(&frame, batch)));
        total
    }

    /// Decodes the result of [`FrameSplitter::close`].
    pub fn close(&mut self, batch: &mut Batch) -> Option<Decoded> {
        let mut total = None;
        self.splitter.close(|frame| add(&mut total, self.frames.decode(&frame, batch)));
        total
    }
}

fn add(total: &mut Option<Decoded>, more: Option<Decoded>) {
    if let Some(more) = more {
        *total.get_or_insert_default() += more;
    }
}

/// Splits a position into its two parts: the ID of the upstream's session, and the position within that session.
/// Applies only to flows that set `position.session`.
pub fn split_session_position(position: &str) -> Option<[String; 2]> {
    Some(self::position::pair(position)?.map(|mark| mark.map_or_else(String::new, |mark| mark.text.into())))
}
