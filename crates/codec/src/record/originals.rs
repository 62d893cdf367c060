//! Keeps the record from which each row was made, in case the table rejects the row.
//!
//! A record is copied to the buffer that holds the rows' values before it is decoded. Most of its values are then only
//! ranges of that copy.

use std::{ops::Range, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{
    Cell, Extent, Rejected, Rows,
    context::{EnclosingMessage, Nesting, RejectedContext, RejectionStage},
    shared::spare_originals,
};

/// The `meta` and `header` columns of a flow.
pub(crate) type ArrivalKeys = Arc<[ArrivalKey]>;

/// How the context of a rejected record keeps the value of a `meta` or `header` column.
#[derive(Debug)]
pub(crate) struct ArrivalKey {
    pub(crate) column: usize,
    pub(crate) name: String,
    /// Whether the value is kept as JSON, because it can have any type.
    pub(crate) is_json: bool,
}

/// Removes secrets from a row that the table has rejected.
pub type RejectionGuard = Arc<dyn Fn(&mut Rejected) + Send + Sync>;

/// Stands for a missing offset or index in an [`OriginalSpan`].
const ABSENT: u32 = u32::MAX;

#[derive(Clone, Default)]
pub(super) struct Originals {
    /// The original of each row. The list is shorter than the rows if the last rows have none.
    spans: Vec<OriginalSpan>,
    sections: Vec<RowSection>,
    arrival: Option<ArrivalKeys>,
}

/// The record that is being decoded into the last row, whose text begins with a copy of it.
#[derive(Clone, Copy, Default)]
pub(super) struct OpenRecord {
    address: usize,
    length: u32,
    /// How many more bytes of values may refer to the copy. A sink encodes each value by itself, so the rows'
    /// [weight](Rows::weight) must grow with any further ones.
    room: u32,
}

impl OpenRecord {
    /// Returns the offset of a value that is borrowed from the record, if the value needs no copy of its own.
    #[inline(always)]
    pub(super) fn find(&mut self, value: &str) -> Option<usize> {
        let (offset, room) = (value.as_ptr().addr().wrapping_sub(self.address), self.room as usize);
        (value.len() <= room && offset <= self.length as usize - value.len()).then(|| {
            self.room -= value.len() as u32;
            offset
        })
    }
}

/// The place of a record in the rows' buffer, and its index in an `each` array.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct OriginalSpan {
    start: u32,
    length: u32,
    index: u32,
}

/// What the rows from `first_row` up to the next section have in common.
#[derive(Clone)]
struct RowSection {
    first_row: usize,
    header: Option<Arc<str>>,
    /// The places of the two parts of an [`EnclosingMessage`] in the rows' buffer.
    message: Option<[Range<usize>; 2]>,
    nesting: Option<Box<Nesting>>,
}

impl Originals {
    pub(super) fn spans(&self) -> &[OriginalSpan] {
        &self.spans
    }

    pub(super) fn take_spans(&mut self) -> Vec<OriginalSpan> {
        std::mem::take(&mut self.spans)
    }

    /// Forgets everything, but keeps the memory of the spans.
    pub(super) fn clear(&mut self) {
        self.spans.clear();
        *self = Originals { spans: self.take_spans(), ..Originals::default() };
    }

    /// Returns a copy of everything else, unless there is nothing else.
    #[inline]
    pub(super) fn without_spans(&self) -> Option<Box<Originals>> {
        let Originals { spans: _, sections, arrival } = self;
        (!sections.is_empty() || arrival.is_some())
            .then(|| Box::new(Originals { spans: Vec::new(), sections: sections.clone(), arrival: arrival.clone() }))
    }

    /// Joins the results of [`Originals::without_spans`] and [`Originals::spans`].
    pub(super) fn with_spans(rest: Option<Box<Originals>>, spans: Vec<OriginalSpan>) -> Option<Box<Originals>> {
        (rest.is_some() || !spans.is_empty()).then(|| Box::new(Originals { spans, ..*rest.unwrap_or_default() }))
    }

    pub(super) fn size(&self) -> usize {
        size_of::<Originals>() + size_of_val(self.spans.as_slice()) + size_of_val(self.sections.as_slice())
    }
}

impl Rows {
    /// Copies `record` to the start of the row that was just added. It must stay borrowed until [`Rows::end_record`].
    #[inline]
    pub(crate) fn begin_record(&mut self, record: &str) {
        let length = u32::try_from(record.len()).expect("a record has at most 64 MiB");
        self.record = OpenRecord { address: record.as_ptr().addr(), length, room: length };
        self.text.push_str(record);
    }

    #[inline]
    pub(crate) fn end_record(&mut self) {
        self.record = OpenRecord::default();
    }

    /// Keeps `record` as the original of the last row.
    #[inline]
    pub(crate) fn keep_original(&mut self, record: &str, index: Option<u32>) {
        let (row, mut start) = (self.len() - 1, self.last);
        if !self.text.as_bytes()[start as usize..].starts_with(record.as_bytes()) {
            start = u32::try_from(self.text.len()).unwrap_or(ABSENT);
            self.text.push_str(record);
        }
        let spans = &mut self.originals.get_or_insert_with(spare_originals).spans;
        spans.resize(row, OriginalSpan { start: ABSENT, length: 0, index: ABSENT });
        spans.push(OriginalSpan { start, length: record.len() as u32, index: index.unwrap_or(ABSENT) });
    }

