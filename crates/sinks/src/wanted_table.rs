//! The table that a flow document describes, for the SQL sinks. Decides which of its columns an existing table lacks,
//! and whether `add_columns` may add them.

use std::{fmt, sync::Arc};

use tenure_document::flow::spec::{Column, Conflicts, MetaName, OnConflict, SinkSettings};

use crate::required::RequiredColumns;

/// The words of a `type` that make a column a key, or make the database number its rows.
const KEY_WORDS: [&str; 11] = [
    "primary",
    "key",
    "unique",
    "auto_increment",
    "autoincrement",
    "serial",
    "smallserial",
    "bigserial",
    "serial2",
    "serial4",
    "serial8",
];

/// How one kind of database names and declares columns.
#[derive(Debug)]
pub(crate) struct SqlDialect {
    /// Quotes a name as an identifier.
    pub(crate) quote: fn(&str) -> String,
    /// Returns the type to declare for a column, given its `type` in the document.
    pub(crate) column_type: fn(Option<&str>) -> String,
    /// Returns the `type` for a column of a key that has this many columns, if the document gives it none or `text`.
    pub(crate) key_text_type: fn(usize) -> Option<String>,
    /// The `type` of the column `record`, which a flow without `columns` writes.
    pub(crate) record_type: Option<&'static str>,
    /// Whether column names that differ only in case mean the same column.
    pub(crate) ignores_case: bool,
    /// The clause of `ALTER TABLE` that precedes a column's definition.
    pub(crate) add_column: &'static str,
}

/// What a database has under the name of a flow's table.
#[derive(Debug)]
pub(crate) enum FoundTable {
    /// There is no such table, or the sink's role cannot see it.
    Absent {
        /// False if the sink is known to be unable or unwilling to create the table.
        can_create: bool,
    },
    Present {
        columns: Vec<String>,
        /// Further names that an `INSERT` accepts, such as SQLite's `rowid`.
        implicit: &'static [&'static str],
        obstacle: Option<AlterObstacle>,
    },
}

/// The reason why Tenure does not try to alter a table.
#[derive(Debug)]
pub(crate) enum AlterObstacle {
    View,
    Partition,
    Foreign,
    NotOwner,
    /// The sink would not write to the table in any case. Contains the cause and the fix.
    #[cfg(feature = "mysql")]
    Unusable(String),
}

#[derive(Debug)]
pub(crate) struct WantedColumn {
    pub(crate) name: Box<str>,
    sql_type: Option<Box<str>>,
    rounds: bool,
}

impl WantedColumn {
    /// Returns the parts of the column's `type`. A constraint may follow a bracket without a space.
    fn type_words(&self) -> impl Iterator<Item = &str> {
        let sql_type = self.sql_type.as_deref().unwrap_or_default();
        sql_type.split(' ').flat_map(|part| part.split_inclusive([')', ']']))
    }

    fn is_key(&self) -> bool {
        self.type_words().any(|word| KEY_WORDS.iter().any(|key| key.eq_ignore_ascii_case(word)))
    }

    /// Returns the column's `type` without `not null`.
    pub(crate) fn nullable_type(&self) -> Option<String> {
        let is_kept = |word: &&str| !word.eq_ignore_ascii_case("not") && !word.eq_ignore_ascii_case("null");
        Some(Vec::from_iter(self.type_words().filter(is_kept)).join(" ")).filter(|sql_type| !sql_type.is_empty())
    }
}

/// The table and the columns that a flow writes.
#[derive(Debug)]
pub(crate) struct WantedTable {
    dialect: &'static SqlDialect,
    /// The name as the document spells it.
    pub(crate) name: Box<str>,
    columns: Vec<WantedColumn>,
    pub(crate) adds_columns: bool,
    pub(crate) on_conflict: Option<OnConflict>,
    /// The indexes of the columns in the sink's `key`.
    pub(crate) key: Vec<usize>,
    /// The index of the column that the sink's `newer_by` names.
    pub(crate) newer_by: Option<usize>,
    /// The indexes of the columns that store a record's time of arrival.
    pub(crate) arrival_times: Vec<usize>,
    pub(crate) required: Arc<RequiredColumns>,
}

