//! Parses `tenure.toml`, and reports errors with their line and column.

use std::{ops::Range, sync::Arc};

use serde::de::DeserializeOwned;
use tenure_document::load::{
    diagnosis,
    location::{LineColumn, LocatedError},
    tree::{TreeKey, TreeNode, Value},
};
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

/// Parses the text of a settings file. `name` identifies the file in error messages.
pub(crate) fn read<T: DeserializeOwned>(name: &str, text: &str) -> Result<T, Vec<String>> {
    let to_messages = |fault: LocatedError| vec![format!("{}: {}", fault.spot.place(&Arc::from(name)), fault.message)];
    let lines = Lines::of(text);
    let table = DeTable::parse(text).map_err(|error| {
        let spot = lines.spot(error.span().unwrap_or(0..0));
        to_messages(LocatedError { spot, message: format!("malformed TOML: {}", error.message().replace('\n', "; ")) })
    })?;
    let tree = TreeNode { spot: lines.spot(0..0), value: lines.table(table.into_inner()) };
    diagnosis::read(&tree).map_err(to_messages)
}

/// Turns byte ranges into lines and columns.
struct Lines<'t> {
    text: &'t str,
    starts: Vec<usize>,
}

impl<'t> Lines<'t> {
    fn of(text: &'t str) -> Lines<'t> {
        let starts = std::iter::once(0).chain(text.match_indices('\n').map(|(at, _)| at + 1)).collect();
        Lines { text, starts }
    }

    fn spot(&self, range: Range<usize>) -> LineColumn {
        let line = self.starts.partition_point(|start| *start <= range.start);
        let count = |range: Range<usize>| self.text.get(range).map_or(0, |part| part.chars().count());
        let column = count(self.starts[line - 1]..range.start) + 1;
        LineColumn { line, column, width: count(range).max(1) }
    }

    fn table(&self, table: DeTable<'_>) -> Value {
        let entry = |(key, value): (Spanned<std::borrow::Cow<'_, str>>, Spanned<DeValue<'_>>)| {
            let spot = self.spot(key.span());
            (TreeKey { name: key.into_inner().into_owned(), spot }, self.node(value))
        };
        Value::Map(table.into_iter().map(entry).collect())
    }

    fn node(&self, value: Spanned<DeValue<'_>>) -> TreeNode {
        let spot = self.spot(value.span());
        let value = match value.into_inner() {
            DeValue::String(text) => Value::Text(text.into_owned()),
            DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
                .map_or_else(|_| Value::Text(number.to_string()), Value::Int),
            DeValue::Float(number) => {
                number.as_str().parse().map_or_else(|_| Value::Text(number.to_string()), Value::Float)
            }
            DeValue::Boolean(value) => Value::Bool(value),
            DeValue::Datetime(time) => Value::Text(time.to_string()),
            DeValue::Array(items) => Value::List(items.into_iter().map(|item| self.node(item)).collect()),
            DeValue::Table(table) => self.table(table),
        };
        TreeNode { spot, value }
    }
}
