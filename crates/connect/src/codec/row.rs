//! Converts a record to a row.

use tenure_core::{flow::spec::Spec, sharing::Shared};

use super::{
    format::{Content, Record},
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

impl RowReader {
    pub(super) fn new(spec: &Spec) -> RowReader {
        let plan = Plan::of(spec);
        let empty = u64::MAX.checked_shr(64_u32.saturating_sub(plan.columns.len() as u32)).unwrap_or(0);
        RowReader { plan, params: params(spec), empty, rows: 0 }
    }

    pub(super) fn is_json(&self) -> bool {
        self.plan.is_json
    }

    /// True if any column maps to a field of the record.
    pub(super) fn has_fields(&self) -> bool {
        self.plan.has_fields
    }

    pub(super) fn has_positions(&self) -> bool {
        self.plan.has_positions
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
        match self.plan.format.read(text, rows, max_weight) {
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

fn params(spec: &Spec) -> Box<[(usize, Box<str>)]> {
    let columns = spec.sink.table().into_iter().flat_map(|table| table.columns.values().enumerate());
    columns.filter_map(|(at, column)| Some((at, spec.params.get(column.param()?)?.plain()?.into()))).collect()
}