impl WantedTable {
    /// Panics if the sink has no table.
    pub(crate) fn of(sink: &dyn SinkSettings, dialect: &'static SqlDialect) -> WantedTable {
        let table = sink.table().expect("an SQL sink has a table");
        let column = |name: &str, sql_type: Option<&str>, rounds| WantedColumn {
            name: name.into(),
            sql_type: sql_type.map(Box::from),
            rounds,
        };
        let mut columns =
            Vec::from_iter(table.columns.iter().map(|(name, it)| column(name, it.sql_type(), it.rounds())));
        if columns.is_empty() {
            columns.push(column("record", dialect.record_type, false));
        }
        let Conflicts { on_conflict, key, newer_by } = sink.conflicts();
        let newer_by = newer_by.and_then(|name| table.columns.get_index_of(name));
        let key = Vec::from_iter(key.iter().filter_map(|name| table.columns.get_index_of(name)));
        for &cell in &key {
            if let Some(text_type) = (dialect.key_text_type)(key.len())
                && columns[cell].nullable_type().is_none_or(|it| it.eq_ignore_ascii_case("text"))
            {
                columns[cell].sql_type = Some(text_type.into());
            }
        }
        let is_arrival =
            |cell: &usize| matches!(&table.columns[*cell], Column::Meta(it) if it.meta == MetaName::ReceivedAt);
        WantedTable {
            dialect,
            name: table.name.into(),
            columns,
            adds_columns: sink.adds_columns(),
            on_conflict,
            key,
            newer_by,
            arrival_times: (0..table.columns.len()).filter(is_arrival).collect(),
            required: Arc::new(RequiredColumns::of(sink)),
        }
    }

    /// Returns the index of the column that the database calls `name`, if the flow writes it.
    pub(crate) fn index_of(&self, name: &str) -> Option<usize> {
        let is_named = |it: &str| if self.dialect.ignores_case { it.eq_ignore_ascii_case(name) } else { it == name };
        self.columns.iter().position(|column| is_named(&column.name))
    }

    pub(crate) fn name_of(&self, column: usize) -> &str {
        &self.columns[column].name
    }

    /// True if a record changes the stored row that has its key.
    pub(crate) fn updates(&self) -> bool {
        self.on_conflict.is_some_and(OnConflict::updates)
    }

    /// True if the flow has `on_conflict: merge`.
    pub(crate) fn merges(&self) -> bool {
        self.on_conflict == Some(OnConflict::Merge)
    }

    /// Returns the error for a `newer_by` column that the database would compare as text.
    pub(crate) fn text_version_error(&self, column: usize) -> String {
        format!(
            "column {} of table {} holds text, in which 10 is less than 9, so it cannot be used for `newer_by`; change \
             its type to a number or a time",
            self.name_of(column),
            self.name
        )
    }

    /// True if the flow cannot write unless [`choose`](crate::conflict_key::choose) finds a key.
    pub(crate) fn needs_key(&self) -> bool {
        self.updates() || !self.key.is_empty()
    }

    /// True if the table's unique indexes decide how the flow writes.
    pub(crate) fn uses_keys(&self) -> bool {
        self.on_conflict.is_some() || !self.key.is_empty()
    }

    /// Returns the names of the columns, in the order of a row's cells.
    pub(crate) fn column_names(&self) -> Vec<Box<str>> {
        self.columns.iter().map(|column| column.name.clone()).collect()
    }

    /// True if the column with this index has `round: true`.
    pub(crate) fn rounds(&self, column: usize) -> bool {
        self.columns[column].rounds
    }

    /// Describes the options that keep the flow from sharing a statement with flows that lack them.
    pub(crate) fn options(&self) -> String {
        let rounded = self.columns.iter().filter(|it| it.rounds).map(|it| format!("; round: {}", it.name));
        let newer_by = self.newer_by.map(|cell| format!("; newer_by: {}", self.name_of(cell)));
        rounded.chain(newer_by).chain(self.key.iter().map(|cell| format!("; key: {}", self.name_of(*cell)))).collect()
    }

    /// Returns the column definitions for `CREATE TABLE`.
    pub(crate) fn definitions(&self) -> String {
        let definition = |(cell, column): (usize, &WantedColumn)| match column.nullable_type() {
            _ if !self.key.contains(&cell) => self.definition(&column.name, column.sql_type.as_deref()),
            // Unlike the other databases, SQLite would allow NULL in a primary key.
            Some(sql_type) => self.definition(&column.name, Some(&format!("{sql_type} not null"))),
            None => self.definition(&column.name, None) + " not null",
        };
        let mut parts = Vec::from_iter(self.columns.iter().enumerate().map(definition));
        if !self.key.is_empty() {
            let names = Vec::from_iter(self.key.iter().map(|cell| (self.dialect.quote)(self.name_of(*cell))));
            parts.push(format!("PRIMARY KEY ({})", names.join(", ")));
        }
        parts.join(", ")
    }

    fn definition(&self, name: &str, sql_type: Option<&str>) -> String {
        format!("{} {}", (self.dialect.quote)(name), (self.dialect.column_type)(sql_type)).trim_end().to_owned()
    }

    /// Returns the columns that an existing table lacks.
    pub(crate) fn missing(&self, found: &FoundTable) -> Vec<&WantedColumn> {
        let FoundTable::Present { columns, implicit, .. } = found else { return Vec::new() };
        let exists = |name: &str| {
            let mut names = columns.iter().map(String::as_str).chain(implicit.iter().copied());
            names.any(|it| if self.dialect.ignores_case { it.eq_ignore_ascii_case(name) } else { it == name })
        };
        self.columns.iter().filter(|column| !exists(&column.name)).collect()
    }

