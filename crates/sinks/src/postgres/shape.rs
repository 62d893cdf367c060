//! The shape of a user's table: the names and types of its columns. Rows are encoded for one shape, and are committed
//! only if the table still has that shape.

use std::fmt::Write as _;

use super::sql::literal;

/// The prefix of the error text that reports a changed table. To raise the error without installing a function in the
/// user's database, the check casts this text to an integer. The cast fails, which aborts the transaction with an error
/// that quotes the text.
const CHANGED: &str = "tenure: a table has changed, number ";

/// Returns an SQL expression that describes a table's shape: the names, types and defaults of its columns, and the
/// properties that decide how rows are written. `table` is an SQL expression for the table's name.
pub(super) fn of(table: &str) -> String {
    format!(
        "(SELECT string_agg(concat_ws(' ', a.attname, a.atttypid, a.atttypmod, CASE WHEN a.atthasdef THEN
                     (SELECT d.oid FROM pg_attrdef d WHERE d.adrelid = a.attrelid AND d.adnum = a.attnum) END),
                 ',' ORDER BY a.attnum)
                 || min(concat_ws(' ', '', c.relpersistence, c.relkind, c.relhasrules, c.relrowsecurity))
            FROM pg_attribute a JOIN pg_class c ON c.oid = a.attrelid
           WHERE a.attrelid = to_regclass({table}) AND a.attnum > 0 AND NOT a.attisdropped)"
    )
}

/// Builds a statement that raises an error if the columns of any table in `tables` have changed. Each item is a table's
/// name and its expected column names and types. A table cannot change between this check and the commit, because
/// copying rows into the table has locked it.
pub(super) fn unchanged<'t>(tables: impl Iterator<Item = (&'t str, &'t str)>) -> String {
    let (mut names, mut shapes) = (String::new(), String::new());
    for (name, shape) in tables {
        let comma = if names.is_empty() { "" } else { "," };
        // Writing to a `String` cannot fail.
        let _infallible = write!(names, "{comma}{}", literal(name));
        let _infallible = write!(shapes, "{comma}{}", literal(shape));
    }
    if names.is_empty() {
        return names;
    }
    let now = of("w.name");
    format!(
        "SELECT CASE WHEN count(*) > 0 THEN ('{CHANGED}' || min(w.at))::int END
           FROM unnest(ARRAY[{names}]::text[], ARRAY[{shapes}]::text[]) WITH ORDINALITY AS w(name, shape, at)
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
