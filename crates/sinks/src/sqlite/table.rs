//! The user's table and Tenure's own tables in an SQLite file.

use std::sync::{Arc, OnceLock};

use rusqlite::{Connection, OptionalExtension, ffi};
use tenure_codec::numbers::settings_for_number;
use tenure_document::flow::spec::{OnConflict, Sqlite};
use tracing::warn;

use super::{
    alter::add_columns,
    column::{Affinity, declared, precision},
    fault::sqlite_error,
};
use crate::{
    conflict_key::{TableKey, choose},
    convert::round::Precision,
    repeat_key::{IndexFlaw, RepeatKey, UniqueIndex},
    wanted_table::{SqlDialect, WantedTable},
};

pub(super) static DIALECT: SqlDialect = SqlDialect {
    quote: quoted,
    column_type: |sql_type| declared(sql_type.unwrap_or_default()).into_owned(),
    key_text_type: |_| None,
    record_type: None,
    ignores_case: true,
    add_column: "ADD COLUMN",
};

/// A flow's table, as its document describes it.
#[derive(Debug)]
pub(super) struct Table {
    /// The key that identifies the table when batches from several flows are combined into one transaction. Flows with
    /// the same table, columns and `on_conflict` have the same key.
    pub(super) target: Arc<str>,
    /// The scope of the flow's position: the table that the flow writes to, and the record field that positions are
    /// read from. See [`tenure_connector::sink::position_scope`].
    pub(super) about: Box<str>,
    pub(super) columns: Vec<Box<str>>,
    pub(super) name: Box<str>,
    create: String,
    pub(super) wanted: WantedTable,
    pub(super) repeat_key: Option<Arc<RepeatKey>>,
    /// Whether an empty string becomes NULL in numeric columns.
    pub(super) empty_as_null: bool,
    /// Describes the first number that this run of the flow has stored as text.
    pub(super) notice: OnceLock<Box<str>>,
}

/// A table's actual definition in the file, and the statement that inserts a row.
#[derive(Debug)]
pub(super) struct Layout {
    /// Takes the row's values. With `on_conflict: merge`, they are followed by whether each one is absent.
    pub(super) insert: String,
    /// The indexes of the columns that identify a row, if the flow needs them.
    pub(super) key: Vec<usize>,
    /// The index of the `newer_by` column, and the query for its stored value, which takes the values of the key.
    pub(super) stored_version: Option<(usize, String)>,
    /// Each column's affinity, in the order of the flow's columns.
    pub(super) affinity: Vec<Affinity>,
    /// The columns whose values are rounded.
    pub(super) rounded: Vec<(usize, Precision)>,
    /// Whether the table has foreign keys, which SQLite may not check until the commit.
    pub(super) has_foreign_keys: bool,
}

