//! The entries of a sink's `tables` and `collections`.

use std::collections::BTreeMap;

use indexmap::IndexMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Conflicts, OnConflict, Table, TableRoute};
use crate::{
    flow::spec::{Column, Each, Values, is_default},
    sharing::Shared,
};

/// One of several tables that a sink writes to.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListedTable {
    /// The table, like the sink's `table`. A table can be listed only once.
    pub table: String,
    /// Steps like those of the codec's `each`, which start at the record. The table then gets the elements that they
    /// select, and `../id` refers to the record. Default: the table gets the record itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub each: Option<Each>,
    /// The conditions that a record must meet to be stored in this table, such as `{ /type: trade }`. The syntax is
    /// that of the codec's `where`. Default: the table gets every record.
    #[serde(rename = "where", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub only: BTreeMap<String, Values>,
    /// Like the sink's `columns`.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub columns: Shared<IndexMap<String, Column>>,
    /// Like the sink's `add_columns`, for this table only.
    #[serde(default, skip_serializing_if = "is_default")]
    pub add_columns: bool,
    /// Like the sink's `on_conflict`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_conflict: Option<OnConflict>,
    /// Like the sink's `key`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub key: Box<[String]>,
    /// Like the sink's `newer_by`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newer_by: Option<Box<str>>,
    /// Like the sink's `empty_as_null`, for this table only.
    #[serde(default, skip_serializing_if = "is_default")]
    pub empty_as_null: bool,
}

/// One of several collections that a sink writes to.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListedCollection {
    /// The collection, like the sink's `collection`. A collection can be listed only once.
    pub collection: String,
    /// Steps like those of the codec's `each`, which start at the record. The collection then gets the elements that they
    /// select, and `../id` refers to the record. Default: the collection gets the record itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub each: Option<Each>,
    /// The conditions that a record must meet to be stored in this collection, such as `{ /type: trade }`. The syntax
    /// is that of the codec's `where`. Default: the collection gets every record.
    #[serde(rename = "where", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub only: BTreeMap<String, Values>,
    /// Like the sink's `fields`.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub fields: Shared<IndexMap<String, Column>>,
    /// Like the sink's `on_conflict`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_conflict: Option<OnConflict>,
    /// Like the sink's `key`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub key: Box<[String]>,
    /// Like the sink's `newer_by`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newer_by: Option<Box<str>>,
}

impl ListedTable {
    /// `empty_as_null` is the sink's setting, which applies to all of its tables.
    pub(super) fn route(&self, empty_as_null: bool) -> TableRoute<'_> {
        TableRoute {
            table: Table {
                name: &self.table,
                columns: &self.columns,
                empty_as_null: empty_as_null || self.empty_as_null,
            },
            each: self.each.as_ref(),
            conditions: &self.only,
            conflicts: Conflicts { on_conflict: self.on_conflict, key: &self.key, newer_by: self.newer_by.as_deref() },
        }
    }
}

impl ListedCollection {
    pub(super) fn route(&self) -> TableRoute<'_> {
        TableRoute {
            table: Table { name: &self.collection, columns: &self.fields, empty_as_null: true },
            each: self.each.as_ref(),
            conditions: &self.only,
            conflicts: Conflicts { on_conflict: self.on_conflict, key: &self.key, newer_by: self.newer_by.as_deref() },
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::flow::Document;

    fn document(kind: &str, mut sink: Value) -> Document {
        sink["url"] = json!({ "env": "DB" });
        let (source, codec) = (json!({ "tcp": { "address": "h:1" } }), json!({ "ndjson": { "position": "/n" } }));
        serde_json::from_value(json!({ "id": "f", "source": source, "codec": codec, "sink": { kind: sink } })).unwrap()
    }

    #[test]
    fn the_problems_of_a_listed_table_are_reported_at_its_entry() {
        let (a, many) = (json!({ "table": "a" }), Vec::from_iter((0..33).map(|n| json!({ "table": format!("t{n}") }))));
        for (sink, expected) in [
            (json!({}), "table: is required"),
            (json!({ "table": "b", "tables": [a] }), "table: cannot be combined with `tables`"),
            (json!({ "on_conflict": "skip", "tables": [a] }), "on_conflict: cannot be combined with `tables`"),
            (json!({ "tables": [a, { "table": "A" }] }), "tables.1.table: \"A\" is listed twice"),
            (json!({ "tables": [a, { "table": "tenure_x" }] }), "tables.1.table: table names that start with"),
            (json!({ "tables": [a, { "table": "b", "key": ["k"] }] }), "tables.1.key: \"k\" is not one of"),
            (json!({ "tables": [{ "table": "b", "columns": { "c": "c" } }] }), "tables.0.columns.c: \"c\" is not a"),
            (json!({ "tables": [{ "table": "b", "where": { "^/k": 1 } }] }), "tables.0.where: \"^/k\" points into"),
            (json!({ "tables": [{ "table": "b", "where": { "": 1 } }] }), "tables.0.where: \"\" is not a field"),
            (json!({ "linger": "2m", "tables": [a, { "table": "b" }] }), "linger: 2m is too long"),
            (json!({ "tables": many }), "tables: has 33 entries"),
        ] {
            let found = document("mysql", sink).check().unwrap_err();
            assert!(
                found.len() == 1 && found[0].to_string().starts_with(&format!("sink.mysql.{expected}")),
                "{found:?}"
            );
        }
    }
}
