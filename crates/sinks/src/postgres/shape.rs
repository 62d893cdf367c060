//! The shape of a user's table: the names and types of its columns. Rows are encoded for one shape, and are committed
//! only if the table still has that shape.

use super::sql::literal;

/// The prefix of the error text that reports a changed table. To raise the error without installing a function in the
/// user's database, the check casts this text to an integer. The cast fails, which aborts the transaction with an error
/// that quotes the text.
const CHANGED: &str = "tenure: a table has changed, number ";

/// Returns an SQL expression that describes a table's shape: the names, types and defaults of its columns, and the
/// properties that decide how rows are written. `table` is an SQL expression for the table's name.
pub(super) fn of(table: &str) -> String {
    // The server plans this in every transaction, and a join would double that cost.
    format!(
        "((SELECT string_agg(concat_ws(' ', a.attname, a.atttypid, a.atttypmod, CASE WHEN a.atthasdef THEN
                     (SELECT d.oid FROM pg_attrdef d WHERE d.adrelid = a.attrelid AND d.adnum = a.attnum) END),
                 ',' ORDER BY a.attnum)
             FROM pg_attribute a WHERE a.attrelid = to_regclass({table}) AND a.attnum > 0 AND NOT a.attisdropped)
          || (SELECT concat_ws(' ', '', c.relpersistence, c.relkind, c.relhasrules, c.relrowsecurity)
                FROM pg_class c WHERE c.oid = to_regclass({table})))"
    )
}

/// Builds a statement that raises an error if the columns of any table in `tables` have changed. Each item is a table's
/// name and its expected column names and types. A table cannot change between this check and the commit, because
/// copying rows into the table has locked it.
pub(super) fn unchanged<'t>(tables: impl Iterator<Item = (&'t str, &'t str)>) -> String {
    let row = |((name, shape), at): ((&str, &str), usize)| format!("({}, {}, {at})", literal(name), literal(shape));
    let (rows, now) = (Vec::from_iter(tables.zip(1..).map(row)).join(", "), of("w.name"));
    if rows.is_empty() {
        return rows;
    }
    format!(
        "SELECT ('{CHANGED}' || min(w.at))::int FROM (VALUES {rows}) AS w(name, shape, at)
          WHERE w.shape IS DISTINCT FROM {now}; "
    )
}

/// Extracts the zero-based index of the changed table from the check's error message.
pub(super) fn changed(message: &str) -> Option<usize> {
    let (_, number) = message.split_once(CHANGED)?;
    let end = number.find(|c: char| !c.is_ascii_digit()).unwrap_or(number.len());
    number[..end].parse::<usize>().ok()?.checked_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schema_change_error_is_recognised_in_any_server_language() {
        let german = "ungültige Eingabesyntax für Typ integer: »tenure: a table has changed, number 12«";
        assert_eq!(changed(german), Some(11));
        assert_eq!(changed("division by zero"), None);
        assert_eq!(unchanged(std::iter::empty()), "");
    }
}
