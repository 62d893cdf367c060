//! Decides whether a table's unique keys recognise the records that both connections of a flow deliver.
//!
//! A sink reads its table's unique indexes in every claim of such a flow, and passes them to [`RepeatKey::choose`]. A
//! takeover starts with a claim, so the key is checked just before the repeats arrive.

use std::sync::Arc;

use parking_lot::Mutex;
use tenure_document::flow::{
    Document,
    spec::{Column, MetaName, Sink},
};

/// A unique index or a primary key, as its database describes it.
#[derive(Clone, Debug)]
pub(crate) struct UniqueIndex {
    /// The names of the columns, without any expressions. For MongoDB, these are paths such as `data.id`.
    pub(crate) columns: Vec<String>,
    pub(crate) flaw: Option<IndexFlaw>,
}

/// A property of an index that keeps it from recognising repeats, whatever the flow writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IndexFlaw {
    /// The index covers only the rows that match a condition.
    Partial,
    /// The index has an expression, whose inputs and NULLs are unknown.
    Expression,
    /// The index has not been built completely, or a partition lacks it.
    Invalid,
    /// The constraint can be deferred. PostgreSQL then refuses to skip any row of the table.
    Deferrable,
    /// The sink does not look for conflicts in this index. Contains the reason.
    Unused(&'static str),
}

/// A column of a key that recognises repeats.
#[derive(Debug)]
pub(crate) struct KeyColumn {
    pub(crate) name: String,
    /// The index of the cell that fills the column.
    pub(crate) cell: usize,
}

/// Where a column gets its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Origin {
    /// The record or its message, which are the same on both connections.
    Record,
    Parameter,
    ArrivalTime,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Dialect {
    Postgres,
    MySql,
    Sqlite,
    MongoDb,
}

/// The reason why an index does not recognise repeats.
enum Unsuitable {
    /// Another index may recognise them.
    Index(String),
    /// The index breaks `on_conflict: skip` for the whole table. The text includes the fix.
    Table(String),
}

/// The need of one flow for a unique key, and the keys that its latest claim found.
#[derive(Debug)]
pub(crate) struct RepeatKey {
    /// The section of the document that causes the repeats.
    setting: &'static str,
    dialect: Dialect,
    table: Box<str>,
    /// The flow's columns, in order. If there are none, the flow stores entire records.
    columns: Vec<(Box<str>, Origin)>,
    /// The keys that the table would have if Tenure created it.
    declared: Vec<UniqueIndex>,
    keys: Mutex<Vec<Vec<KeyColumn>>>,
}

impl RepeatKey {
    /// Returns `None` unless the flow has `on_conflict: skip`, and `continuity` or `backfill`. The writer then leaves the repeats to the
    /// table, even if the flow also has a position.
    pub(crate) fn of(flow: &Document) -> Option<Arc<RepeatKey>> {
        let setting = flow.continuity.as_ref().map(|_| "continuity").or(flow.backfill.as_ref().map(|_| "backfill"))?;
        let dialect = match &flow.sink {
            Sink::Postgres(_) => Dialect::Postgres,
            Sink::MySql(_) => Dialect::MySql,
            Sink::Sqlite(_) => Dialect::Sqlite,
            Sink::MongoDb(_) => Dialect::MongoDb,
            Sink::Stdout(_) | Sink::S3(_) | Sink::Http(_) | Sink::Serve(_) => return None,
        };
        let table = flow.sink.table().filter(|_| flow.sink.skips_conflicts())?;
        let columns = table.columns.iter().map(|(name, column)| (name.as_str().into(), origin(column))).collect();
        let index = |key: Vec<&str>| UniqueIndex { columns: key.into_iter().map(str::to_owned).collect(), flaw: None };
        let declared = flow.declared_keys().into_iter().map(index).collect();
        Some(Arc::new(RepeatKey {
            setting,
            dialect,
            table: table.name.into(),
            columns,
            declared,
            keys: Mutex::default(),
        }))
    }

