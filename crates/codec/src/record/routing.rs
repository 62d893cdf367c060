//! The rows of a sink with several tables.
//!
//! A record becomes one row, however many tables it goes to, so it is stored, rejected and counted as a unit. The row has
//! the cells of every table's columns, followed by one cell for each table, which is `true` if the record goes there.

use std::ops::Range;

use tenure_document::flow::spec::Sink;

use super::{Cell, Row, text::object};

/// Selects one table's part of a flow's rows.
#[derive(Clone, Copy, Debug)]
pub struct TableCells(Option<CellRange>);

#[derive(Clone, Copy, Debug)]
struct CellRange {
    start: usize,
    end: usize,
    /// The cell that says whether the row goes to the table.
    flag: usize,
}

impl TableCells {
    /// Selects all cells of every row, for a sink without routes.
    pub const ALL: TableCells = TableCells(None);

    /// True for [`TableCells::ALL`].
    #[inline]
    pub fn is_all(self) -> bool {
        self.0.is_none()
    }

    /// True if the row goes to the table.
    #[inline]
    pub fn includes(self, row: Row<'_>) -> bool {
        self.0.is_none_or(|range| row.cell(range.flag) == Cell::Bool(true))
    }

    /// Returns the cells of the table's columns.
    #[inline]
    pub fn of(self, row: Row<'_>) -> Row<'_> {
        self.0.map_or(row, |range| Row { text: row.text, cells: &row.cells[range.start..range.end] })
    }

    /// Returns the index in the complete row of the table's column at `column`.
    #[inline]
    pub fn index(self, column: usize) -> usize {
        self.0.map_or(column, |range| range.start + column)
    }
}

/// The layout of the rows of a sink with routes.
#[derive(Debug)]
pub struct Routing {
    /// The sink's tables, in order.
    pub tables: Box<[RoutedTable]>,
    /// The label of each column, in the form `table.column`.
    labels: Box<[Box<str>]>,
}

/// One table of a [`Routing`].
#[derive(Debug)]
pub struct RoutedTable {
    /// The table's name, as the document spells it.
    pub name: Box<str>,
    range: CellRange,
}

impl RoutedTable {
    /// Returns the table's part of each row.
    pub fn cells(&self) -> TableCells {
        TableCells(Some(self.range))
    }

    /// Returns the indexes of the table's columns in a row.
    pub fn columns(&self) -> Range<usize> {
        self.range.start..self.range.end
    }

    /// Returns the index of the cell that says whether a row goes to the table.
    pub(crate) fn flag(&self) -> usize {
        self.range.flag
    }
}

impl Routing {
    /// Returns `None` if the sink has no routes.
    pub fn of(sink: &Sink) -> Option<Routing> {
        if !sink.has_routes() {
            return None;
        }
        let labels: Box<[Box<str>]> = sink.columns().map(|column| column.label().into()).collect();
        let mut end = 0;
        let tables = sink.routes().enumerate().map(|(index, route)| {
            let start = end;
            end += route.columns().count();
            RoutedTable { name: route.table.name.into(), range: CellRange { start, end, flag: labels.len() + index } }
        });
        Some(Routing { tables: tables.collect(), labels })
    }

    /// Iterates over the tables that a row goes to.
    pub fn tables_of(&self, row: Row<'_>) -> impl Iterator<Item = &RoutedTable> {
        self.tables.iter().filter(move |table| table.cells().includes(row))
    }

    /// Formats a row as a JSON object that has the columns of the tables that the row goes to.
    pub fn readable(&self, row: Row<'_>) -> String {
        object(self.tables_of(row).flat_map(RoutedTable::columns).map(|at| (&*self.labels[at], row.cell(at))))
    }
}
