//! Reads the records' own times, for a flow with `supervision.lag`.

use std::sync::Arc;

use tenure_document::flow::spec::{Column, Spec, envelope_pointer};
use tenure_flow_rules::vitals::BatchTimes;

use super::{column_epoch, date_columns::text_of, row::RowReader};
use crate::{
    record::{Cell, Rows},
    timestamp,
};

#[derive(Debug)]
pub(super) struct RecordTimes {
    place: TimePlace,
    /// The times of the next batch, and of the batch in flight.
    pub(super) pending: BatchTimes,
    pub(super) submitted: BatchTimes,
}

#[derive(Debug)]
enum TimePlace {
    /// The columns with these indexes store the time. There is at most one in each table.
    Columns(Box<[usize]>),
    /// No column does, so the record is parsed again. An extra cell in the row would make the format treat the time as
    /// a stored field, and thereby change which records it rejects.
    Record(FieldReader),
    /// The time is in the message that contains the records.
    Message(FieldReader),
}

#[derive(Debug)]
struct FieldReader {
    reader: RowReader,
    /// The header that `reader` has read.
    header: Option<Arc<str>>,
    row: Rows,
}

impl RecordTimes {
    /// Returns `None` unless the flow has `supervision.lag`.
    pub(super) fn of(spec: &Spec) -> Option<Box<RecordTimes>> {
        let at = spec.supervision.lag.as_ref()?.at.as_str();
        let converts = |column: &Column| column.is_time() || column.date_order().is_some();
        let candidates = Vec::from_iter(spec.sink.columns_with_time(at));
        let by_table = candidates.chunk_by(|(_, one), (_, other)| one.table == other.table);
        let best = by_table.filter_map(|all| all.iter().max_by_key(|(_, it)| converts(it.column)));
        let columns: Box<[usize]> = best.map(|(index, _)| *index).collect();
        let field = || FieldReader { reader: RowReader::of_field(spec, at), header: None, row: Rows::default() };
        let place = match envelope_pointer(at) {
            _ if !columns.is_empty() => TimePlace::Columns(columns),
            Some(_) => TimePlace::Message(field()),
            None => TimePlace::Record(field()),
        };
        Some(Box::new(RecordTimes { place, pending: BatchTimes::default(), submitted: BatchTimes::default() }))
    }

    /// Notes the last of `rows`, which `reader` has read from `text`.
    pub(super) fn note_row(&mut self, reader: &RowReader, text: &str, rows: &Rows) {
        let time = match &mut self.place {
            TimePlace::Columns(indexes) => indexes.iter().find_map(|index| unix_millis(rows.last_cell(*index))),
            TimePlace::Record(field) => field.time_of_record(text, reader.header_text()),
            TimePlace::Message(_) => None,
        };
        self.pending = BatchTimes { rows: self.pending.rows + 1, newest: self.pending.newest.max(time) };
    }

    /// Notes a message that has added rows.
    pub(super) fn note_message(&mut self, text: &str) {
        if let TimePlace::Message(field) = &mut self.place {
            self.pending.newest = self.pending.newest.max(field.time_of_message(text));
        }
    }
}

impl FieldReader {
    fn time_of_record(&mut self, text: &str, header: Option<Arc<str>>) -> Option<i64> {
        if self.header != header {
            self.reader.forget_header();
            if let Some(header) = header.as_deref() {
                // If the header lacks the field, the records have no time.
                if self.reader.awaits_header() {
                    self.reader.read_header(Some(header)).unwrap_or_default();
                }
                self.reader.restore_later_header(header);
            }
            self.header = header;
        }
        self.row.truncate(Default::default());
        self.reader.read(text, None, &mut self.row, usize::MAX);
        unix_millis(self.row.last_cell(0))
    }

    fn time_of_message(&mut self, text: &str) -> Option<i64> {
        self.reader.plan.each.as_ref()?.read(text, &mut self.row, usize::MAX).ok()?;
        unix_millis(self.row.last_cell(0))
    }
}

fn unix_millis(cell: Cell<'_>) -> Option<i64> {
    time_of(text_of(cell)?)
}

/// Reads a time in ISO 8601, or a number of seconds or smaller units since 1970. Returns milliseconds since 1970.
pub fn time_of(text: &str) -> Option<i64> {
    column_epoch::plausible_millis(text).or_else(|| timestamp::unix_millis(text))
}