    /// Returns the error for a missing table, if the flow would refuse the table that its document describes. That
    /// table must not be created, because a corrected document would not change it.
    pub(crate) fn missing_table_error(&self) -> Option<String> {
        let cause = match self.suitable_keys(&self.declared) {
            Ok((keys, _)) if !keys.is_empty() => return None,
            Ok((_, causes)) => causes,
            Err(cause) => format!(": {cause}"),
        };
        let fix = if self.dialect == Dialect::MongoDb {
            "name the fields that identify a record in the sink's `key`, or fill `_id` in its `fields`"
        } else {
            "name the columns that identify a record in the sink's `key`"
        };
        Some(format!(
            "{} {} does not exist, and is not created because the document declares no unique key that recognises \
             the repeats of `{}`{cause}; {fix}",
            self.noun(),
            self.table,
            self.setting
        ))
    }

    fn noun(&self) -> &'static str {
        if self.dialect == Dialect::MongoDb { "collection" } else { "table" }
    }

    /// Remembers which of the table's unique indexes recognise repeats.
    ///
    /// # Errors
    /// Returns the cause and the fix if the flow must not write to the table.
    pub(crate) fn choose(&self, indexes: &[UniqueIndex]) -> Result<(), String> {
        let (noun, table, setting) = (self.noun(), &self.table, self.setting);
        let (keys, causes) = self
            .suitable_keys(indexes)
            .map_err(|cause| format!("{noun} {table} cannot skip the repeats of `{setting}`: {cause}"))?;
        if keys.is_empty() {
            let fix = self.fix();
            return Err(format!(
                "{noun} {table} has no unique key that recognises the repeats of `{setting}`{causes}; {fix}"
            ));
        }
        *self.keys.lock() = keys;
        Ok(())
    }

    /// Returns the keys that recognise repeats, and a suffix for an error that explains why the other indexes do not.
    /// Fails if an index makes the entire table unsuitable.
    fn suitable_keys(&self, indexes: &[UniqueIndex]) -> Result<(Vec<Vec<KeyColumn>>, String), String> {
        let (mut keys, mut causes) = (Vec::new(), Vec::new());
        for index in indexes {
            match self.key_of(index) {
                Ok(key) => keys.push(key),
                Err(Unsuitable::Index(cause)) => causes.push(cause),
                Err(Unsuitable::Table(cause)) => return Err(cause),
            }
        }
        Ok((keys, if causes.is_empty() { String::new() } else { format!(": {}", causes.join("; ")) }))
    }

    /// Checks that a row has a value in every column of some key. NULLs never conflict, so any other row could be
    /// stored twice.
    ///
    /// # Errors
    /// Returns the error with which the row must be rejected.
    pub(crate) fn check_row(&self, is_null: impl Fn(&KeyColumn) -> bool) -> Result<(), String> {
        let keys = self.keys.lock();
        let mut missing = None;
        for key in keys.iter() {
            let Some(column) = key.iter().find(|&column| is_null(column)) else { return Ok(()) };
            missing = missing.or(Some(&column.name));
        }
        missing.map_or(Ok(()), |name| {
            Err(format!(
                "there is no value for {name}, which is part of the unique key, so `{}` could store it \
                 twice; filter out such records with the codec's `where`, or use a key that every record has",
                self.setting
            ))
        })
    }

    fn key_of(&self, index: &UniqueIndex) -> Result<Vec<KeyColumn>, Unsuitable> {
        let subject = format!("the key ({})", index.columns.join(", "));
        let unsuitable = |why: &str| Unsuitable::Index(format!("{subject} {why}"));
        match index.flaw {
            None => {}
            Some(IndexFlaw::Partial) => return Err(unsuitable("is a partial index")),
            Some(IndexFlaw::Invalid) => return Err(unsuitable("is an invalid index")),
            Some(IndexFlaw::Unused(why)) => return Err(unsuitable(why)),
            Some(IndexFlaw::Expression) => {
                return Err(Unsuitable::Index("an index on an expression does not count".to_owned()));
            }
            Some(IndexFlaw::Deferrable) => {
                return Err(Unsuitable::Table(format!("{subject} is deferrable; create it again as NOT DEFERRABLE")));
            }
        }
        let (mut key, mut depends_on_record) = (Vec::new(), false);
        for name in &index.columns {
            let Some((cell, origin)) = self.source_of(name) else {
                return Err(unsuitable(&format!("includes {name}, which the flow does not fill")));
            };
            if origin == Origin::ArrivalTime {
                return Err(unsuitable(&format!(
                    "includes the arrival time {name}, which differs between connections"
                )));
            }
            depends_on_record |= origin == Origin::Record;
            key.push(KeyColumn { name: name.clone(), cell });
        }
        if !depends_on_record {
            return Err(Unsuitable::Table(format!(
                "{subject} has only parameters, so every record after the first would be skipped; add a column that \
                 identifies the record to that key"
            )));
        }
        Ok(key)
    }

    /// Returns the index and the origin of the cell that fills a column of the table.
    fn source_of(&self, column: &str) -> Option<(usize, Origin)> {
        let fills = |name: &str| match self.dialect {
            Dialect::Postgres => name == column,
            Dialect::MySql | Dialect::Sqlite => name.eq_ignore_ascii_case(column),
            Dialect::MongoDb => column.split('.').next() == Some(name),
        };
        if self.columns.is_empty() {
            // MongoDB generates the `_id` of a record that has none.
            let is_filled = if self.dialect == Dialect::MongoDb { !fills("_id") } else { fills("record") };
            return is_filled.then_some((0, Origin::Record));
        }
        self.columns.iter().position(|(name, _)| fills(name)).map(|cell| (cell, self.columns[cell].1))
    }

    fn fix(&self) -> String {
        let table = &self.table;
        let statement = match self.dialect {
            Dialect::Postgres => format!("ALTER TABLE \"{}\" ADD UNIQUE (COLUMNS)", table.replace('.', "\".\"")),
            Dialect::MySql => format!("ALTER TABLE {table} ADD UNIQUE (COLUMNS)"),
            Dialect::Sqlite => format!("CREATE UNIQUE INDEX {table}_key ON {table} (COLUMNS)"),
            Dialect::MongoDb => {
                return format!(
                    "run `db.getCollection({table:?}).createIndex({{ FIELD: 1 }}, {{ unique: true }})` with the fields \
                     that identify a record"
                );
            }
        };
        let types = if self.dialect == Dialect::MySql { " (change a longtext column to varchar first)" } else { "" };
        format!("run `{statement}` with those of the flow's `columns` that identify a record{types}")
    }
}

