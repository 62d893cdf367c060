//! The data that passes from a source to a sink: rows, rejected records, positions and batches.

pub(crate) mod context;
pub(crate) mod identity;
mod kept;
pub(crate) mod originals;
pub mod routing;
mod shared;
pub mod tap;
pub mod text;

use std::{any::Any, fmt};

use bytes::Bytes;
use compact_str::CompactString;
use serde::{Deserialize, Serialize};
use tenure_document::flow::spec::{Codec, DEFAULT_MAX_LINE_BYTES, DEFAULT_MAX_MESSAGE_BYTES};

pub use self::{
    context::{RejectedContext, RejectionStage, StoredDetails},
    identity::{PositionTag, RecordHash},
    kept::KeptBatch,
    originals::RejectionGuard,
    shared::{OpenRows, RowBytes},
};
use self::{
    originals::{OpenRecord, Originals},
    shared::SharedRange,
    tap::Tap,
};

/// Returns the maximum size of a message for `codec`, with or without compression. A message may contain many lines, so
/// it may be larger than one record.
pub fn max_message_bytes(codec: &Codec) -> u32 {
    codec.max_record().max(DEFAULT_MAX_MESSAGE_BYTES)
}

/// The point from which a feed resumes. It is opaque text defined by the feed: a JSON string without its quotes, or a
/// JSON number as it was written.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Position(pub CompactString);

impl Position {
    /// Replaces the position, and reuses the memory of a long one.
    #[inline]
    pub fn set(&mut self, text: &str) {
        self.0.clear();
        self.0.push_str(text);
    }
}

/// One value of a row, borrowed from the text of its record or of its [`Rows`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cell<'a> {
    /// A missing value, or JSON `null`.
    Null,
    /// A JSON boolean.
    Bool(bool),
    /// A JSON number as it was written, so that no precision is lost until it is converted to the column's type.
    Number(&'a str),
    /// A JSON string without its quotes, or a text record.
    Text(&'a str),
    /// A JSON object or array, or the whole record, as it was written.
    Json(&'a str),
}

/// Rows for the user's table, with one cell per column of the flow, in column order. See [`routing`] for a sink with
/// several tables. The values of all rows share one buffer, so adding a row needs no allocation of its own.
#[derive(Clone, Default)]
pub struct Rows {
    text: String,
    cells: Vec<StoredCell>,
    width: u32,
    /// The offset in `text` at which the last row begins. The limits on a batch keep it far below 4 GiB.
    last: u32,
    /// The records from which the rows were made. They are kept only for a sink that can reject rows.
    originals: Option<Box<Originals>>,
    /// The place of the text, the cells and the spans of the originals, if they are in shared storage.
    shared: Option<SharedRange>,
    guard: Option<RejectionGuard>,
    record: OpenRecord,
}

/// A cell as stored in [`Rows`]: its type, and the range of its value in the shared text.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct StoredCell {
    kind: CellKind,
    start: usize,
    /// The length of the value in bytes, which is limited by the length of a record.
    length: u32,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum CellKind {
    /// The record has no such field.
    Absent,
    Null,
    True,
    False,
    Number,
    Text,
    Json,
}

impl StoredCell {
    const ABSENT: StoredCell = StoredCell { kind: CellKind::Absent, start: 0, length: 0 };

    #[inline(always)]
    fn in_text(self, text: &str) -> Cell<'_> {
        let value = &text[self.start..self.start + self.length as usize];
        match self.kind {
            CellKind::Absent | CellKind::Null => Cell::Null,
            CellKind::True => Cell::Bool(true),
            CellKind::False => Cell::Bool(false),
            CellKind::Number => Cell::Number(value),
            CellKind::Text => Cell::Text(value),
            CellKind::Json => Cell::Json(value),
        }
    }
}

/// The size of a [`Rows`] at some point in time. Pass it to [`Rows::truncate`] to remove the rows added since then.
#[derive(Clone, Copy, Default, Debug)]
pub struct Extent {
    text: usize,
    cells: usize,
}

impl Extent {
    /// Returns the smallest size that is at least as large as both.
    #[must_use]
    pub fn covering(self, other: Extent) -> Extent {
        Extent { text: self.text.max(other.text), cells: self.cells.max(other.cells) }
    }
}

/// One row of [`Rows`].
#[derive(Clone, Copy)]
pub struct Row<'a> {
    text: &'a str,
    cells: &'a [StoredCell],
}

