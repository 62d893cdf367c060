//! Reads the rows of Tenure's own tables.

use rusqlite::Row;

use crate::own_tables::OwnRow;

impl OwnRow for Row<'_> {
    fn bytes_at(&self, column: usize) -> Option<&[u8]> {
        self.get_ref(column).ok()?.as_bytes().ok()
    }

    fn integer_at(&self, column: usize) -> Option<i64> {
        self.get(column).ok()
    }
}
