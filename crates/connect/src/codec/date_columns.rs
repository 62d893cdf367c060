//! Columns with a `date_order`: their dates are rewritten as ISO 8601 before any sink sees them.

use tenure_core::flow::spec::{DateOrder, Sink};

use crate::{
    dates::{self, Reading},
    record::{Cell, Rows},
};

/// The index and date order of each column that has a `date_order`.
#[derive(Debug)]
pub(super) struct DateColumns(Box<[(usize, DateOrder)]>);

impl DateColumns {
    pub(super) fn of(sink: &Sink) -> DateColumns {
        let columns = sink.table().into_iter().flat_map(|table| table.columns.values().enumerate());
        DateColumns(columns.filter_map(|(at, column)| Some((at, column.date_order()?))).collect())
    }

    /// Rewrites the dates in the last row as ISO 8601, including dates inside an array or a range.
    pub(super) fn rewrite(&self, rows: &mut Rows) -> Result<(), String> {
        for &(column, order) in &self.0 {
            match rows.row(rows.len() - 1).cell(column) {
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
        }
        Ok(())
    }
}

fn as_iso(text: &str, order: DateOrder) -> Result<String, String> {
    match dates::read(text, Some(order)) {
        Some(Reading::Iso(iso)) => Ok(iso),
        None => Ok(text.to_owned()),
        Some(Reading::Ambiguous | Reading::Impossible) => {
            let first = if order == DateOrder::Dmy || text.contains('.') { "day" } else { "month" };
            Err(format!(
                "{:?} is not a valid date when read with the {first} first",
                &text[..text.floor_char_boundary(60)]
            ))
        }
    }
}