fn origin(column: &Column) -> Origin {
    match column {
        Column::Param(_) => Origin::Parameter,
        Column::Meta(column) if column.meta == MetaName::ReceivedAt => Origin::ArrivalTime,
        Column::At(_)
        | Column::Typed(_)
        | Column::Epoch(_)
        | Column::Format(_)
        | Column::Meta(_)
        | Column::Header(_)
        | Column::Computed(_) => Origin::Record,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn flow(sink: &Value, position: &Value, continuity: &Value) -> Option<Arc<RepeatKey>> {
        let flow = json!({
            "id": "f", "source": {"tcp": {"address": "x:1"}}, "codec": {"ndjson": {"position": position}},
            "sink": sink, "continuity": continuity,
        });
        RepeatKey::of(&serde_json::from_value::<Document>(flow).unwrap())
    }

    fn postgres() -> Value {
        let columns = json!({"a": "/a", "at": {"meta": "received_at"}, "b": "/b", "feed": {"param": "feed"}});
        json!({"postgres": {"url": {"env": "DB"}, "table": "s.t", "columns": columns, "on_conflict": "skip"}})
    }

    fn overlapping(sink: &Value) -> Arc<RepeatKey> {
        flow(sink, &Value::Null, &json!({"mode": "overlap"})).unwrap()
    }

    fn index(columns: &str, flaw: Option<IndexFlaw>) -> UniqueIndex {
        UniqueIndex { columns: columns.split(' ').map(str::to_owned).collect(), flaw }
    }

    #[test]
    fn a_unique_key_is_required_only_if_the_flow_opens_a_second_connection() {
        let overlap = json!({"mode": "overlap"});
        assert!(flow(&postgres(), &Value::Null, &Value::Null).is_none());
        assert!(flow(&postgres(), &json!({"at": "/a", "order": "increasing"}), &overlap).is_some());
        assert!(flow(&postgres(), &json!("/a"), &overlap).is_some());
    }

    #[test]
    fn the_error_for_a_missing_unique_key_suggests_an_alter_table_statement() {
        assert_eq!(
            overlapping(&postgres()).choose(&[]).unwrap_err(),
            "table s.t has no unique key that recognises the repeats of `continuity`; run `ALTER TABLE \"s\".\"t\" ADD \
             UNIQUE (COLUMNS)` with those of the flow's `columns` that identify a record"
        );
    }

    #[test]
    fn a_table_is_created_only_if_the_document_declares_a_suitable_unique_key() {
        let error = |name: &str| {
            let mut sink = postgres();
            sink["postgres"]["columns"]["a"] = json!({"at": "/a", "type": "text"});
            sink["postgres"]["columns"][name]["type"] = json!("text primary key");
            overlapping(&sink).missing_table_error()
        };
        assert_eq!(error("a"), None);
        assert!(error("at").unwrap().contains("includes the arrival time at"));
        assert!(error("feed").unwrap().contains("has only parameters"));
        assert_eq!(
            overlapping(&postgres()).missing_table_error().unwrap(),
            "table s.t does not exist, and is not created because the document declares no unique key that recognises \
             the repeats of `continuity`; name the columns that identify a record in the sink's `key`"
        );
    }

    #[test]
    fn the_error_for_an_unsuitable_unique_index_explains_the_problem() {
        for (columns, flaw, cause, is_harmless) in [
            ("a id", None, "the key (a, id) includes id, which the flow does not fill", true),
            ("A", None, "includes A, which the flow does not fill", true),
            ("a at", None, "includes the arrival time at", true),
            ("a", Some(IndexFlaw::Partial), "is a partial index", true),
            ("a", Some(IndexFlaw::Invalid), "is an invalid index", true),
            ("feed", Some(IndexFlaw::Expression), "an index on an expression", true),
            ("feed", None, "has only parameters", false),
            ("id", Some(IndexFlaw::Deferrable), "is deferrable", false),
        ] {
            let (key, unsuitable) = (overlapping(&postgres()), index(columns, flaw));
            let error = key.choose(std::slice::from_ref(&unsuitable)).unwrap_err();
            assert!(error.contains(cause), "{error}");
            assert_eq!(key.choose(&[index("feed b", None), unsuitable]).is_ok(), is_harmless, "{cause}");
        }
    }

    #[test]
    fn a_row_is_rejected_if_it_has_no_complete_unique_key() {
        let key = overlapping(&postgres());
        key.choose(&[index("feed a", None), index("b", None)]).unwrap();
        assert_eq!(key.check_row(|column| column.name == "a"), Ok(()));
        assert_eq!(key.check_row(|column| column.name == "b"), Ok(()));
        let error = key.check_row(|column| column.name != "feed").unwrap_err();
        assert!(error.starts_with("there is no value for a,"), "{error}");
    }

    #[test]
    fn the_document_id_field_counts_as_a_unique_key_only_if_the_flow_sets_it() {
        let accepts = |fields: Value, path: &str| {
            let sink = json!({"url": {"env": "DB"}, "collection": "t", "fields": fields, "on_conflict": "skip"});
            overlapping(&json!({"mongodb": sink})).choose(&[index(path, None)]).is_ok()
        };
        assert!(!accepts(json!({}), "_id") && !accepts(json!({"a": "/a"}), "_id"));
        assert!(accepts(json!({"_id": "/a"}), "_id"));
        assert!(accepts(json!({}), "data.id") && accepts(json!({"data": "/a"}), "data.id"));
    }
}
