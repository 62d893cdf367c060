//! Columns with a `date_order`, an `epoch` or a `format`: their values are rewritten as ISO 8601 before any sink sees
//! them.

use std::borrow::Cow;

use tenure_document::flow::spec::{Column, DateOrder, EpochUnit, RowColumn, Sink};

use super::{
    column_epoch,
    column_format::{ColumnFormat, start},
    column_time::IsoTime,
    extra_cells::ExtraCells,
};
use crate::{
    dates::{self, Reading},
    record::{Cell, Rows},
};

/// Part of every error for a value that does not fit its column's `epoch` or `format`.
const NOT_A_TIME: &str = "cannot be read as a time";

/// The index and conversion of each column whose values are rewritten.
#[derive(Debug, Default)]
pub(super) struct DateColumns {
    columns: Box<[(usize, Conversion)]>,
}

#[derive(Debug)]
enum Conversion {
    Order(DateOrder),
    Time(TimeColumn),
}

/// A column with an `epoch` or a `format`.
#[derive(Debug)]
struct TimeColumn {
    name: Box<str>,
    notation: Notation,
    /// The index of the extra cell that holds the value at `time_at`.
    time_cell: Option<usize>,
    empty_as_null: bool,
}

#[derive(Debug)]
enum Notation {
    Epoch(EpochUnit),
    Format(ColumnFormat),
}

impl DateColumns {
    pub(super) fn of(sink: &Sink, extra: &ExtraCells) -> DateColumns {
        let mut columns = Vec::new();
        for (at, found @ RowColumn { column, empty_as_null, .. }) in sink.columns().enumerate() {
            let notation = match column {
                Column::Epoch(column) => Notation::Epoch(column.epoch),
                Column::Format(column) => Notation::Format(ColumnFormat::new(column)),
                Column::Computed(column) if let Some(unit) = column.epoch => Notation::Epoch(unit),
                other => {
                    columns.extend(other.date_order().map(|order| (at, Conversion::Order(order))));
                    continue;
                }
            };
            let time_cell = extra.of_column(at).next().filter(|_| matches!(notation, Notation::Format(_)));
            let name = found.label().into();
            columns.push((at, Conversion::Time(TimeColumn { name, notation, time_cell, empty_as_null })));
        }
        DateColumns { columns: columns.into() }
    }

    /// Rewrites the dates and times in the last row, which must include the extra cells. `arrived` is the record's
    /// time of arrival, in microseconds since 1970.
    #[inline]
    pub(super) fn rewrite(&self, rows: &mut Rows, arrived: i64) -> Result<(), String> {
        self.columns.iter().try_for_each(|(at, conversion)| match conversion {
            Conversion::Order(order) => rewrite_dates(rows, *at, *order),
            Conversion::Time(column) => column.rewrite(rows, *at, column.time_cell, arrived),
        })
    }

    /// Rewrites the last row, which the table rejected earlier and which has no extra cells. Its times are normally
    /// converted already. They are not if the column's `epoch` or `format` was added after the row was rejected.
    pub(super) fn rewrite_stored(&self, rows: &mut Rows, arrived: i64) -> Result<(), String> {
        self.columns.iter().try_for_each(|(at, conversion)| match (conversion, rows.last_cell(*at)) {
            (Conversion::Order(order), _) => rewrite_dates(rows, *at, *order),
            (Conversion::Time(column), Cell::Text(text)) if IsoTime::matches(text, column.is_date()) => Ok(()),
            (Conversion::Time(column), _) => column.rewrite(rows, *at, None, arrived),
        })
    }
}

impl TimeColumn {
    /// True if the values have no time of day.
    fn is_date(&self) -> bool {
        matches!(&self.notation, Notation::Format(format) if !format.has_time)
    }

    fn rewrite(&self, rows: &mut Rows, at: usize, time_cell: Option<usize>, arrived: i64) -> Result<(), String> {
        let time =
            self.convert(text_of(rows.last_cell(at)), time_cell.map(|at| text_of(rows.last_cell(at))), arrived)?;
        let text = time.as_ref().map(|time| if self.is_date() { time.date() } else { time.as_str() });
        // A field that is absent must stay so.
        if text.is_some() || rows.last_cell(at) != Cell::Null {
            rows.set(at, text.map_or(Cell::Null, Cell::Text));
        }
        Ok(())
    }

    /// Returns `None` for NULL. `time_of_day` is present if the column has `time_at`.
    fn convert(
        &self,
        value: Option<&str>,
        time_of_day: Option<Option<&str>>,
        arrived: i64,
    ) -> Result<Option<IsoTime>, String> {
        let error =
            |text: &str, reason: &str| format!("column {}: {:?} {NOT_A_TIME}: {reason}", self.name, start(text));
        let text = match (value, time_of_day) {
            (None, None | Some(None)) => return Ok(None),
            (Some(text), None) => Cow::Borrowed(text),
            (date, Some(time)) => match (date.unwrap_or_default(), time.unwrap_or_default()) {
                ("", "") => Cow::Borrowed(""),
                (date, "") => return Err(error(date, "the record has no time of day at `time_at`")),
                ("", time) => return Err(error(time, "the record has no date at `at`")),
                (date, time) => Cow::Owned([date, time].join(" ")),
            },
        };
        let time = match &self.notation {
            _ if text.is_empty() && self.empty_as_null => return Ok(None),
            _ if text.is_empty() => Err("set `empty_as_null: true` in the sink to store NULL instead".to_owned()),
            Notation::Epoch(unit) => column_epoch::convert(&text, *unit),
            Notation::Format(format) => format.convert(&text, arrived),
        };
        time.map(Some).map_err(|reason| error(&text, &reason))
    }
}

/// Returns a cell's value without the whitespace around it, or `None` for NULL.
pub(super) fn text_of(cell: Cell<'_>) -> Option<&str> {
    match cell {
        Cell::Null | Cell::Json("null") => None,
        Cell::Bool(value) => Some(if value { "true" } else { "false" }),
        Cell::Number(text) | Cell::Text(text) => Some(text.trim_ascii()),
        // The entire record, which may be a single JSON string.
        Cell::Json(json) => Some(json.trim_matches('"').trim_ascii()),
    }
}

/// Rewrites the dates in one cell of the last row, including dates inside an array or a range.
fn rewrite_dates(rows: &mut Rows, column: usize, order: DateOrder) -> Result<(), String> {
    match rows.last_cell(column) {
        Cell::Text(text) => {
            let iso = as_iso(text, order)?;
            rows.set(column, Cell::Text(&iso));
        }
        Cell::Json(json) if json.starts_with('[') => {
            let array = as_iso(&json.replace("\\/", "/"), order)?;
            rows.set(column, Cell::Json(&array));
        }
        Cell::Null | Cell::Bool(_) | Cell::Number(_) | Cell::Json(_) => (),
    }
    Ok(())
}

fn as_iso(text: &str, order: DateOrder) -> Result<String, String> {
    match dates::read(text, Some(order)) {
        Some(Reading::Iso(iso)) => Ok(iso),
        None => Ok(text.to_owned()),
        Some(Reading::Ambiguous | Reading::Impossible) => {
            let first = if order == DateOrder::Dmy || text.contains('.') { "day" } else { "month" };
            Err(format!("{:?} is not a valid date when read with the {first} first", start(text)))
        }
    }
}
