//! The format of the `lines` codec.

use super::{Content, Format, Layout, Record};
use crate::record::{Cell, Rows};

/// Copies a line, which has no fields, into the columns that store the entire record.
#[derive(Debug)]
pub(super) struct PlainText {
    columns: Box<[usize]>,
}

impl PlainText {
    pub(super) fn new(columns: &[Option<Box<str>>]) -> PlainText {
        PlainText { columns: (0..columns.len()).filter(|at| columns[*at].as_deref() == Some("")).collect() }
    }
}

impl Format for PlainText {
    fn read<'t>(
        &self,
        text: &'t str,
        _: Option<&Layout>,
        rows: &mut Rows,
        max_weight: usize,
    ) -> Result<Record<'t>, String> {
        for column in &self.columns {
            if rows.weight() <= max_weight {
                rows.set(*column, Cell::Text(text));
            }
        }
        Ok(Record { mark: None, content: Content::Row })
    }
}
