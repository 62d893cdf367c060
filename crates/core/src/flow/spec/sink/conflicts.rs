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
    /// Update the existing row with the new values.
    Update,
}

/// A sink's settings for records with the same key.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conflicts<'s> {
    /// The sink's `on_conflict`.
    pub on_conflict: Option<OnConflict>,
    /// The sink's `key`, which is empty if it is not set.
    pub key: &'s [String],
}

impl Conflicts<'_> {
    /// True if a record changes the stored row that has its key.
    pub fn updates(self) -> bool {
        self.on_conflict.is_some_and(|it| it != OnConflict::Skip)
    }

    pub(super) fn check(self, sink: &Sink, table: Table<'_>, problems: &mut ProblemList) {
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
