//! One flow's batch, encoded for its table. Encoding happens in the flow's own task; the writers only copy
//! bytes.

use std::{ops::Range, sync::Arc};

use tenure_core::flow::{Reason, reason::Code};

use super::{
    encode,
    table::{Layout, Way},
    text,
};
use crate::{
    record::{Batch, Cell, Rejected, Row, Rows},
    sink::committer::{Payload, RefusedRow},
};

#[derive(Debug)]
pub(super) struct Encoded {
    /// The original rows, which are needed if the server rejects one or if the table changes.
    pub(super) rows: Rows,
    encoding: Encoding,
    pub(super) rejected: Vec<Rejected>,
    position: Option<Box<str>>,
    refused_before: u32,
}

/// Rows encoded for one table layout.
#[derive(Debug)]
struct Encoding {
    layout: Arc<Layout>,
    bytes: Vec<u8>,
    /// The offset in `bytes` at which each row ends. A row that does not fit has no bytes.
    ends: Vec<usize>,
    /// The rows whose values do not fit the table's columns.
    unfit: Vec<RefusedRow>,
    /// The notice about the first date whose day and month are ambiguous.
    notice: Option<Reason>,
}

/// Encodes the rows of a batch that were not encoded yet.
pub(super) fn prepare(batch: &mut Batch, layout: &Arc<Layout>) {
    let Batch { rows, ahead, .. } = batch;
    let begun = ahead.0.get_or_insert_with(|| Box::new(Encoding::new(Arc::clone(layout))));
    if let Some(encoding) = begun.downcast_mut::<Encoding>() {
        encoding.go_on(rows);
    }
}

impl Encoded {
    pub(super) fn of(batch: Batch, layout: Arc<Layout>, refused_before: u32) -> Result<Encoded, &'static str> {
        let Batch { rows, rejected, position, ahead } = batch;
        let position = position.map(|position| position.0);
        if position.as_ref().is_some_and(|position| position.contains('\0')) {
            return Err("the position contains a NUL character, which PostgreSQL cannot store in text");
        }
        let begun = ahead.0.and_then(|begun| begun.downcast::<Encoding>().ok());
        let begun = begun.filter(|encoding| {
            Arc::ptr_eq(&encoding.layout, &layout)
                || layout.in_words.as_ref().is_some_and(|other| Arc::ptr_eq(&encoding.layout, other))
        });
        let mut encoding = begun.map_or_else(|| Encoding::new(layout), |encoding| *encoding);
        encoding.go_on(&rows);
        Ok(Encoded { rows, encoding, rejected, position, refused_before })
    }

    /// Encodes the same batch again for a new table layout.
    pub(super) fn again(&self, layout: Arc<Layout>) -> Encoded {
        let mut encoding = Encoding::new(layout);
        encoding.go_on(&self.rows);
        Encoded {
            rows: self.rows.clone(),
            encoding,
            rejected: self.rejected.clone(),
            position: self.position.clone(),
            refused_before: self.refused_before,
        }
    }

    pub(super) fn layout(&self) -> &Arc<Layout> {
        &self.encoding.layout
    }

    /// Returns a row's cells, with `empty_as_null` applied.
    pub(super) fn cells(&self, row: usize) -> impl ExactSizeIterator<Item = Cell<'_>> {
        fitted(&self.encoding.layout, self.rows.row(row))
    }

    /// Returns a notice for the user about the batch's values, if there is one.
    pub(super) fn notice(&self) -> Option<&Reason> {
        self.encoding.notice.as_ref()
    }

    pub(super) fn position(&self) -> Option<&str> {
        self.position.as_deref()
    }

    pub(super) fn encoded(&self, rows: Range<usize>) -> &[u8] {
        let start = rows.start.checked_sub(1).map_or(0, |before| self.encoding.ends[before]);
        let end = rows.end.checked_sub(1).map_or(0, |last| self.encoding.ends[last]);
        &self.encoding.bytes[start..end]
    }
}

impl Encoding {
    fn new(layout: Arc<Layout>) -> Encoding {
        Encoding { layout, bytes: Vec::new(), ends: Vec::new(), unfit: Vec::new(), notice: None }
    }

    /// Encodes the rows that were added since the last call.
    fn go_on(&mut self, rows: &Rows) {
        let Encoding { layout, bytes, ends, unfit, notice } = self;
        if ends.is_empty() {
            bytes.reserve(rows.weight());
            ends.reserve(rows.len());
        }
        for row in ends.len()..rows.len() {
            let cells = || fitted(layout, rows.row(row));
            let fits = match &layout.way {
                Way::Binary(kinds) => encode::binary_row(cells(), kinds, bytes),
                Way::Text | Way::Insert(_) => text::text_row(cells(), &layout.takes, bytes),
            };
            if let Err((column, wrong)) = fits {
                if let (Way::Binary(kinds), Some(in_words)) = (&layout.way, &layout.in_words)
                    && cells().nth(column).is_some_and(|it| text::is_for_the_server(it, kinds[column]))
                {
                    *self = Encoding::new(Arc::clone(in_words));
                    return self.go_on(rows);
                }
                let error = format!("column {}: {wrong}", layout.columns[column]).into();
                unfit.push(RefusedRow { row, error });
            }
            if notice.is_none() && !matches!(layout.way, Way::Binary(_)) {
                *notice = about_dates(layout, rows.row(row));
            }
            ends.push(bytes.len());
        }
    }
}

fn about_dates(layout: &Layout, row: Row<'_>) -> Option<Reason> {
    let mut cells = row.iter().zip(&layout.takes).zip(&layout.columns);
    let (date, column) =
        cells.find_map(|((cell, takes), column)| Some((text::ambiguous_date(cell, *takes)?, column)))?;
    let detail = format!(
        "column {column}: {} can be read day first or month first, and was stored according to the database's \
         DateStyle; give the column `date_order: dmy` or `date_order: mdy`",
        encode::shown(Cell::Text(date))
    );
    Some(Reason::new(Code::Notice, detail))
}

/// Returns a row's cells, with empty strings replaced by NULL where `empty_as_null` applies.
fn fitted<'r>(layout: &'r Layout, row: Row<'r>) -> impl ExactSizeIterator<Item = Cell<'r>> {
    let Layout { empty_as_null, takes, .. } = layout;
    row.iter().enumerate().map(move |(column, cell)| {
        let is_null = *empty_as_null && encode::is_empty(cell) && !takes[column].is_text();
        if is_null { Cell::Null } else { cell }
    })
}

impl Payload for Encoded {
    fn rows(&self) -> usize {
        self.rows.len()
    }
    fn rejected(&self) -> usize {
        self.rejected.len()
    }
    fn weight(&self) -> usize {
        self.encoding.bytes.len() + self.rejected.iter().map(|rejected| rejected.raw.len()).sum::<usize>()
    }
    fn unfit(&self) -> &[RefusedRow] {
        &self.encoding.unfit
    }
    fn refused_before(&self) -> u32 {
        self.refused_before
    }
}
