//! Converts a record to a row.

use tenure_core::{
    flow::spec::{Ndjson, Spec, Values, envelope_pointer},
    sharing::Shared,
};

use super::{
    Mark,
    ndjson::{self, Fields, PointerTree, ValueTarget},
    plan::Plan,
};
use crate::record::{Cell, Row, Rows};

/// Number of rows for which a column must stay empty before its JSON pointer is suspected to be wrong.
const EMPTY_COLUMN_THRESHOLD: u32 = 1_000;

/// Builds the rows of one flow.
#[derive(Debug)]
pub(super) struct RowReader {
    pub(super) plan: Shared<Plan>,
    /// The columns that store a flow parameter, as pairs of column index and parameter value.
    params: Box<[(usize, Box<str>)]>,
    /// A bit set of the columns that have been empty in every row so far. Only the first 64 columns are tracked. The
    /// field `rows` counts the rows checked so far.
    empty: u64,
    rows: u32,
}

/// Extracts the values of a row from a JSON record.
#[derive(Debug)]
pub(super) struct Json {
    places: PointerTree,
    /// The pointer to the position, if the flow has one.
    position: Option<Box<str>>,
    has_sessions: bool,
    conditions: Box<[Values]>,
    /// Whether any column maps to a field of the record.
    has_field_columns: bool,
    /// Whether any column stores the entire record or the entire message.
    has_record_column: bool,
}

/// The result of parsing one record.
pub(super) struct Record<'t> {
    pub(super) mark: Option<Mark<'t>>,
    pub(super) content: Content,
}

pub(super) enum Content {
    Row,
    /// A row in which every column that maps to a field is null.
    NullRow,
    /// The record is filtered out by `where`.
    Filtered,
    /// The record cannot be converted to a row. Contains the error message.
    Invalid(String),
}

impl RowReader {
    pub(super) fn new(spec: &Spec) -> RowReader {
        let plan = Plan::of(spec);
        let empty = u64::MAX.checked_shr(64_u32.saturating_sub(plan.columns.len() as u32)).unwrap_or(0);
        RowReader { plan, params: params(spec), empty, rows: 0 }
    }

    pub(super) fn is_json(&self) -> bool {
        self.plan.json.is_some()
    }

    /// True if any column maps to a field of the record.
    pub(super) fn has_fields(&self) -> bool {
        self.plan.json.as_ref().is_some_and(|json| json.has_field_columns)
    }

    pub(super) fn has_positions(&self) -> bool {
        self.plan.json.as_ref().is_some_and(|json| json.position.is_some())
    }

    /// Parses a record and appends a row to `rows`. A row is appended even if the record is filtered or invalid.
    /// `around` holds the column values taken from the message that contains the record.
    pub(super) fn read<'t>(
        &self,
        text: &'t str,
        around: Option<&Rows>,
        rows: &mut Rows,
        max_weight: usize,
    ) -> Record<'t> {
        rows.reserve_first(text.len());
        rows.add(self.plan.columns.len());
        if let Some(around) = around {
            let shared = around.iter().flat_map(Row::iter).enumerate().filter(|(_, cell)| *cell != Cell::Null);
            shared.for_each(|(column, cell)| rows.set(column, cell));
        }
        self.set_params(rows, max_weight);
        let Some(json) = &self.plan.json else {
            for (column, pointer) in self.plan.columns.iter().enumerate() {
                if pointer.as_deref() == Some("") && rows.weight() <= max_weight {
                    rows.set(column, Cell::Text(text));
                }
            }
            return Record {
                mark: None,
                content: self.plan.dates.rewrite(rows).map_or_else(Content::Invalid, |()| Content::Row),
            };
        };
        match json.read(text, rows, max_weight) {
            Ok(record @ Record { content: Content::Filtered, .. }) => record,
            Ok(Record { mark, content }) => {
                Record { mark, content: self.plan.dates.rewrite(rows).map_or_else(Content::Invalid, |()| content) }
            }
            Err(error) => Record { mark: None, content: Content::Invalid(error) },
        }
    }

    /// Sets the columns of the last row that store a flow parameter.
    #[inline]
    pub(super) fn set_params(&self, rows: &mut Rows, max_weight: usize) {
        for (column, value) in &self.params {
            if rows.weight() <= max_weight {
                rows.set(*column, Cell::Text(value));
            }
        }
    }

    /// Notes which columns have a value in the last row. Does nothing once every column has had a value.
    pub(super) fn track_empty_columns(&mut self, rows: &Rows) {
        if self.empty != 0 {
            let cells = rows.row(rows.len() - 1).iter().take(64).enumerate();
            cells.filter(|(_, cell)| *cell != Cell::Null).for_each(|(column, _)| self.empty &= !(1 << column));
            self.rows = self.rows.saturating_add(1);
        }
    }

    /// Returns the first column that has been empty in so many rows that its JSON pointer may be wrong.
    pub(super) fn empty_column(&self) -> Option<usize> {
        (self.empty != 0 && self.rows >= EMPTY_COLUMN_THRESHOLD).then(|| self.empty.trailing_zeros() as usize)
    }
}