impl Rows {
    #[inline]
    fn values(&self) -> (&str, &[StoredCell]) {
        self.shared.as_ref().map_or((&self.text, &self.cells), SharedRange::values)
    }

    /// Returns the size of the values, which is also known before shared storage is sealed.
    #[inline]
    fn size(&self) -> Extent {
        self.shared.as_ref().map_or(self.extent(), |it| Extent { text: it.text.len(), cells: it.cells.len() })
    }

    /// Returns the number of rows.
    #[inline]
    pub fn len(&self) -> usize {
        // A division takes as long as dozens of other instructions, and most batches have at most one row.
        let (cells, width) = (self.size().cells, self.width.max(1) as usize);
        if cells <= width { usize::from(cells == width) } else { cells / width }
    }

    /// Returns true if there are no rows.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.size().cells == 0
    }

    /// Returns the row at index `at`.
    #[inline]
    pub fn row(&self, at: usize) -> Row<'_> {
        let ((text, cells), width) = (self.values(), self.width as usize);
        Row { text, cells: &cells[at * width..][..width] }
    }

    /// Iterates over the rows in order.
    pub fn iter(&self) -> impl Iterator<Item = Row<'_>> {
        (0..self.len()).map(|at| self.row(at))
    }

    /// Makes room for slightly more rows than `extent` describes, including the rows that were already added.
    pub fn reserve_like(&mut self, extent: Extent) {
        let more = |expected: usize, present: usize| (expected + expected / 8).saturating_sub(present);
        self.text.reserve_exact(more(extent.text, self.text.len()));
        self.cells.reserve_exact(more(extent.cells, self.cells.len()));
    }

    /// If another row like the last one would not fit, makes room for an eighth more values. Otherwise the buffer would
    /// double, and could have twice the size that [`Rows::weight`] reports.
    pub fn grow_sparingly(&mut self) {
        let next = self.text.len().saturating_sub(self.last as usize);
        if self.text.capacity() - self.text.len() < next {
            self.text.reserve_exact(next.max(self.text.len() / 8));
        }
    }

    /// Returns the number of rows, and an estimate of the bytes of their values, that fit without another allocation.
    pub fn capacity(&self) -> (usize, usize) {
        let rows = (self.cells.capacity() / self.width.max(1) as usize).max(self.len());
        let (sample, text) = (self.len().min(8), self.text.capacity().max(self.size().text));
        (rows, text.min(self.value_bytes(0..sample) as usize * rows / sample.max(1)))
    }

    /// Appends a row of `width` cells, which are [absent](Row::is_absent) until they are [`set`](Rows::set).
    #[inline]
    pub fn add(&mut self, width: usize) {
        debug_assert!(self.shared.is_none(), "shared rows are complete");
        debug_assert!(self.is_empty() || self.width as usize == width, "all rows have the same number of columns");
        if self.cells.capacity() == 0 {
            self.use_spare_buffers();
        }
        (self.width, self.last) = (width as u32, self.text.len() as u32);
        self.cells.resize(self.cells.len() + width, StoredCell::ABSENT);
    }

    /// Sets the value of a cell in the last row. Panics if the value has 4 GiB or more.
    #[inline(always)]
    pub fn set(&mut self, column: usize, cell: Cell<'_>) {
        self.store(self.cells.len() - self.width as usize + column, cell);
    }

    /// Makes a cell of the last row [absent](Row::is_absent) again.
    #[inline]
    pub(crate) fn unset(&mut self, column: usize) {
        let last = self.cells.len() - self.width as usize;
        self.cells[last + column] = StoredCell::ABSENT;
    }

    /// Replaces a cell of any row.
    pub fn replace(&mut self, row: usize, column: usize, cell: Cell<'_>) {
        self.unshare();
        self.store(row * self.width as usize + column, cell);
    }

    #[inline(always)]
    fn store(&mut self, index: usize, cell: Cell<'_>) {
        let (kind, value) = match cell {
            Cell::Null => (CellKind::Null, ""),
            Cell::Bool(true) => (CellKind::True, ""),
            Cell::Bool(false) => (CellKind::False, ""),
            Cell::Number(value) => (CellKind::Number, value),
            Cell::Text(value) => (CellKind::Text, value),
            Cell::Json(value) => (CellKind::Json, value),
        };
        let length = u32::try_from(value.len()).expect("a record has at most 64 MiB");
        let start = match self.record.find(value) {
            Some(offset) => self.last as usize + offset,
            None => {
                self.text.push_str(value);
                self.text.len() - value.len()
            }
        };
        self.cells[index] = StoredCell { kind, start, length };
    }

    /// Adds `extra` temporary cells to the last row. Until [`Rows::narrow`] removes them, only [`Rows::weight`] and
    /// the methods for single cells of the last row may be used.
    pub(crate) fn widen(&mut self, extra: usize) {
        self.cells.resize(self.cells.len() + extra, StoredCell::ABSENT);
        self.width += extra as u32;
    }

    /// Removes the cells that [`Rows::widen`] added.
    pub(crate) fn narrow(&mut self, extra: usize) {
        self.cells.truncate(self.cells.len() - extra);
        self.width -= extra as u32;
    }

    /// Returns a cell of the last row.
    pub(crate) fn last_cell(&self, column: usize) -> Cell<'_> {
        self.cells[self.cells.len() - self.width as usize + column].in_text(&self.text)
    }

    /// True if a cell of the last row is [absent](Row::is_absent).
    pub(crate) fn is_last_absent(&self, column: usize) -> bool {
        matches!(self.cells[self.cells.len() - self.width as usize + column].kind, CellKind::Absent)
    }

    /// Marks the NULL cells of the last row as absent.
    pub(crate) fn forget_last_nulls(&mut self) {
        let last = self.cells.len() - self.width as usize;
        self.cells[last..]
            .iter_mut()
            .filter(|it| matches!(it.kind, CellKind::Null))
            .for_each(|it| *it = StoredCell::ABSENT);
    }

    /// Removes the row that was just added, including its values.
    pub fn pop(&mut self) {
        self.text.truncate(self.last as usize);
        self.cells.truncate(self.cells.len().saturating_sub(self.width as usize));
        self.forget_originals(self.extent());
    }

    /// Returns whether each cell of the last row is [`Cell::Null`] or an empty text.
    #[inline]
    pub(crate) fn last_empty_cells(&self) -> impl Iterator<Item = bool> + Clone {
        let cells = self.cells[self.cells.len() - self.width as usize..].iter();
        cells.map(|cell| cell.length == 0 && matches!(cell.kind, CellKind::Absent | CellKind::Null | CellKind::Text))
    }

    /// Returns the current size, for a later call to [`Rows::truncate`].
    pub fn extent(&self) -> Extent {
        Extent { text: self.text.len(), cells: self.cells.len() }
    }

    /// Removes every row added since `extent` was taken, and frees any large amount of spare capacity.
    pub fn truncate(&mut self, extent: Extent) {
        const MAX_SPARE_BYTES: usize = 4096;
        self.text.truncate(extent.text);
        self.text.shrink_to(MAX_SPARE_BYTES);
        self.cells.truncate(extent.cells);
        self.cells.shrink_to(MAX_SPARE_BYTES / size_of::<StoredCell>());
        self.forget_originals(extent);
    }

    /// Removes the rows for which `keep` returns false, and forgets the originals of all rows.
    pub fn retain(&mut self, mut keep: impl FnMut(Row<'_>) -> bool) {
        self.originals = None;
        let (width, mut kept) = (self.width as usize, 0);
        for at in 0..self.len() {
            if keep(self.row(at)) {
                self.cells.copy_within(at * width..(at + 1) * width, kept * width);
                kept += 1;
            }
        }
        self.cells.truncate(kept * width);
    }

    /// Returns the total length of the values in these rows, as text.
    pub fn value_bytes(&self, rows: std::ops::Range<usize>) -> u64 {
        let width = self.width as usize;
        self.values().1[rows.start * width..rows.end * width].iter().map(|cell| u64::from(cell.length)).sum()
    }

    /// Returns the approximate memory usage of the rows and the text of their originals, in bytes.
    #[inline]
    pub fn weight(&self) -> usize {
        let Extent { text, cells } = self.size();
        text + cells * size_of::<StoredCell>()
    }
}

