//! Finds the mistakes that show only in the list as a whole, such as a misspelt column name.

use std::collections::BTreeSet;

use serde_json::value::RawValue;

use super::{Template, filter, row::Row};
use crate::{
    catalog::{ListError, RowFormat},
    list::{MAX_LIST_ROWS, RowList},
};

/// Maximum number of warnings about columns that the template uses but no row has.
const MAX_NOTICES: usize = 20;

impl Template {
    /// Checks that the catalog can use this list.
    ///
    /// # Errors
    /// Fails if `each` makes too many rows. Also fails if no row has a column that `each` or `where` requires, because
    /// the list would silently appear to be empty.
    pub fn check_list(&self, list: &RowList) -> Result<(), ListError> {
        let rows = list.rows();
        let hint = if list.format == Some(RowFormat::Csv) { "; the first line must name the columns" } else { "" };
        if let Some(each) = self.each.as_ref().filter(|_| !rows.is_empty()) {
            if rows.iter().all(|row| each.is_absent_from(row)) {
                return Err(ListError(format!("no row has the column {}, which `each` refers to{hint}", each.pointer)));
            }
            let mut count = 0;
            for row in rows {
                count += self.expand(row).count();
                if count > MAX_LIST_ROWS {
                    return Err(ListError(format!(
                        "`each` makes more than {MAX_LIST_ROWS} rows; use several catalogs"
                    )));
                }
            }
        }
        let needed = self.only.iter().filter(|(_, values)| !values.include(None));
        match self.absent(needed.map(|(column, _)| column.as_str()).collect(), rows).first() {
            Some(column) => Err(ListError(format!("no row has the column {column}, which `where` refers to{hint}"))),
            None => Ok(()),
        }
    }

    /// Returns a warning for each column that a template uses but no row has. Without the warning, a placeholder with
    /// a misspelt column name would silently use its default value. A template that no row matches is ignored.
    pub fn notices(&self, rows: &[Box<RawValue>]) -> Vec<String> {
        let mut matched = Vec::from_iter(self.flows.iter().map(|flow| flow.only.is_empty()));
        self.visit_until(rows, |row| {
            for (flow, is_matched) in self.flows.iter().zip(&mut matched) {
                *is_matched = *is_matched || filter::selects(&flow.only, row) == Ok(true);
            }
            !matched.contains(&false)
        });
        let used = self.flows.iter().zip(matched).filter(|(_, is_matched)| *is_matched);
        let columns = used.flat_map(|(flow, _)| flow.columns()).collect();
        let notice = |column| {
            format!("no row has a value for the column {column}; check its spelling against the list's column names")
        };
        self.absent(columns, rows).into_iter().take(MAX_NOTICES).map(notice).collect()
    }

    /// Returns the columns for which no row has a value. The result is empty if there are no rows.
    fn absent<'c>(&self, mut columns: BTreeSet<&'c str>, rows: &[Box<RawValue>]) -> BTreeSet<&'c str> {
        self.visit_until(rows, |row| {
            columns.retain(|column| matches!(row.get(column), Ok(None)));
            columns.is_empty()
        });
        if rows.iter().all(|row| self.expand(row).count() == 0) { BTreeSet::new() } else { columns }
    }

    /// Calls `is_done` for each row that has columns, until it returns true.
    fn visit_until(&self, rows: &[Box<RawValue>], mut is_done: impl FnMut(&Row<'_>) -> bool) {
        for rows in rows.iter().map(|row| self.expand(row)) {
            if (0..rows.count()).any(|index| rows.row(index).is_ok_and(|row| is_done(&row))) {
                return;
            }
        }
    }
}
