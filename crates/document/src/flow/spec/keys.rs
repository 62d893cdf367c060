//! The unique keys that a document declares for its table.

use super::{Column, Document, Sink};

impl Document {
    /// Returns the columns of each unique key that the table has if Tenure creates it. For a sink with routes,
    /// call this for [each table](super::Spec::each_table).
    pub fn declared_keys(&self) -> Vec<Vec<&str>> {
        let is_key = |name: &str, column: &Column| {
            if matches!(self.sink, Sink::MongoDb(_)) {
                return name == "_id";
            }
            column.type_has_word("primary") || column.type_has_word("unique")
        };
        let columns = self.sink.table().into_iter().flat_map(|table| table.columns);
        let single = columns.filter(|(name, column)| is_key(name, column)).map(|(name, _)| vec![name.as_str()]);
        let key = Vec::from_iter(self.sink.settings().conflicts().key.iter().map(String::as_str));
        single.chain(Some(key).filter(|key| !key.is_empty())).collect()
    }

    /// Returns a note if parameter columns suggest that several feeds share the table, but a declared key omits them.
    pub fn shared_key_note(&self) -> Option<String> {
        let columns = self.sink.table()?.columns;
        let is_parameter = |name: &str| matches!(columns.get(name), Some(Column::Param(_)));
        let parameter = columns.keys().find(|name| is_parameter(name))?;
        let key = self.declared_keys().into_iter().find(|key| !key.iter().any(|name| is_parameter(name)))?.join(", ");
        Some(format!(
            "the key `{key}` does not include the parameter column `{parameter}`, so if two feeds in this table use \
             the same value of `{key}`, only one of the records is kept; in that case, use \
             `key: [{parameter}, {key}]` instead"
        ))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn document(sink: &Value) -> Document {
        let flow = json!({"id": "a", "source": {"tcp": {"address": "h:1"}}, "codec": {"ndjson": {}}, "sink": sink});
        serde_json::from_value(flow).unwrap()
    }

    fn sqlite(feed: &Value, seq_type: &str) -> Document {
        let columns = json!({"feed": feed, "seq": {"at": "/seq", "type": seq_type}});
        document(&json!({"sqlite": {"path": "f", "table": "t", "columns": columns}}))
    }

    #[test]
    fn primary_keys_unique_columns_and_document_ids_are_recognized_as_unique_keys() {
        for (sql_type, is_key) in [("bigint PRIMARY KEY", true), ("varchar(9)unique", true), ("unique_id", false)] {
            assert_eq!(sqlite(&json!("/feed"), sql_type).declared_keys() == [["seq"]], is_key, "{sql_type}");
        }
        let mongodb = json!({"url": {"env": "DB"}, "collection": "t", "fields": {"_id": "/id", "n": "/n"}});
        assert_eq!(document(&json!({"mongodb": mongodb})).declared_keys(), [["_id"]]);
    }

    #[test]
    fn validation_warns_if_the_unique_key_omits_the_column_that_identifies_the_feed() {
        let parameter = json!({"param": "name"});
        let note = sqlite(&parameter, "bigint primary key").shared_key_note().unwrap();
        assert!(note.contains("`key: [feed, seq]`"), "{note}");
        assert_eq!(sqlite(&parameter, "bigint").shared_key_note(), None);
        assert_eq!(sqlite(&json!("/feed"), "bigint primary key").shared_key_note(), None);
    }
}