impl<'a> Row<'a> {
    /// Returns the cell in the given column.
    #[inline(always)]
    pub fn cell(self, column: usize) -> Cell<'a> {
        self.cells[column].in_text(self.text)
    }

    /// True if the record has no field for this column, rather than an explicit `null`. Both are [`Cell::Null`].
    pub fn is_absent(self, column: usize) -> bool {
        matches!(self.cells[column].kind, CellKind::Absent)
    }

    /// Iterates over the row's cells in column order.
    pub fn iter(self) -> impl ExactSizeIterator<Item = Cell<'a>> {
        self.cells.iter().map(move |kept| kept.in_text(self.text))
    }
}

impl<'a, R: AsRef<[Cell<'a>]>> FromIterator<R> for Rows {
    fn from_iter<I: IntoIterator<Item = R>>(all: I) -> Rows {
        let mut rows = Rows::default();
        for row in all {
            rows.add(row.as_ref().len());
            row.as_ref().iter().enumerate().for_each(|(column, cell)| rows.set(column, *cell));
        }
        rows
    }
}

impl PartialEq for Rows {
    fn eq(&self, other: &Rows) -> bool {
        self.len() == other.len() && self.iter().zip(other.iter()).all(|(a, b)| a.iter().eq(b.iter()))
    }
}

