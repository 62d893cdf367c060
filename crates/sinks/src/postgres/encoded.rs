//! One flow's batch, encoded for its tables. Encoding happens in the flow's own task; the writers only copy
//! bytes.

use std::{
    ops::Range,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use smallvec::SmallVec;
use tenure_codec::record::{Batch, Cell, OpenRows, Row, RowBytes, Rows, routing::TableCells};
use tenure_connector::{
    committer::{BatchPart, RejectedRow, Submission, Target},
    sink::{PendingWrite, Written},
};
use tenure_document::flow::{Reason, reason::Code};

use super::{
    encode,
    handle::PostgresTable,
    table::{Layout, LoadMethod},
    text,
};
use crate::{
    convert::{self, round::round},
    load::{Load, OwnLoad},
    repeat_key::RepeatKey,
};

/// An estimate of how many more bytes a cell has in its encoded form than in its text.
const USUAL_CELL_OVERHEAD_BYTES: usize = 10;

/// A batch with its encoded rows. The original rows are needed if the server rejects one or if the table changes.
pub(super) type Encoded = Load<EncodedRows>;

/// The rows that one flow writes to one table.
pub(super) type TableRows<'m> = crate::load::TableRows<'m, EncodedRows>;

#[derive(Debug)]
pub(super) struct EncodedRows {
    encoding: Encoding,
    /// Whether the batch is committed as `commits: packed` describes.
    is_packed: bool,
    /// Whether the batch could have waited for the interval that limits the load of the fences.
    obeys_interval: bool,
    /// The handle that repeats the write after a change of the table, and the number of repeats so far.
    pub(super) handle: Weak<PostgresTable>,
    pub(super) repeats: u8,
}

/// Rows encoded for one table layout.
#[derive(Debug)]
struct Encoding {
    layout: Arc<Layout>,
    cells: TableCells,
    bytes: RowBytes,
    /// The offset in `bytes` at which each row ends. A row whose values do not fit the table's columns, or that is for
    /// other tables, takes up no bytes.
    ends: SmallVec<usize, 2>,
    /// The rows whose values do not fit the table's columns.
    invalid_rows: Vec<RejectedRow>,
    /// A notice for the user about the batch's first ambiguous date, in which the day and the month could be confused.
    notice: Option<Box<Reason>>,
}

/// Encodes the rows of a batch that were not encoded yet, for a flow without routes.
pub(super) fn prepare(batch: &mut Batch, layout: &Arc<Layout>) {
    let Batch { rows, ahead, .. } = batch;
    let begun = ahead.0.get_or_insert_with(|| Box::new(Encoding::new(Arc::clone(layout), TableCells::ALL)));
    if let Some(encoding) = begun.downcast_mut::<Encoding>() {
        encoding.encode_new_rows(rows);
    }
}

impl EncodedRows {
    pub(super) fn of(
        batch: &mut Batch,
        cells: TableCells,
        layout: Arc<Layout>,
        is_packed: bool,
        has_linger: bool,
        (handle, repeats): (Weak<PostgresTable>, u8),
    ) -> EncodedRows {
        let begun = batch.ahead.0.take().and_then(|begun| begun.downcast::<Encoding>().ok());
        let begun = begun.filter(|encoding| {
            Arc::ptr_eq(&encoding.layout, &layout)
                || layout.text_fallback.as_ref().is_some_and(|other| Arc::ptr_eq(&encoding.layout, other))
        });
        let mut encoding = begun.map_or_else(|| Encoding::new(layout, cells), |encoding| *encoding);
        encoding.encode_new_rows(&mut batch.rows);
        // A batch that has lingered is not marked with `may_wait`.
        EncodedRows { encoding, is_packed, obeys_interval: batch.may_wait || has_linger, handle, repeats }
    }

    /// Marks the rows that fail [`RepeatKey::check_row`] as invalid.
    pub(super) fn rejecting_null_keys(mut self, rows: &Rows, key: Option<&RepeatKey>) -> EncodedRows {
        let Some(key) = key else { return self };
        let Encoding { layout, cells, invalid_rows, .. } = &mut self.encoding;
        for (row, all) in rows.iter().enumerate().filter(|(_, all)| cells.includes(*all)) {
            let is_null = |cell| fitted(layout, cells.of(all)).nth(cell) == Some(Cell::Null);
            if let Err(error) = key.check_row(|column| is_null(column.cell)) {
                invalid_rows.push(RejectedRow { row, error: error.into() });
            }
        }
        invalid_rows.sort_by_key(|invalid| invalid.row);
        invalid_rows.dedup_by_key(|invalid| invalid.row);
        self
    }

    pub(super) fn layout(&self) -> &Arc<Layout> {
        &self.encoding.layout
    }

    /// Returns a notice for the user about the batch's values, if there is one.
    pub(super) fn notice(&self) -> Option<&Reason> {
        self.encoding.notice.as_deref()
    }
}

impl Encoded {
    pub(super) fn is_packed(&self) -> bool {
        self.parts[0].own.is_packed
    }

    pub(super) fn obeys_interval(&self) -> bool {
        self.parts[0].own.obeys_interval
    }

    pub(super) fn position(&self) -> Option<&str> {
        self.batch.position.as_ref().map(|position| &*position.0)
    }
}

impl<'m> TableRows<'m> {
    /// Returns a row's cells. If `empty_as_null` is set, empty strings become NULL in all columns except text columns.
    pub(super) fn cells(&self, row: usize) -> impl ExactSizeIterator<Item = Cell<'m>> + use<'m> {
        fitted(self.part.own.layout(), self.row(row))
    }

    pub(super) fn encoded(&self, rows: Range<usize>) -> &'m [u8] {
        let Encoding { bytes, ends, .. } = &self.part.own.encoding;
        let start = rows.start.checked_sub(1).map_or(0, |before| ends[before]);
        &bytes.as_ref()[start..rows.end.checked_sub(1).map_or(0, |last| ends[last])]
    }

    /// Like [`TableRows::encoded`], but the result keeps the batch alive instead of borrowing it.
    pub(super) fn shared(&self, rows: Range<usize>) -> Bytes {
        struct Owner(BatchPart<Encoded>, usize);

        impl AsRef<[u8]> for Owner {
            fn as_ref(&self) -> &[u8] {
                self.0.load.parts[self.1].own.encoding.bytes.as_ref()
            }
        }

        Bytes::from_owner(Owner(self.member.submission.clone(), self.rank)).slice_ref(self.encoded(rows))
    }
}