    /// Returns the columns that must be added to the table, which are none if it is complete or absent.
    ///
    /// # Errors
    /// Returns the cause and the fix if a column is missing that Tenure must not add. No column is added then.
    pub(crate) fn columns_to_add(&self, found: &FoundTable) -> Result<Vec<&WantedColumn>, String> {
        let missing = self.missing(found);
        let (Some(&first), FoundTable::Present { columns, obstacle, .. }) = (missing.first(), found) else {
            return Ok(Vec::new());
        };
        if !self.adds_columns {
            return Err(self.no_column_error(&first.name, columns.iter().map(String::as_str)));
        }
        for &column in &missing {
            if column.is_key() || self.index_of(&column.name).is_some_and(|cell| self.key.contains(&cell)) {
                let why = "the document makes it a key or a serial column, but Tenure adds only plain nullable columns; \
                    add the column yourself, with values for the existing rows";
                return Err(self.cannot_add(&[column], why));
            }
            // PostgreSQL folds unquoted names to lower case, so a user who writes `Price` usually means `price`.
            let is_unused = |name: &str| self.columns.iter().all(|it| &*it.name != name);
            if let Some(other) = columns.iter().find(|it| it.eq_ignore_ascii_case(&column.name) && is_unused(it)) {
                let why = format!("the table has the column {other:?}; use that spelling, or add the column yourself");
                return Err(self.cannot_add(&[column], why));
            }
        }
        let why = match obstacle {
            None => return Ok(missing),
            Some(AlterObstacle::View) => "it is a view; change the view and its table yourself",
            Some(AlterObstacle::Partition) => "it is a partition; alter its partitioned table, or write to that table",
            Some(AlterObstacle::Foreign) => "it is a foreign table; alter it and its remote table yourself",
            Some(AlterObstacle::NotOwner) => {
                return Err(self.refusal(&missing, "the sink's role does not own the table"));
            }
            #[cfg(feature = "mysql")]
            Some(AlterObstacle::Unusable(why)) => return Err(why.clone()),
        };
        Err(self.cannot_add(&missing, why))
    }

    /// Returns the statement that adds `columns` as nullable columns.
    pub(crate) fn alter_statement(&self, columns: &[&WantedColumn]) -> String {
        let table = Vec::from_iter(self.name.split('.').map(self.dialect.quote)).join(".");
        let clauses = columns.iter().map(|column| {
            format!("{} {}", self.dialect.add_column, self.definition(&column.name, column.nullable_type().as_deref()))
        });
        format!("ALTER TABLE {table} {}", Vec::from_iter(clauses).join(", "))
    }

    /// Returns the error for `columns` that the database does not let the sink add.
    pub(crate) fn refusal(&self, columns: &[&WantedColumn], cause: impl fmt::Display) -> String {
        let statement = self.alter_statement(columns);
        self.cannot_add(columns, format!("{cause}; fix that, or have an administrator run: {statement}"))
    }

    /// Returns an error that names the table and `columns`, and ends with `why`.
    pub(crate) fn cannot_add(&self, columns: &[&WantedColumn], why: impl fmt::Display) -> String {
        let names = Vec::from_iter(columns.iter().map(|column| format!("{:?}", column.name))).join(", ");
        let noun = if columns.len() == 1 { "column" } else { "columns" };
        format!("cannot add the {noun} {names} to table {}: {why}", self.name)
    }

    /// Returns the error for a table that has only the columns `found`.
    pub(crate) fn no_column_error<'f>(&self, column: &str, found: impl Iterator<Item = &'f str>) -> String {
        let setting = if self.adds_columns { "" } else { " set `add_columns: true` in the sink," };
        format!(
            "table {} has no column {column:?} (it has {}); add it to the table,{setting} or change the sink's `columns`",
            self.name,
            Vec::from_iter(found).join(", ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_added_column_loses_not_null_and_is_never_a_key() {
        let column = |sql_type: &str| WantedColumn { name: "c".into(), sql_type: Some(sql_type.into()), rounds: false };
        for (sql_type, nullable) in [
            ("bigint  NOT NULL", Some("bigint")),
            ("numeric(10, 2)not null", Some("numeric(10, 2)")),
            ("text[]not null", Some("text[]")),
            ("timestamp(3) with time zone null", Some("timestamp(3) with time zone")),
            ("public.key", Some("public.key")),
            ("not null", None),
        ] {
            assert_eq!(column(sql_type).nullable_type().as_deref(), nullable);
            assert!(!column(sql_type).is_key(), "{sql_type}");
        }
        for sql_type in ["bigint primary key", "varchar(9)UNIQUE", "int key", "bigserial", "int auto_increment"] {
            assert!(column(sql_type).is_key(), "{sql_type}");
        }
    }
}