impl fmt::Debug for Rows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter().map(|row| row.iter().collect::<Vec<_>>())).finish()
    }
}

/// A record that could not be stored as a row. It is kept with its error, and never stops the flow.
#[derive(Clone, PartialEq, Debug)]
pub struct Rejected {
    /// A human-readable description of what is wrong with the record.
    pub error: Box<str>,
    /// The start of the record, normally up to [`MAX_REJECTED_BYTES`] bytes. If the table rejected the record, this is
    /// its row.
    pub raw: Bytes,
    /// The full length of the record in bytes.
    pub length: u64,
    /// The part of the flow that rejected the record.
    pub stage: RejectionStage,
    /// What a replay needs besides `raw`, if anything.
    pub context: Option<Box<RejectedContext>>,
}

/// Appended to the error of a rejected record in which secrets were replaced by their names.
pub const SECRETS_HIDDEN: &str = "; secrets are hidden in the stored record";

/// The ID of a stored rejected record, in the sink's own notation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RejectedId(pub Box<str>);

/// Number of rejected records that `tenure_rejected` keeps per flow. Older ones are deleted. This is enough for one
/// night if a feed sends a bad record every half second.
pub const MAX_REJECTED_PER_FLOW: usize = 100_000;
/// Number of bytes of rejected records that `tenure_rejected` keeps per flow.
pub const MAX_REJECTED_BYTES_PER_FLOW: usize = 256 * 1024 * 1024;

/// Maximum number of bytes to keep from a malformed record. The value equals the default `max_line`, so a record within
/// that limit is kept in full.
pub const MAX_REJECTED_BYTES: usize = DEFAULT_MAX_LINE_BYTES as usize;

/// Maximum number of bytes that [`Rejected::valid`] keeps from a rejected record. The kept bytes must fit in a MongoDB
/// document, which is limited to 16 MiB.
pub const MAX_VALID_REJECTED_BYTES: usize = 15 * 1024 * 1024;

/// The data that a flow passes to its sink in one write. The sink commits all of it or none of it.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Batch {
    /// Rows, in order.
    pub rows: Rows,
    /// The records that were rejected while these rows were read.
    pub rejected: Vec<Rejected>,
    /// The stored rejected records that this batch replays. The sink deletes them in the batch's transaction, before it
    /// stores the batch's own rejected records. Rows of such a batch that the table rejects do not count towards
    /// the committer's `MAX_CONSECUTIVE_REJECTED`.
    pub replayed: Box<[RejectedId]>,
    /// Whether a replay is in progress. The sink must then leave the records of earlier tokens unchanged.
    pub is_during_replay: bool,
    /// Whether the batch is a page of the feed's history.
    pub is_backfill: bool,
    /// The position after the last record. `None` leaves the stored position unchanged.
    pub position: Option<Position>,
    /// Identifies the flow's last record once this batch is stored. It replaces the stored tag.
    pub tag: PositionTag,
    /// Anything that the sink prepared for these rows before the batch was submitted, such as their encoding.
    pub ahead: Ahead,
    /// Whether the sink may delay the batch briefly, to commit it together with the batches of other flows.
    pub may_wait: bool,
    /// The ends of the messages that the rows came from. They are noted only for a `serve` sink, and for an `http`
    /// sink with `body: record`.
    pub message_ends: Option<Box<MessageEnds>>,
    /// Receives the rows that the table rejects, while `tenure flow tail` is watching the flow.
    pub tap: Tap,
}