/// SQL that creates Tenure's tables. `tenure_flow_fence` has one row per flow, with the highest fencing token claimed
/// and the last durable batch. `tenure_rejected` has each flow's newest rejected records.
const CREATE_OWN_TABLES: &str = "
CREATE TABLE IF NOT EXISTS tenure_flow_fence (
    flow TEXT NOT NULL PRIMARY KEY,
    lineage INTEGER NOT NULL, epoch INTEGER NOT NULL, attempt INTEGER NOT NULL,
    holder TEXT NOT NULL, seq INTEGER NOT NULL, nonce INTEGER NOT NULL,
    position TEXT, about TEXT, origin INTEGER NOT NULL, at TEXT NOT NULL
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS tenure_rejected (
    id INTEGER PRIMARY KEY AUTOINCREMENT, flow TEXT NOT NULL,
    lineage INTEGER NOT NULL, epoch INTEGER NOT NULL, attempt INTEGER NOT NULL,
    seq INTEGER NOT NULL, error TEXT NOT NULL, raw BLOB NOT NULL, length INTEGER NOT NULL, at TEXT NOT NULL,
    stage TEXT, original BLOB, context TEXT
);
CREATE INDEX IF NOT EXISTS tenure_rejected_flow ON tenure_rejected (flow, id);
";

impl Table {
    pub(super) fn of(sink: &Sqlite, about: Box<str>, repeat_key: Option<Arc<RepeatKey>>) -> Table {
        let wanted = WantedTable::of(sink, &DIALECT);
        let columns = wanted.column_names();
        let how = match sink.on_conflict {
            None => "",
            Some(OnConflict::Skip) => ", on_conflict: skip",
            Some(OnConflict::Update) => ", on_conflict: update",
            Some(OnConflict::Merge) => ", on_conflict: merge",
        };
        Table {
            target: format!("{}({}){how}{}", sink.table, columns.join(", "), wanted.options()).into(),
            create: format!("CREATE TABLE IF NOT EXISTS {} ({})", quoted(&sink.table), wanted.definitions()),
            wanted,
            name: sink.table.as_str().into(),
            columns,
            about,
            repeat_key,
            empty_as_null: sink.empty_as_null,
            notice: OnceLock::new(),
        }
    }

    /// Notes that the numeric column at this index has stored `value` as text.
    pub(super) fn note_unconverted_number(&self, column: usize, value: &str) {
        self.notice.get_or_init(|| {
            let fix = match settings_for_number(value) {
                Some(settings) => format!("set {settings} on the column"),
                None => "correct the feed, or use a text column".to_owned(),
            };
            let detail = format!(
                "the numeric column {} of {} has stored a value as text, because SQLite cannot read it as a number; \
                 sums and comparisons will be wrong; {fix}",
                self.columns[column], self.name
            );
            warn!("{detail}");
            detail.into()
        });
    }

    pub(super) fn is_missing(&self, db: &Connection) -> rusqlite::Result<bool> {
        Ok(!db.prepare("SELECT 1 FROM pragma_table_info(?)")?.exists([&*self.name])?)
    }

    /// Creates the table if it is missing, applies `add_columns`, and checks that rows can be inserted. Must be called
    /// inside a transaction.
    pub(super) fn ensure(&self, db: &Connection) -> rusqlite::Result<Layout> {
        db.execute(&self.create, [])?;
        add_columns(db, &self.wanted)?;
        let layout = self.layout(db)?;
        for (column, _) in
            self.columns.iter().zip(&layout.affinity).filter(|(_, affinity)| **affinity == Affinity::LegacyNumbers)
        {
            warn!(
                table = %self.name, %column,
                "this column has a numeric type, so SQLite stores text such as 0012 as 12; to keep the text, \
                 recreate the table and declare the column as TEXT"
            );
        }
        Ok(layout)
    }

    /// Checks that the table has the unique key that the flow needs, if it needs one. A missing table is created first,
    /// unless it would lack that key. Must be called inside a transaction.
    pub(super) fn check_repeat_key(&self, db: &Connection) -> rusqlite::Result<()> {
        let Some(repeat_key) = &self.repeat_key else { return Ok(()) };
        if let Some(why) = repeat_key.missing_table_error()
            && self.is_missing(db)?
        {
            return Err(sqlite_error(ffi::SQLITE_ERROR, why));
        }
        db.execute(&self.create, [])?;
        let mut indexes = self.unique_indexes(db)?;
        // If there is no single key for `on_conflict`, the check below or `Table::layout` reports that.
        if let Ok(used) = self.key(db) {
            let is_used =
                |names: &[String]| names.iter().map(|it| self.wanted.index_of(it)).eq(used.iter().copied().map(Some));
            for index in indexes.iter_mut().filter(|index| index.flaw.is_none() && !is_used(&index.columns)) {
                index.flaw = Some(IndexFlaw::Unused("is not the one that `on_conflict` uses"));
            }
        }
        repeat_key.choose(&indexes).map_err(|why| sqlite_error(ffi::SQLITE_ERROR, why))
    }

    /// Reads the table's primary key, which comes first, and its unique indexes.
    fn unique_indexes(&self, db: &Connection) -> rusqlite::Result<Vec<UniqueIndex>> {
        let index = |sql: &str, of: &str, is_partial: bool| -> rusqlite::Result<UniqueIndex> {
            let names: Vec<Option<String>> =
                db.prepare(sql)?.query_map([of], |row| row.get(0))?.collect::<rusqlite::Result<_>>()?;
            let flaw = names.contains(&None).then_some(IndexFlaw::Expression);
            let flaw = flaw.or(is_partial.then_some(IndexFlaw::Partial));
            Ok(UniqueIndex { columns: names.into_iter().flatten().collect(), flaw })
        };
        let mut indexes =
            vec![index("SELECT name FROM pragma_table_info(?) WHERE pk > 0 ORDER BY pk", &self.name, false)?];
        indexes.retain(|primary_key| !primary_key.columns.is_empty());
        let list = r#"SELECT name, partial FROM pragma_index_list(?) WHERE "unique" AND origin <> 'pk'"#;
        let others: Vec<(String, bool)> = db
            .prepare(list)?
            .query_map([&*self.name], |row| Ok((row.get(0)?, row.get(1)?)))?
            .collect::<rusqlite::Result<_>>()?;
        for (name, is_partial) in others {
            indexes.push(index("SELECT name FROM pragma_index_info(?) ORDER BY seqno", &name, is_partial)?);
        }
        Ok(indexes)
    }

    /// Reads the table's current definition.
    pub(super) fn layout(&self, db: &Connection) -> rusqlite::Result<Layout> {
        let affinity = self.columns.iter().map(|column| self.affinity(db, column)).collect::<rusqlite::Result<_>>()?;
        let has_foreign_keys = "SELECT EXISTS (SELECT 1 FROM pragma_foreign_key_list(?))";
        let has_foreign_keys = db.prepare_cached(has_foreign_keys)?.query_row([&*self.name], |row| row.get(0))?;
        let names: Vec<String> = self.columns.iter().map(|name| quoted(name)).collect();
        let key = if self.wanted.uses_keys() { self.key(db)? } else { Vec::new() };
        let conflict = conflict_clause(self.wanted.on_conflict, &key, &names);
        let stored = |cell: usize, marks: &mut dyn Iterator<Item = usize>| {
            let parts = key.iter().zip(marks).map(|(part, mark)| format!("{} = ?{}", names[*part], mark + 1));
            format!("SELECT {} FROM {} WHERE {}", names[cell], quoted(&self.name), Vec::from_iter(parts).join(" AND "))
        };
        // SQLite checks `NOT NULL` before it looks for a conflict, so the row itself must have the values that it keeps.
        let mark = |cell: usize| match self.wanted.merges() {
            true => {
                let (is_absent, kept) = (names.len() + cell + 1, stored(cell, &mut key.iter().copied()));
                let default = self.default(db, &self.columns[cell])?.filter(|_| !key.contains(&cell));
                let new = default.map(|it| format!("WHEN NOT EXISTS ({kept}) THEN ({it})")).unwrap_or_default();
                Ok(format!("CASE WHEN NOT ?{is_absent} THEN ?{} {new} ELSE ({kept}) END", cell + 1))
            }
            false => Ok("?".to_owned()),
        };
        let marks = (0..names.len()).map(mark).collect::<rusqlite::Result<Vec<_>>>()?.join(", ");
        let stored_version = self.wanted.newer_by.map(|cell| (cell, stored(cell, &mut (0..))));
        let insert = format!("INSERT INTO {} ({}) VALUES ({marks}){conflict}", quoted(&self.name), names.join(", "));
        // A statement from the cache would not be checked against the current definition of the table.
        db.prepare(&insert)?;
        Ok(Layout { insert, key, stored_version, affinity, rounded: self.rounded(db)?, has_foreign_keys })
    }

    /// Returns the expression for a column's default, if it has one.
    fn default(&self, db: &Connection, column: &str) -> rusqlite::Result<Option<String>> {
        let mut query =
            db.prepare_cached("SELECT dflt_value FROM pragma_table_info(?) WHERE name = ? COLLATE NOCASE")?;
        let default: Option<String> = query.query_row([&*self.name, column], |row| row.get(0)).optional()?.flatten();
        // SQLite accepts an identifier as a default, and means its text.
        let as_text = |name: &str| format!("'{}'", name.trim_matches(['"', '`', '[', ']']).replace('\'', "''"));
        Ok(default.map(|it| if db.prepare(&format!("SELECT ({it})")).is_ok() { it } else { as_text(&it) }))
    }

    fn rounded(&self, db: &Connection) -> rusqlite::Result<Vec<(usize, Precision)>> {
        let mut query = db.prepare_cached("SELECT type FROM pragma_table_info(?) WHERE name = ? COLLATE NOCASE")?;
        let mut rounded = Vec::new();
        for (at, name) in self.columns.iter().enumerate().filter(|(at, _)| self.wanted.rounds(*at)) {
            let declared: Option<String> = query.query_row([&*self.name, name], |row| row.get(0)).optional()?;
            rounded.extend(declared.as_deref().and_then(precision).map(|precision| (at, precision)));
        }
        Ok(rounded)
    }

    /// Returns a column's affinity. A column that is not listed in the schema, such as `rowid`, has no type.
    fn affinity(&self, db: &Connection, column: &str) -> rusqlite::Result<Affinity> {
        let sql = "SELECT c.type, t.strict, s.sql FROM pragma_table_info(?1) c
             JOIN pragma_table_list(?1) t LEFT JOIN sqlite_schema s ON s.type = 'table' AND s.name = t.name
             WHERE c.name = ?2 COLLATE NOCASE AND t.schema = 'main'";
        let found = db.prepare_cached(sql)?.query_row([&*self.name, column], |row| {
            let declared: String = row.get(0)?;
            Ok(match (Affinity::of(&declared), row.get(1)?) {
                (_, true) => Affinity::of_strict(&declared),
                (Affinity::NumbersByAccident, false) if self.is_legacy_column(row.get(2)?, column, &declared) => {
                    Affinity::LegacyNumbers
                }
                (affinity, false) => affinity,
            })
        });
        Ok(found.optional()?.unwrap_or(Affinity::Anything))
    }

    /// Returns whether an earlier release of Tenure created this column. Earlier releases copied the column's type
    /// verbatim from the flow document.
    fn is_legacy_column(&self, made_by: Option<String>, column: &str, declared: &str) -> bool {
        let ours = format!("create table {} (", quoted(&self.name)).to_lowercase();
        let column = format!("{} {declared}", quoted(column)).to_lowercase();
        made_by.is_some_and(|sql| sql.to_lowercase().strip_prefix(&ours).is_some_and(|rest| rest.contains(&column)))
    }

    /// Returns the indexes of the columns that identify a row.
    fn key(&self, db: &Connection) -> rusqlite::Result<Vec<usize>> {
        let has_primary = db.prepare("SELECT 1 FROM pragma_table_info(?) WHERE pk > 0")?.exists([&*self.name])?;
        let indexes = self.unique_indexes(db)?.into_iter().enumerate().filter(|(_, index)| index.flaw.is_none());
        let keys = indexes.map(|(at, index)| TableKey {
            columns: index.columns,
            is_primary: has_primary && at == 0,
            ..TableKey::default()
        });
        choose(&self.wanted, &Vec::from_iter(keys)).map_err(|why| sqlite_error(ffi::SQLITE_ERROR, why))
    }
}

/// Builds the `ON CONFLICT` clause of an `INSERT`. Rows are inserted one at a time, so if two rows of a batch have the
/// same key, the second conflicts with the first.
fn conflict_clause(on: Option<OnConflict>, key: &[usize], names: &[String]) -> String {
    let by = Vec::from_iter(key.iter().map(|cell| &*names[*cell])).join(", ");
    let others = names.iter().enumerate().filter(|(cell, _)| !key.contains(cell));
    let values: Vec<String> = others.map(|(_, name)| format!("{name} = excluded.{name}")).collect();
    match on {
        None => String::new(),
        // If every column is part of the key, there is nothing to update.
        Some(on) if on == OnConflict::Skip || values.is_empty() => format!(" ON CONFLICT ({by}) DO NOTHING"),
        Some(_) => format!(" ON CONFLICT ({by}) DO UPDATE SET {}", values.join(", ")),
    }
}

/// Creates Tenure's own tables if they are missing. Must be called inside a transaction.
pub(super) fn ensure_own(db: &Connection) -> rusqlite::Result<()> {
    db.execute_batch(CREATE_OWN_TABLES)
}

/// Returns whether Tenure's own tables exist.
pub(super) fn has_own(db: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = 'tenure_flow_fence')";
    db.query_row(sql, [], |row| row.get(0))
}

