//! The SQL with which a row changes the stored row that has its key.

use tenure_codec::record::Row;

use super::{
    sql::{identifier, table_name},
    table::{Layout, Shape},
};

/// The highest unsigned integer. Adding 1 to it is the only way to raise an error from an expression.
pub(super) const OVERFLOW_MARKER: &str = "18446744073709551615";

impl Shape {
    /// Returns the clause that follows the rows of an `INSERT`, and assigns the columns that are `present`.
    ///
    /// The server updates the row that has a duplicate in any unique index. If that is another row than the one with
    /// the same key, the clause raises an error instead of overwriting that row.
    pub(super) fn update_clause(&self, key: &[usize], is_present: impl Fn(usize) -> bool) -> String {
        let (name, newer_by) = (|cell: usize| identifier(&self.columns[cell]), self.wanted.newer_by);
        let value = |cell: usize| match newer_by.map(name) {
            Some(version) => format!("IF(VALUES({version}) < {version}, {0}, VALUES({0}))", name(cell)),
            None => format!("VALUES({})", name(cell)),
        };
        let is_same = Vec::from_iter(key.iter().map(|cell| format!("{0} <=> VALUES({0})", name(*cell)))).join(" AND ");
        let guard = format!("{} = IF({OVERFLOW_MARKER} + (NOT ({is_same})), {}, NULL)", name(key[0]), value(key[0]));
        // An assignment sees the results of the earlier ones, so the version is assigned last.
        let others =
            (0..self.columns.len()).filter(|cell| *cell != key[0] && Some(*cell) != newer_by && is_present(*cell));
        let assignments = others.chain(newer_by).map(|cell| format!("{} = {}", name(cell), value(cell)));
        format!("ON DUPLICATE KEY UPDATE {}", Vec::from_iter([guard].into_iter().chain(assignments)).join(", "))
    }

    /// True if `on_conflict: merge` keeps the stored value of this column.
    pub(super) fn keeps(&self, layout: &Layout, row: Row<'_>, cell: usize) -> bool {
        self.wanted.merges() && row.is_absent(cell) && !layout.key.contains(&cell)
    }

    /// True if two consecutive rows can be in one statement. A row that reads the stored row needs its own.
    pub(super) fn may_combine(&self, layout: &Layout, a: Row<'_>, b: Row<'_>) -> bool {
        let is_alike = |cell: usize| match (self.keeps(layout, a, cell), self.keeps(layout, b, cell)) {
            (true, true) => !layout.columns[cell].is_required,
            (one, other) => one == other,
        };
        self.wanted.newer_by.is_none() && (!self.wanted.merges() || (0..self.columns.len()).all(is_alike))
    }

    /// Returns an expression for the stored value of a column. The server checks `NOT NULL` before it looks for a
    /// duplicate, so a row must have a value even for a column that it does not change.
    pub(super) fn stored_value(&self, layout: &Layout, row: Row<'_>, cell: usize) -> Result<String, String> {
        // The limit makes the server copy the result, because an `INSERT` may not read its own table directly.
        let (name, from) = (identifier(&self.columns[cell]), self.stored_row(layout, row)?);
        Ok(format!("(SELECT {name} FROM (SELECT {name} {from} LIMIT 1) AS stored_row)"))
    }

    /// Returns a query that finds a row if `newer_by` has kept `row` from being stored. It must follow the `INSERT`,
    /// whose row count does not tell an older record from one that has changed nothing.
    pub(super) fn newer_row_query(&self, layout: &Layout, row: Row<'_>, version: usize) -> Result<String, String> {
        let mut query =
            format!("SELECT 1 {} AND {} > ", self.stored_row(layout, row)?, identifier(&self.columns[version]));
        self.encode_cell(layout, row, version, &mut query).map(|()| query)
    }

    /// Returns the clauses `FROM` and `WHERE` for the stored row that has the key of `row`.
    fn stored_row(&self, layout: &Layout, row: Row<'_>) -> Result<String, String> {
        let mut sql = format!("FROM {} WHERE TRUE", table_name(&self.wanted.name));
        for &cell in &layout.key {
            sql.extend([" AND ", &identifier(&self.columns[cell]), " = "]);
            self.encode_cell(layout, row, cell, &mut sql)?;
        }
        Ok(sql)
    }
}