    /// Notes what surrounded the originals of the rows that were added after `since`. `message` has the text before and
    /// after their `each` array.
    #[inline]
    pub(crate) fn surround(
        &mut self,
        since: Extent,
        header: Option<&Arc<str>>,
        message: Option<([&str; 2], Nesting)>,
        arrival: Option<&ArrivalKeys>,
    ) {
        let Some(originals) = self.originals.as_deref_mut().filter(|_| self.cells.len() > since.cells) else { return };
        if originals.arrival.is_none() {
            originals.arrival = arrival.cloned();
        }
        let last = originals.sections.last();
        let is_same_header =
            last.and_then(|last| last.header.as_ref()).map(|it| it.as_ptr()) == header.map(|it| it.as_ptr());
        if is_same_header && message.is_none() && last.is_none_or(|last| last.message.is_none()) {
            return;
        }
        let (message, nesting) = message.unzip();
        let text = &mut self.text;
        let mut append = |part: &str| {
            text.push_str(part);
            text.len() - part.len()..text.len()
        };
        let message = message.map(|[before, after]| [append(before), append(after)]);
        originals.sections.push(RowSection {
            first_row: since.cells / self.width as usize,
            header: header.cloned(),
            message,
            nesting: nesting.filter(|nesting| !nesting.is_flat()).map(Box::new),
        });
    }

    /// True if a row that was added after `since` has an original.
    pub(crate) fn has_original_since(&self, since: Extent) -> bool {
        self.originals.as_ref().is_some_and(|originals| originals.spans.len() * self.width as usize > since.cells)
    }

    /// Forgets the originals of the rows that were added after `since`.
    #[inline]
    pub(crate) fn forget_originals(&mut self, since: Extent) {
        if let Some(originals) = &mut self.originals {
            let rows = since.cells / self.width.max(1) as usize;
            originals.spans.truncate(rows);
            let sections = originals.sections.partition_point(|section| section.first_row < rows);
            originals.sections.truncate(sections);
        }
    }

    /// Passes each of these rows that the table rejects through `guard`, before it is stored as a rejected record.
    pub fn guard_rejections(&mut self, guard: RejectionGuard) {
        self.guard = Some(guard);
    }

    /// Like [`Rows::weight`], but includes the index of the originals.
    #[inline]
    pub fn total_weight(&self) -> usize {
        let own = |it: &Originals| size_of_val(it.spans.as_slice()) + size_of_val(it.sections.as_slice());
        let shared = self.shared.as_ref().map_or(0, |it| it.spans.len() * size_of::<OriginalSpan>());
        self.weight() + self.originals.as_deref().map_or(0, own) + shared
    }

    pub(super) fn spans(&self) -> &[OriginalSpan] {
        let own = || self.originals.as_deref().map_or(&[][..], Originals::spans);
        self.shared.as_ref().map_or_else(own, |shared| shared.spans())
    }

    fn context(&self, row: usize) -> Option<RejectedContext> {
        let none = Originals::default();
        let ((text, _), originals) = (self.values(), self.originals.as_deref().unwrap_or(&none));
        let span = self.spans().get(row).filter(|span| span.start != ABSENT)?;
        let original = &text[span.start as usize..][..span.length as usize];
        let section = originals.sections[..originals.sections.partition_point(|it| it.first_row <= row)].last();
        let header = section.and_then(|section| section.header.as_deref());
        let message = section.and_then(|section| section.message.clone()).map(|parts| parts.map(|at| &text[at]));
        let value = |key: &ArrivalKey| match self.row(row).cell(key.column) {
            Cell::Text(text) if key.is_json => serde_json::to_string(text).ok(),
            Cell::Number(value) | Cell::Text(value) | Cell::Json(value) => Some(value.to_owned()),
            Cell::Bool(value) => Some(value.to_string()),
            Cell::Null => None,
        };
        let keys = originals.arrival.as_deref().unwrap_or_default();
        Some(RejectedContext {
            original: Some(original.into()),
            header: header.map(Box::from),
            index: (span.index != ABSENT).then_some(span.index),
            message: message.map(|[before, after]| EnclosingMessage { before: before.into(), after: after.into() }),
            nesting: section.and_then(|section| section.nesting.as_deref()).cloned().unwrap_or_default(),
            arrival: keys.iter().map(|key| (key.name.clone(), value(key))).collect(),
            ..RejectedContext::default()
        })
    }
}

impl Rejected {
    /// Rejects the row at index `row` on behalf of the table. `raw` is the row as text.
    pub fn of_row(error: impl Into<Box<str>>, raw: &[u8], rows: &Rows, row: usize) -> Rejected {
        let (stage, context) = (RejectionStage::Table, rows.context(row).map(Box::new));
        let mut record = Rejected { stage, context, ..Rejected::valid(error, raw) };
        rows.guard.iter().for_each(|guard| guard(&mut record));
        record
    }
}
