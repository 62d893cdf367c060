//! What is wrong with a document's sink.

use super::Complaints;
use crate::flow::spec::{Document, Sink, Text};

impl Document {
    pub(super) fn check_sink(&self, wrong: &mut Complaints) {
        let (name, table, columns) = match &self.sink {
            Sink::Postgres(s) => ("postgres", &s.table, &s.columns),
            Sink::Sqlite(s) => {
                if s.path.is_empty() {
                    wrong.add("sink.sqlite.path", "must not be empty");
                }
                ("sqlite", &s.table, &s.columns)
            }
            Sink::Stdout(_) => return,
        };
        let parts: Vec<&str> = table.split('.').collect();
        let parts_max = if name == "postgres" { 2 } else { 1 };
        if parts.len() > parts_max || !parts.iter().all(|p| is_sql_name(p)) {
            wrong.add(format!("sink.{name}.table"), format!("{table:?} is not a table name: letters, digits and '_', not starting with a digit, at most 63 characters"));
        }
        if parts.last().is_some_and(|t| t.starts_with("tenure_")) {
            wrong.add(format!("sink.{name}.table"), "tables that start with tenure_ are Tenure's own");
        }
        for (column, value) in columns {
            let path = format!("sink.{name}.columns.{column}");
            if !is_sql_name(column) {
                wrong.add(
                    &path,
                    "is not a column name: letters, digits and '_', not starting with a digit, at most 63 characters",
                );
            }
            value.pointer().into_iter().for_each(|place| self.check_place(&path, place, wrong));
            match value.param().map(|name| (name, self.params.get(name))) {
                Some((name, None)) => wrong.add(&path, format!("there is no parameter {name}; add it under params")),
                Some((name, Some(Text::Secret(_)))) => wrong.add(&path, format!("the parameter {name} is a secret")),
                Some((_, Some(_))) | None => (),
            }
            if value.sql_type().is_some_and(|t| !is_sql_type(t)) {
                wrong.add(
                    format!("{path}.type"),
                    "is not a type name such as bigint, double precision or numeric(10,2)",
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

fn is_sql_type(name: &str) -> bool {
    name.len() <= 63
        && name.bytes().next().is_some_and(|b| b.is_ascii_alphabetic())
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b' ' | b'(' | b')' | b','))
}
