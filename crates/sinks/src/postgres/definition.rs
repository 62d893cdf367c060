//! A table as a flow declares it, and its columns as the database describes them.

use std::sync::Arc;

use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{CommitLayout, Postgres},
};
use tenure_postgres::error::error_message;
use tokio_postgres::types::Type;

use super::{
    kind::{ColumnKind, SqlType},
    sql::quoted,
};
use crate::wanted_table::{SqlDialect, WantedTable};

pub(super) static DIALECT: SqlDialect = SqlDialect {
    quote: quoted,
    column_type: |sql_type| sql_type.unwrap_or("text").to_owned(),
    key_text_type: |_| None,
    record_type: Some("json"),
    ignores_case: false,
    add_column: "ADD COLUMN IF NOT EXISTS",
};

/// The table and columns that a flow's document asks for.
#[derive(Debug)]
pub(super) struct TableSpec {
    /// The table, its columns and the write options. Used in messages and as a cache key.
    pub(super) key: Arc<str>,
    pub(super) name: Box<str>,
    /// The scope of the flow's position: the table that the flow writes to, and the record field that positions are
    /// read from. See [`tenure_connector::sink::position_scope`].
    pub(super) about: Box<str>,
    pub(super) quoted: String,
    pub(super) columns: Vec<Box<str>>,
    pub(super) create: String,
    pub(super) empty_as_null: bool,
    pub(super) table: WantedTable,
    pub(super) commits: CommitLayout,
    pub(super) has_linger: bool,
}

impl TableSpec {
    pub(super) fn of(sink: &Postgres, about: Box<str>) -> TableSpec {
        let quoted = sink.table.split('.').map(quoted).collect::<Vec<_>>().join(".");
        let table = WantedTable::of(sink, &DIALECT);
        let columns = table.column_names();
        let options = match (sink.on_conflict, sink.empty_as_null) {
            (None, false) => String::new(),
            (on_conflict, empty_as_null) => format!(" {on_conflict:?} {empty_as_null}"),
        };
        TableSpec {
            key: format!("{}({}){options}{}", sink.table, columns.join(", "), table.options()).into(),
            name: sink.table.as_str().into(),
            about,
            create: format!("CREATE TABLE IF NOT EXISTS {quoted} ({})", table.definitions()),
            quoted,
            columns,
            empty_as_null: sink.empty_as_null,
            table,
            commits: sink.commits,
            has_linger: sink.linger.is_some(),
        }
    }

    /// Returns a text that is equal for two values only if all their fields are equal.
    pub(super) fn identity(&self) -> String {
        let options = (self.table.adds_columns, self.commits, self.has_linger);
        format!("{}\n{}\n{}\n{options:?}", self.key, self.create, self.about)
    }
}

pub(super) struct Column {
    pub(super) name: String,
    /// The column's type, for use in SQL casts. `cast` omits the length and precision, and `exact` includes them.
    pub(super) cast: String,
    pub(super) exact: String,
    pub(super) of: SqlType,
    /// Whether a cast from text to the column's type simply parses the text. It does not if the role may not use the
    /// type's schema, or if a user has defined a function for that cast.
    pub(super) has_plain_cast: bool,
    /// Whether the type or its element type is a domain.
    pub(super) has_domain: bool,
    /// Whether the type itself is a domain.
    pub(super) is_domain: bool,
    /// The name of the column's collation, if different texts can be equal in it.
    pub(super) loose_collation: Option<String>,
    /// The expression for the default of the column or its domain, unless the role lacks a privilege for it.
    pub(super) default: Option<String>,
}

impl Column {
    /// Returns whether a cast from text gives the same value as `COPY`. A cast to a domain silently truncates a value
    /// that is too long, and a cast parses a value without the column's modifier. Neither matters if Tenure has parsed
    /// and validated the value itself.
    pub(super) fn casts_like_copy(&self) -> bool {
        self.has_plain_cast && (self.is_validated() || !self.has_domain && self.of.modifier == -1)
    }

    /// Returns an expression for `text` that is equal to another one if the column would treat their values as equal.
    pub(super) fn comparable(&self, text: &str) -> String {
        let collation = self.loose_collation.as_ref().map(|name| format!(" COLLATE {name}"));
        self.convert(text, &self.exact) + &collation.unwrap_or_default()
    }

    fn is_validated(&self) -> bool {
        matches!(self.of.takes(), ColumnKind::One(_))
    }

    /// Returns an SQL expression that converts the SQL expression `text` to the type `cast`, which is one of this
    /// column's type names.
    pub(super) fn convert(&self, text: &str, cast: &str) -> String {
        // A cast to a domain would truncate a value that is too long. The element of an array is parsed by the domain's
        // input function, which raises an error instead.
        if self.is_domain && !self.is_validated() {
            return format!("(ARRAY[{text}]::text::{cast}[])[1]");
        }
        // The meaning of an interval's text depends on the modifier: `5` is five days in an `interval day`. A cast would
        // read it as five seconds, and then truncate it to zero days.
        let (interval, modifier) = (Type::INTERVAL.oid(), self.of.modifier);
        match self.of.element.as_ref().map(|(oid, _)| *oid) {
            _ if modifier == -1 => format!("{text}::{cast}"),
            None if self.of.oid == interval => format!("interval_in({text}::cstring, 0, {modifier})::{cast}"),
            Some(oid) if oid == interval => format!("array_in({text}::cstring, {interval}, {modifier})::text::{cast}"),
            _ => format!("{text}::{cast}"),
        }
    }
}

pub(super) fn table_error(wanted: &TableSpec, error: &tokio_postgres::Error) -> Option<Reason> {
    error.as_db_error()?;
    Some(Reason::new(Code::SinkRefuses, format!("postgres table {}: {}", wanted.name, error_message(error))))
}