impl Encoding {
    fn new(layout: Arc<Layout>, cells: TableCells) -> Encoding {
        Encoding {
            layout,
            cells,
            bytes: RowBytes::empty(),
            ends: SmallVec::new(),
            invalid_rows: Vec::new(),
            notice: None,
        }
    }

    /// Encodes the rows that were added since the last call.
    fn encode_new_rows(&mut self, rows: &mut Rows) {
        let Encoding { layout, cells: selected, bytes, ends, invalid_rows, notice } = self;
        let (selected, bytes) = (*selected, bytes.buffer());
        if ends.is_empty() && selected.is_all() && (bytes.capacity() == 0 || rows.len() > 1) {
            let (max_rows, value_bytes) = rows.capacity();
            bytes.reserve(value_bytes + max_rows * layout.columns.len() * USUAL_CELL_OVERHEAD_BYTES);
            ends.reserve(max_rows);
        }
        for row in ends.len()..rows.len() {
            if !selected.includes(rows.row(row)) {
                ends.push(bytes.len());
                continue;
            }
            for &(column, precision) in &layout.rounded {
                let column = selected.index(column);
                if let Some(rounded) = round(rows.row(row).cell(column), precision) {
                    rows.replace(row, column, Cell::Text(&rounded));
                }
            }
            let given = selected.of(rows.row(row));
            let cells = || fitted(layout, given);
            if let Err(error) = layout.required.check_cells(|cell| cells().nth(cell) == Some(Cell::Null)) {
                invalid_rows.push(RejectedRow { row, error: error.into() });
                ends.push(bytes.len());
                continue;
            }
            let fits = match &layout.method {
                LoadMethod::Binary(kinds) => encode::binary_row(
                    #[inline(always)]
                    |column| fitted_cell(layout, given, column),
                    kinds,
                    bytes,
                ),
                LoadMethod::Text | LoadMethod::Insert(_) | LoadMethod::Latest { .. } => {
                    text::text_row(cells(), &layout.takes, bytes)
                }
            };
            if let Err((column, problem)) = fits {
                if let (LoadMethod::Binary(kinds), Some(text_fallback)) = (&layout.method, &layout.text_fallback)
                    && cells().nth(column).is_some_and(|it| text::needs_server_parsing(it, kinds[column]))
                {
                    *self = Encoding::new(Arc::clone(text_fallback), selected);
                    return self.encode_new_rows(rows);
                }
                let error = format!("column {}: {problem}", layout.columns[column]).into();
                invalid_rows.push(RejectedRow { row, error });
            }
            if notice.is_none() && !matches!(layout.method, LoadMethod::Binary(_)) {
                *notice = ambiguous_date_notice(layout, given).map(Box::new);
            }
            ends.push(bytes.len());
        }
    }
}

fn ambiguous_date_notice(layout: &Layout, row: Row<'_>) -> Option<Reason> {
    let mut cells = row.iter().zip(&layout.takes).zip(&layout.columns);
    let (date, column) =
        cells.find_map(|((cell, takes), column)| Some((text::ambiguous_date(cell, *takes)?, column)))?;
    let detail = format!(
        "column {column}: the date {} can be read day first or month first, and was stored according to the \
         database's DateStyle; give the column `date_order: dmy` or `date_order: mdy`",
        convert::shown(Cell::Text(date))
    );
    Some(Reason::new(Code::AmbiguousDate, detail))
}

/// Returns a row's cells. If `empty_as_null` is set, empty strings become NULL in all columns except text columns.
fn fitted<'r>(layout: &'r Layout, row: Row<'r>) -> impl ExactSizeIterator<Item = Cell<'r>> {
    (0..row.iter().len()).map(move |column| fitted_cell(layout, row, column))
}

#[inline(always)]
fn fitted_cell<'r>(Layout { empty_as_null, takes, .. }: &Layout, row: Row<'r>, column: usize) -> Cell<'r> {
    let cell = row.cell(column);
    if *empty_as_null && convert::is_null(cell, !takes[column].is_text()) { Cell::Null } else { cell }
}

impl OwnLoad for EncodedRows {
    fn target(&self) -> &Target {
        &self.encoding.layout.target
    }

    fn columns(&self) -> &[Box<str>] {
        &self.encoding.layout.columns
    }

    fn weight(&self, batch: &Batch) -> usize {
        self.encoding.bytes.size() + batch.rejected.iter().map(|it| it.raw.len() + it.context_weight()).sum::<usize>()
    }

    fn invalid_rows(&self) -> &[RejectedRow] {
        &self.encoding.invalid_rows
    }

    fn share(&mut self, rows: &mut OpenRows) {
        rows.take_bytes(&mut self.encoding.bytes);
    }

    fn conclude(part: &Submission<Encoded>, written: Written) -> PendingWrite {
        let handle = matches!(written, Written::Failed(_)).then(|| part.load.parts[0].own.handle.upgrade());
        match handle.flatten() {
            Some(handle) => handle.after_failure(part, written),
            None => Load::end(part, written),
        }
    }
}
