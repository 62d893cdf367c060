//! The settings that decide what happens to a record whose key is already stored.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Sink, Table};
use crate::flow::spec::ProblemList;

/// How to handle a row whose key already exists in the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnConflict {
    /// Skip the new row, and leave the existing one unchanged.
    Skip,
    /// Update the existing row with the new values. A field that the record lacks becomes NULL.
    Update,
    /// Update only the columns whose fields the record has. An explicit `null` clears a column.
    Merge,
}

impl OnConflict {
    /// True if a record changes the stored row that has its key.
    pub fn updates(self) -> bool {
        self != OnConflict::Skip
    }
}

/// A sink's settings for records with the same key.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conflicts<'s> {
    /// The sink's `on_conflict`.
    pub on_conflict: Option<OnConflict>,
    /// The sink's `key`, which is empty if it is not set.
    pub key: &'s [String],
    /// The sink's `newer_by`.
    pub newer_by: Option<&'s str>,
}

impl Conflicts<'_> {
    fn check_newer_by(self, name: &str, sink: &Sink, table: Table<'_>) -> Result<(), String> {
        check_name(name, sink, table)?;
        let is_untyped = table.columns.get(name).is_some_and(|column| column.sql_type().is_none());
        if !self.on_conflict.is_some_and(OnConflict::updates) {
            Err("has no effect unless `on_conflict` is `update` or `merge`".to_owned())
        } else if self.key.iter().any(|part| part == name) {
            Err(format!("{name:?} is part of `key`, so it never differs from the stored value"))
        } else if is_untyped && matches!(sink, Sink::Postgres(_) | Sink::MySql(_)) {
            Err(format!("the column {name} needs a `type` such as bigint or timestamptz; as text, 10 is less than 9"))
        } else {
            Ok(())
        }
    }

    pub(super) fn check(self, sink: &Sink, table: Table<'_>, problems: &mut ProblemList) {
        if let Some(Err(message)) = self.newer_by.map(|name| self.check_newer_by(name, sink, table)) {
            problems.add(format!("sink.{}.newer_by", sink.kind()), message);
        }
        let path = format!("sink.{}.key", sink.kind());
        for (at, name) in self.key.iter().enumerate() {
            if let Err(message) = check_name(name, sink, table) {
                problems.add(&path, message);
            } else if self.key[..at].contains(name) {
                problems.add(&path, format!("has {name:?} twice"));
            }
        }
        let primary = table.columns.iter().find(|(_, column)| column.type_has_word("primary"));
        if let Some((name, _)) = primary.filter(|_| !self.key.is_empty()) {
            problems
                .add(path, format!("a table has only one primary key; remove `primary key` from the type of {name}"));
        }
    }
}

/// Checks that the flow writes a column with this name.
fn check_name(name: &str, sink: &Sink, table: Table<'_>) -> Result<(), String> {
    match sink {
        Sink::MongoDb(_) if table.columns.is_empty() => {
            let is_path =
                name.split('.').all(|part| !part.is_empty() && !part.starts_with('$') && !part.contains('\0'));
            if is_path { Ok(()) } else { Err(format!("{name:?} is not a field such as `id` or `order.id`")) }
        }
        _ if table.columns.contains_key(name) => Ok(()),
        Sink::MongoDb(_) => Err(format!("{name:?} is not one of the sink's `fields`")),
        _ => Err(format!("{name:?} is not one of the sink's `columns`")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::flow::Document;

    /// Returns the problems of a flow that has a sink of this kind with the given settings.
    fn problems(kind: &str, settings: Value) -> String {
        let columns = json!({ "a": "/a", "b": { "at": "/b", "type": "bigint" } });
        let mut sink = match kind {
            "mongodb" => json!({ "url": { "env": "DB" }, "collection": "t" }),
            _ => json!({ "url": { "env": "DB" }, "table": "t", "columns": columns }),
        };
        sink.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
        let source = json!({ "tcp": { "address": "h:1" } });
        let flow = json!({ "id": "f", "source": source, "codec": { "ndjson": {} }, "sink": { kind: sink } });
        serde_json::from_value::<Document>(flow)
            .unwrap()
            .check()
            .err()
            .into_iter()
            .flatten()
            .map(|it| it.to_string())
            .collect()
    }

    #[test]
    fn newer_by_needs_updates_and_a_typed_column_outside_the_key() {
        assert_eq!(problems("mysql", json!({ "on_conflict": "merge", "newer_by": "b" })), "");
        for (settings, expected) in [
            (json!({ "on_conflict": "skip", "newer_by": "b" }), "has no effect"),
            (json!({ "on_conflict": "update", "newer_by": "c" }), "is not one of"),
            (json!({ "on_conflict": "update", "newer_by": "a" }), "needs a `type`"),
            (json!({ "on_conflict": "update", "newer_by": "b", "key": ["b"] }), "is part of `key`"),
        ] {
            let found = problems("postgres", settings);
            assert!(found.contains(expected), "{found}");
        }
    }

    #[test]
    fn a_key_must_name_distinct_columns_and_be_the_only_primary_key() {
        assert_eq!(problems("postgres", json!({ "key": ["a", "b"] })), "");
        assert_eq!(problems("mongodb", json!({ "key": ["order.id"] })), "");
        let primary = json!({ "a": { "at": "/a", "type": "bigint primary key" } });
        for (kind, settings, expected) in [
            ("mysql", json!({ "key": ["c"] }), "\"c\" is not one of the sink's `columns`"),
            ("postgres", json!({ "key": ["a", "a"] }), "has \"a\" twice"),
            ("postgres", json!({ "key": ["a"], "columns": primary }), "only one primary key"),
            ("mongodb", json!({ "key": ["$where"] }), "is not a field"),
        ] {
            let found = problems(kind, settings);
            assert!(found.contains(expected), "{found}");
        }
    }
}
