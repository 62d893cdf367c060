//! Columns with `decimal` or `thousands`: their texts are converted to numbers before any sink sees them.

use tenure_document::flow::spec::Sink;

use super::format::UNREADABLE;
use crate::{
    numbers::NumberNotation,
    record::{Cell, Rows},
};

/// The index, name and notation of each column whose values are converted.
#[derive(Debug, Default)]
pub(super) struct NumberColumns(Box<[(usize, Box<str>, NumberNotation)]>);

impl NumberColumns {
    pub(super) fn of(sink: &Sink) -> NumberColumns {
        let converted = sink.columns().enumerate().filter_map(|(at, it)| {
            let (decimal, thousands) = it.column.number_separators()?;
            Some((at, it.label().into(), NumberNotation { decimal, thousands }))
        });
        NumberColumns(converted.collect())
    }

    /// Converts the texts in the last row. The results are numbers, which are never converted, so the replay of a row
    /// that the table rejected cannot read a value twice. A blank text is left to the sink's `empty_as_null`.
    #[inline]
    pub(super) fn rewrite(&self, rows: &mut Rows) -> Result<(), String> {
        for (at, name, notation) in &self.0 {
            if let Cell::Text(text) = rows.last_cell(*at)
                && !text.trim().is_empty()
            {
                let number = notation.read(text.trim()).ok_or_else(|| {
                    format!(
                        "{UNREADABLE}the value of column {name} is not a number with {}; check the column's `decimal` \
                         and `thousands`",
                        notation.settings()
                    )
                })?;
                rows.set(*at, Cell::Number(&number));
            }
        }
        Ok(())
    }
}