/// Quotes any name as an SQL identifier.
pub(super) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(on_conflict: Option<OnConflict>) -> Table {
        let sink = r#"{"path": "x", "table": "t", "columns": {"k": "/k", "V": "/v"}}"#;
        Table::of(&Sqlite { on_conflict, ..serde_json::from_str(sink).unwrap() }, "t".into(), None)
    }

    /// Inserts three test rows and returns the table's contents. The first row conflicts with an existing row, and the
    /// other two conflict with each other.
    fn after(on_conflict: Option<OnConflict>, create: &str) -> rusqlite::Result<String> {
        let db = Connection::open_in_memory()?;
        db.execute_batch(create)?;
        db.execute_batch("INSERT INTO t (k, v) VALUES (1, 'old')")?;
        let insert = table(on_conflict).layout(&db)?.insert;
        for row in [(1, "new"), (2, "first"), (2, "second")] {
            db.execute(&insert, row)?;
        }
        db.query_row("SELECT group_concat(k || v, ' ') FROM (SELECT * FROM t ORDER BY k)", [], |row| row.get(0))
    }

    #[test]
    fn a_row_with_an_existing_key_is_rejected_skipped_or_updated_according_to_on_conflict() {
        for create in [
            "CREATE TABLE t (k INTEGER PRIMARY KEY, v)",
            "CREATE TABLE t (v, K TEXT PRIMARY KEY) WITHOUT ROWID",
            "CREATE TABLE t (id INTEGER PRIMARY KEY, k, v); CREATE UNIQUE INDEX i ON t (k)",
            "CREATE TABLE t (k UNIQUE, v, other UNIQUE)",
            "CREATE TABLE t (k UNIQUE, v); CREATE UNIQUE INDEX i ON t (v) WHERE v > 'x'; CREATE UNIQUE INDEX j ON t (k + 1)",
        ] {
            assert_eq!(after(Some(OnConflict::Skip), create).unwrap(), "1old 2first", "{create}");
            assert_eq!(after(Some(OnConflict::Update), create).unwrap(), "1new 2second", "{create}");
            let refused = after(None, create).unwrap_err().to_string();
            assert!(refused.starts_with("UNIQUE constraint failed"), "{refused}");
        }
    }

    #[test]
    fn on_conflict_update_does_nothing_if_all_columns_are_in_the_key() {
        let clause = conflict_clause(Some(OnConflict::Update), &[0, 1], &["k", "v\""].map(quoted));
        assert_eq!(clause, r#" ON CONFLICT ("k", "v""") DO NOTHING"#);
    }

    #[test]
    fn on_conflict_update_fails_unless_the_table_has_exactly_one_unique_key() {
        for create in ["CREATE TABLE t (k, v)", "CREATE TABLE t (k UNIQUE, v UNIQUE)"] {
            let error = after(Some(OnConflict::Update), create).unwrap_err().to_string();
            assert!(error.contains("t has no primary key among the flow's columns"), "{error}");
        }
    }

    #[test]
    fn a_renamed_column_causes_an_error_even_if_the_insert_statement_is_cached() {
        let (db, table) = (Connection::open_in_memory().unwrap(), table(None));
        let insert = table.ensure(&db).unwrap().insert;
        drop(db.prepare_cached(&insert).unwrap());
        db.execute_batch(&format!("ALTER TABLE {} RENAME COLUMN {} TO other", table.name, table.columns[0])).unwrap();
        assert!(table.layout(&db).is_err_and(|error| error.to_string().contains("no column named")));
    }

    #[test]
    fn column_affinities_are_read_from_the_existing_table() {
        let affinity = |create: &str| {
            let db = Connection::open_in_memory().unwrap();
            db.execute_batch(create).unwrap();
            table(None).layout(&db).unwrap().affinity
        };
        assert_eq!(affinity("CREATE TABLE T (v string, K varchar(9))"), [Affinity::Text, Affinity::NumbersByAccident]);
        assert_eq!(affinity("CREATE TABLE t (k ANY, v INT) STRICT"), [Affinity::Anything, Affinity::Numbers]);
        // Release 0.1 created this table for a column with `type: string`. A user then added the column `more`.
        let legacy = r#"CREATE TABLE "t" ("k" bigint, "V" string); ALTER TABLE t ADD COLUMN more"#;
        assert_eq!(affinity(legacy), [Affinity::Numbers, Affinity::LegacyNumbers]);
    }
}
