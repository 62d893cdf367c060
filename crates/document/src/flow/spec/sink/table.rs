//! The settings and checks that the database sinks share.

use indexmap::IndexMap;

use crate::flow::spec::{Column, Document, ProblemList, check::sql_type};

/// The reason why a database sink rejects the writes of a former holder.
pub(super) const FENCE_ROW_REASON: &str = "every transaction checks and advances this flow's row in \
    tenure_flow_fence, and a new holder raises the token in that row before it writes";

/// The table or collection that a sink writes to.
#[derive(Clone, Copy, Debug)]
pub struct Table<'s> {
    /// The name, as `name` or `schema.name`.
    pub name: &'s str,
    /// Maps each column name to the source of its value. If it is empty, there is a single column, `record`.
    pub columns: &'s IndexMap<String, Column>,
    /// Whether an empty string is stored as NULL in a column that does not hold text.
    pub empty_as_null: bool,
}

/// How a SQL database names its tables.
pub(super) struct TableNaming {
    pub(super) has_schemas: bool,
    pub(super) ignores_case: bool,
}

impl Table<'_> {
    /// Validates the table of the SQL sink with the key `sink`.
    pub(super) fn check_sql(self, sink: &str, naming: TableNaming, document: &Document, problems: &mut ProblemList) {
        let Table { name: table, columns, .. } = self;
        let parts: Vec<&str> = table.split('.').collect();
        let parts_max = if naming.has_schemas { 2 } else { 1 };
        if table.is_empty() {
            problems.add(format!("sink.{sink}.table"), "is required; name the table, or list several in `tables`");
        } else if parts.len() > parts_max || !parts.iter().all(|p| is_sql_name(p)) {
            let rule = "use at most 63 letters, digits and '_', and do not start with a digit";
            problems.add(format!("sink.{sink}.table"), format!("{table:?} is not a table name: {rule}"));
        }
        let folded = if naming.ignores_case { table.to_ascii_lowercase() } else { table.to_owned() };
        if folded.rsplit('.').next().is_some_and(|table| table.starts_with("tenure_")) {
            problems.add(
                format!("sink.{sink}.table"),
                "table names that start with tenure_ are reserved for Tenure's own tables",
            );
        }
        for (column, value) in columns {
            let path = format!("sink.{sink}.columns.{column}");
            if !is_sql_name(column) {
                problems.add(
                    &path,
                    "is not a column name: use at most 63 letters, digits and '_', and do not start with a digit",
                );
            }
            value.check(document, &path, problems);
            if value.sql_type().is_some_and(|t| !sql_type::is_valid(t)) {
                problems.add(
                    format!("{path}.type"),
                    "is not a type name such as bigint, double precision, numeric(10,2), text[] or public.mood",
                );
            }
        }
    }
}

fn is_sql_name(name: &str) -> bool {
    name.len() <= 63
        && name.bytes().next().is_some_and(|b| b.is_ascii_alphabetic() || b == b'_')
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}