/// The ends of a batch's messages, in order. A message is a line, or a message that contains several records.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct MessageEnds(Vec<MessageEnd>);

/// The state of a batch after a message that added rows to it.
#[derive(Clone, PartialEq, Debug)]
pub struct MessageEnd {
    /// The number of rows in the batch.
    pub rows: usize,
    /// Whether the batch had a rejected record, from this message or an earlier one.
    pub follows_rejected: bool,
    /// The position after the message, if the message advanced it.
    pub position: Option<Position>,
}

/// Data that a sink prepared in advance for buffered rows, in a sink-specific form. The data is derived entirely from
/// the rows. Comparing batches therefore ignores it, and cloning a batch does not copy it.
#[derive(Default)]
pub struct Ahead(pub Option<Box<dyn Any + Send + Sync>>);

impl Clone for Ahead {
    fn clone(&self) -> Ahead {
        Ahead::default()
    }
}

impl PartialEq for Ahead {
    fn eq(&self, _: &Ahead) -> bool {
        true
    }
}

impl fmt::Debug for Ahead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "begun" } else { "nothing" })
    }
}

impl Batch {
    /// Returns true if the batch contains nothing to commit.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.rejected.is_empty() && self.position.is_none() && self.replayed.is_empty()
    }

    /// True if the batch is written beside the feed. Its records can be read again, and say nothing about the feed.
    #[inline]
    pub fn is_beside_feed(&self) -> bool {
        self.is_backfill || !self.replayed.is_empty()
    }

    /// Notes that a message ends after the rows added so far. `has_moved` is true if it advanced the position.
    pub(crate) fn end_message(&mut self, has_moved: bool) {
        let position = self.position.as_ref().filter(|_| has_moved).cloned();
        let end = MessageEnd { rows: self.rows.len(), follows_rejected: !self.rejected.is_empty(), position };
        self.message_ends.get_or_insert_default().0.push(end);
    }

    /// Returns the end of the batch's last message.
    pub fn last_message_end(&mut self) -> Option<&mut MessageEnd> {
        self.message_ends.as_mut()?.0.last_mut()
    }

    /// Returns the ends of the batch's messages, in order.
    pub fn message_ends(&self) -> &[MessageEnd] {
        self.message_ends.as_ref().map_or(&[], |ends| &ends.0)
    }
}

impl Rejected {
    /// Rejects a record on behalf of the codec. Keeps the error, the first [`MAX_REJECTED_BYTES`] bytes of `raw`, and its
    /// full length.
    pub fn new(error: impl Into<Box<str>>, raw: &[u8]) -> Rejected {
        Rejected::keeping(MAX_REJECTED_BYTES, error, raw)
    }

    /// Rejects a record whose length is within the flow's `max_line`. Keeps up to [`MAX_VALID_REJECTED_BYTES`] bytes of
    /// `raw`, which is more than [`Rejected::new`] keeps.
    pub fn valid(error: impl Into<Box<str>>, raw: &[u8]) -> Rejected {
        Rejected::keeping(MAX_VALID_REJECTED_BYTES, error, raw)
    }

    /// Rejects a record that is too long. `start` is the beginning of the record, and `length` is its full length in
    /// bytes. `limit` names the exceeded limit in the error message.
    pub fn too_long(start: &[u8], length: u64, limit: &str) -> Rejected {
        let kept = start.len().min(MAX_REJECTED_BYTES);
        let rest =
            if (kept as u64) < length { format!("; only the first {kept} bytes are kept") } else { String::new() };
        Rejected {
            length,
            ..Rejected::new(format!("the record has {length} bytes, which exceeds {limit}{rest}"), start)
        }
    }

    /// Sets the stage that rejected the record.
    pub fn at_stage(self, stage: RejectionStage) -> Rejected {
        Rejected { stage, ..self }
    }

    /// Returns true if the record was kept in full.
    pub fn is_complete(&self) -> bool {
        self.raw.len() as u64 >= self.length
    }

    /// Returns the approximate memory usage of the rejected record, in bytes.
    pub fn weight(&self) -> usize {
        size_of::<Rejected>() + self.raw.len() + self.error.len() + self.context_weight()
    }