impl Json {
    pub(super) fn new(columns: &[Option<Box<str>>], codec: &Ndjson) -> Json {
        let mut places = PointerTree::default();
        let own = columns.iter().enumerate().filter_map(|(column, place)| Some((column, place.as_ref()?)));
        let own = own.filter(|(_, place)| envelope_pointer(place).is_none());
        own.for_each(|(column, pointer)| places.add_column(pointer, column));
        let position = codec.position.as_ref().map(|position| position.pointer());
        if let Some(pointer) = position {
            places.add(pointer, ValueTarget::Position);
        }
        let session = codec.position.as_ref().and_then(|position| position.session());
        if let Some(pointer) = session {
            places.add(pointer, ValueTarget::Session);
        }
        let only = codec.only.iter().filter(|(place, _)| envelope_pointer(place).is_none());
        for (at, (pointer, _)) in only.clone().enumerate() {
            places.add(pointer, ValueTarget::Condition(at));
        }
        Json {
            places,
            position: position.map(Box::from),
            has_sessions: session.is_some(),
            conditions: only.map(|(_, values)| values.clone()).collect(),
            has_field_columns: columns.iter().flatten().any(|place| place.starts_with('/')),
            has_record_column: columns.iter().flatten().any(|place| matches!(&**place, "" | "^")),
        }
    }

    fn read<'t>(&self, text: &'t str, rows: &mut Rows, max_weight: usize) -> Result<Record<'t>, String> {
        let read = self.places.read(text, &self.conditions, rows, max_weight)?;
        let pointer = self.position.as_deref().unwrap_or_default();
        let mark = match read.position {
            Some(raw) if self.has_sessions => ndjson::mark_in_session(read.session, raw, pointer),
            Some(raw) => ndjson::mark(raw, pointer),
            None => Ok(None),
        };
        if !read.is_wanted {
            return Ok(Record { mark: mark.unwrap_or_default(), content: Content::Filtered });
        }
        let mark = mark?;
        let content = match read.fields {
            _ if !self.has_field_columns => Content::Row,
            Fields::Present => Content::Row,
            Fields::Null => Content::NullRow,
            Fields::Missing if text.starts_with('[') => Content::Invalid(
                "the record is an array and contains none of the fields that the columns map to; if its \
                 elements are the records, set `each: \"\"` in the codec"
                    .to_owned(),
            ),
            // The record has none of the mapped fields. Keep it anyway if a column stores the entire record. The
            // exception is a record without a position in a flow that uses positions: it is probably an error message,
            // so it is rejected.
            Fields::Missing if self.has_record_column && (mark.is_some() || self.position.is_none()) => {
                Content::NullRow
            }
            Fields::Missing => {
                Content::Invalid("the record contains none of the fields that the columns map to".to_owned())
            }
        };
        Ok(Record { mark, content })
    }
}

fn params(spec: &Spec) -> Box<[(usize, Box<str>)]> {
    let columns = spec.sink.table().into_iter().flat_map(|table| table.columns.values().enumerate());
    columns.filter_map(|(at, column)| Some((at, spec.params.get(column.param()?)?.plain()?.into()))).collect()
}
