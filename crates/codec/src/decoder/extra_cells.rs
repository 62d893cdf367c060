//! The temporary cells for the values that a column reads besides its own, such as that at `time_at`.

use tenure_document::flow::spec::Sink;

/// The temporary cells follow the cells of the row, and are removed once the row is complete.
#[derive(Debug, Default)]
pub(super) struct ExtraCells {
    first: usize,
    /// The column that reads each cell, and the cell's pointer.
    cells: Box<[(usize, Box<str>)]>,
}

impl ExtraCells {
    /// `width` is the number of cells in a row, without the temporary ones.
    pub(super) fn of(sink: &Sink, width: usize) -> ExtraCells {
        let columns = sink.columns().enumerate();
        let cells = columns.flat_map(|(at, it)| it.column.further_pointers().map(move |pointer| (at, pointer.into())));
        ExtraCells { first: width, cells: cells.collect() }
    }

    pub(super) fn pointers(&self) -> impl Iterator<Item = &str> {
        self.cells.iter().map(|(_, pointer)| &**pointer)
    }

    /// Returns the indexes of the temporary cells of a column.
    pub(super) fn of_column(&self, column: usize) -> impl Iterator<Item = usize> {
        (self.first..).zip(&self.cells).filter(move |(_, (owner, _))| *owner == column).map(|(at, _)| at)
    }

    /// Returns the indexes of a column's own cell and of its temporary cells.
    pub(super) fn with_column(&self, column: usize) -> impl Iterator<Item = usize> {
        std::iter::once(column).chain(self.of_column(column))
    }

    /// Returns the index that follows the last cell.
    pub(super) fn end(&self) -> usize {
        self.first + self.cells.len()
    }
}