    fn keeping(max_bytes: usize, error: impl Into<Box<str>>, raw: &[u8]) -> Rejected {
        let kept = &raw[..raw.len().min(max_bytes)];
        Rejected {
            error: error.into(),
            raw: Bytes::copy_from_slice(kept),
            length: raw.len() as u64,
            stage: RejectionStage::Codec,
            context: None,
        }
    }
}

impl Batch {
    /// Returns the approximate size of the batch in memory and on the wire, in bytes.
    #[inline]
    pub fn weight(&self) -> usize {
        self.rows.total_weight()
            + self.rejected.iter().map(|r| r.raw.len() + r.error.len() + r.context_weight()).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn changing_shared_rows_leaves_their_clones_unchanged() {
        let rows = |second| Rows::from_iter([[Cell::Text("a"), Cell::Null], [Cell::Number("1"), Cell::Text(second)]]);
        let mut shared = rows("b");
        shared.reserve_like(Extent { text: 100_000, cells: 0 });
        shared.share();
        let clone = shared.clone();
        shared.replace(1, 1, Cell::Text("c"));
        assert_eq!((clone.weight(), clone.shared.as_ref().unwrap().spare_bytes()), (rows("b").weight(), 0));
        assert_eq!((clone, shared), (rows("b"), rows("c")));
    }

    #[test]
    fn removing_rows_leaves_the_other_rows_unchanged() {
        let text = |text| [Cell::Text(text), Cell::Null];
        let mut rows: Rows = [text("a"), text(""), text("ccc"), text("d")].into_iter().collect();
        rows.pop();
        rows.retain(|row| row.iter().next() != Some(Cell::Text("a")));
        assert_eq!(rows, [text(""), text("ccc")].into_iter().collect());
        assert_eq!((rows.len(), Rows::default().len()), (2, 0));
    }

    #[test]
    fn a_removed_row_does_not_count_towards_the_size_of_the_batch() {
        let mut rows: Rows = [[Cell::Text("kept")]].into_iter().collect();
        let weight = rows.weight();
        for _ in 0..3 {
            rows.add(1);
            rows.set(0, Cell::Text("a repeat"));
            rows.pop();
        }
        assert_eq!((rows.weight(), rows), (weight, [[Cell::Text("kept")]].into_iter().collect()));
    }

    #[test]
    fn the_values_within_a_record_are_not_copied_again_until_they_have_its_size() {
        let (mut rows, record) = (Rows::default(), "[12,345]");
        rows.add(4);
        rows.begin_record(record);
        let cells = [Cell::Number(&record[1..3]), Cell::Text("own"), Cell::Number(&record[4..7]), Cell::Json(record)];
        cells.into_iter().enumerate().for_each(|(column, cell)| rows.set(column, cell));
        rows.end_record();
        rows.keep_original(record, None);
        assert_eq!((&*rows.text, &rows), ("[12,345]own[12,345]", &Rows::from_iter([cells])));
        // The record's memory may hold another text by now.
        rows.replace(0, 1, Cell::Text(&record[..1]));
        assert_eq!(rows.text, "[12,345]own[12,345][");
    }

    #[test]
    fn the_raw_record_is_copied_only_if_the_row_does_not_begin_with_it() {
        let mut rows = Rows::default();
        for (cell, record) in [(Cell::Json("[1]"), "[1]"), (Cell::Text("abc"), "[2]")] {
            rows.add(1);
            rows.set(0, cell);
            rows.keep_original(record, None);
        }
        assert_eq!(rows.text, "[1]abc[2]");
        let original = |rows: &Rows, row| Rejected::of_row("bad", b"", rows, row).context.and_then(|it| it.original);
        assert_eq!([0, 1].map(|row| original(&rows, row)), [Some("[1]".into()), Some("[2]".into())]);
        rows.pop();
        rows.add(1);
        assert_eq!(original(&rows, 1), None);
        rows.guard_rejections(Arc::new(|record| _ = record.hide_secrets(|text, _| text.replace('1', "{key}"))));
        assert_eq!(original(&rows, 0), Some("[{key}]".into()));
    }

    #[test]
    fn a_long_rejected_record_is_truncated_but_keeps_its_original_length() {
        let rejected = Rejected::new("too long", &vec![b'x'; MAX_REJECTED_BYTES + 5]);
        assert_eq!((rejected.raw.len(), rejected.length), (MAX_REJECTED_BYTES, MAX_REJECTED_BYTES as u64 + 5));
    }
}
