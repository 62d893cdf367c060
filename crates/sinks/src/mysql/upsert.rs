//! The SQL with which a row is skipped, or changes the stored row that has its key.

use tenure_codec::record::Row;

use super::{
    sql::{identifier, table_name},
    table::{Layout, Shape},
};
use crate::conflict_key::{TableKey, skipped};

/// The highest unsigned integer. Adding 1 to it is the only way to raise an error from an expression.
pub(super) const OVERFLOW_MARKER: &str = "18446744073709551615";

/// Returns an assignment of `value` to `column` that raises an error unless the condition `is_same` is true.
fn guarded(column: &str, value: &str, is_same: &str) -> String {
    format!("{column} = IF({OVERFLOW_MARKER} + (({is_same}) IS NOT TRUE), {value}, NULL)")
}

impl Shape {
    /// Returns the clause for `on_conflict: skip`. `INSERT IGNORE` would also hide invalid values.
    ///
    /// The server applies the clause to a duplicate in any of the `keys`, so it raises an error for those to which
    /// `skip` does not apply.
    pub(super) fn skip_clause(&self, keys: &[TableKey]) -> String {
        let (own, others): (Vec<_>, Vec<_>) = keys.iter().zip(skipped(&self.wanted, keys)).partition(|it| it.1);
        let has_any = |keys: &[(&TableKey, bool)]| {
            let is_equal = |name: &String| format!("{0} = VALUES({0})", identifier(name));
            let each = keys.iter().map(|(key, _)| Vec::from_iter(key.columns.iter().map(is_equal)).join(" AND "));
            Vec::from_iter(each).join(" OR ")
        };
        let cell = own.iter().find_map(|(key, _)| key.cells(&self.wanted)).map_or(0, |cells| cells[0]);
        let column = identifier(&self.columns[cell]);
        let assignment = if others.is_empty() {
            format!("{column} = {column}")
        } else if own.is_empty() {
            return String::new();
        } else if own.iter().all(|(key, _)| key.cells(&self.wanted).is_some()) {
            guarded(&column, &column, &has_any(&own))
        } else {
            // `VALUES` does not reliably have the results of expressions, so the other keys are ruled out instead.
            guarded(&column, &column, &format!("({}) IS NOT TRUE", has_any(&others)))
        };
        format!("ON DUPLICATE KEY UPDATE {assignment}")
    }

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
        let guard = guarded(&name(key[0]), &value(key[0]), &is_same);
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
            (true, true) => layout.columns[cell].has_default || !layout.columns[cell].is_required,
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
