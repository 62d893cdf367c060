//! The columns of a sink's table, and where each column gets its value.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Additions, Document, ProblemList, RowField, Text};
use crate::version::Release;

/// The source of a column's value: a JSON pointer (`""` is the entire record), `{ at: POINTER, type: SQLTYPE }`, or `{
/// param: NAME }`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Column {
    /// A JSON pointer into the record, such as `/price`. If Tenure creates the table, the column is `text` in
    /// PostgreSQL and untyped in SQLite.
    At(String),
    /// A JSON pointer with a column type or a date order.
    Typed(TypedColumn),
    /// A parameter of the flow, which has the same value in every row.
    Param(ParamColumn),
}

/// A column that stores a parameter of the flow, for example to tell feeds apart in a shared table.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ParamColumn {
    /// The name of an entry in the flow's `params`. The parameter must not be a secret.
    pub param: String,
    /// The column's SQL type if Tenure creates the table, such as `bigint`. At most 63 characters. An existing table
    /// keeps its types. Default: `text` in PostgreSQL, and untyped in SQLite.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
}

/// A column that takes its value from the record, with a type or a date order.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TypedColumn {
    /// A JSON pointer (RFC 6901) to the value, such as `/price`. `""` is the entire record. If the codec has `each`, a
    /// pointer that starts with `^` refers to the enclosing message.
    pub at: String,
    /// The column's SQL type if Tenure creates the table, such as `bigint`, `numeric(10,2)`, `timestamptz` or `text[]`.
    /// It may end with `not null`, `unique` or `primary key`, and has at most 63 characters. An existing table keeps
    /// its types. For MongoDB, use `string`, `long`, `double`, `decimal` or `date`. Default: `text` in PostgreSQL, and
    /// untyped in SQLite.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
    /// Whether the day or the month comes first in dates such as `05/01/2026`. The date is then stored in ISO 8601, and
    /// a date that does not exist is rejected. A date with dots is always read day first. Default: PostgreSQL reads an
    /// ambiguous date by its `DateStyle`, MongoDB rejects it, and SQLite stores the text unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub date_order: Option<DateOrder>,
}

/// The order of day, month and year in a feed's dates.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DateOrder {
    /// Day first: `05/01/2026` is 5 January.
    Dmy,
    /// Month first: `05/01/2026` is 1 May.
    Mdy,
}

impl Column {
    /// The settings of columns that earlier releases cannot read.
    pub(crate) const ADDED: Additions = &[
        ("sink.postgres.columns.*.param", Release(0, 2, 0)),
        ("sink.sqlite.columns.*.param", Release(0, 2, 0)),
        ("sink.*.columns.*.type.~.", Release(0, 3, 0)),
        ("sink.*.columns.*.type.~-", Release(0, 3, 0)),
        ("sink.*.columns.*.type.~[", Release(0, 3, 0)),
        ("sink.mongodb.fields.*.date_order", Release(0, 3, 0)),
        ("sink.postgres.columns.*.date_order", Release(0, 3, 0)),
        ("sink.sqlite.columns.*.date_order", Release(0, 3, 0)),
    ];

    /// Returns how the setting at `path`, relative to a column, may be filled from a catalog's row.
    pub fn row_field(path: &[&str]) -> Option<RowField> {
        match path {
            [] | ["at"] => Some(RowField::TEXT),
            ["date_order"] => Some(RowField::Plain("dmy")),
            _ => None,
        }
    }

    /// Validates the source of the column's value. The sink validates the column's name and type.
    pub(super) fn check(&self, document: &Document, path: &str, problems: &mut ProblemList) {
        self.pointer().into_iter().for_each(|place| document.codec.check_place(path, place, problems));
        match self.param().map(|name| (name, document.params.get(name))) {
            Some((name, None)) => problems.add(path, format!("there is no parameter {name}; add it under params")),
            Some((name, Some(Text::Secret(_)))) => {
                problems.add(path, format!("the parameter {name} is a secret, and cannot be stored in a column"))
            }
            Some((_, Some(_))) | None => (),
        }
    }

    /// Returns the JSON pointer, if the value comes from the record.
    pub fn pointer(&self) -> Option<&str> {
        match self {
            Column::At(at) | Column::Typed(TypedColumn { at, .. }) => Some(at),
            Column::Param(_) => None,
        }
    }

    /// Returns the parameter's name, if the value comes from a parameter.
    pub fn param(&self) -> Option<&str> {
        if let Column::Param(column) = self { Some(&column.param) } else { None }
    }

    /// Returns the order of day and month, if one was given.
    pub fn date_order(&self) -> Option<DateOrder> {
        if let Column::Typed(column) = self { column.date_order } else { None }
    }

    /// Returns the SQL type, if one was given.
    pub fn sql_type(&self) -> Option<&str> {
        match self {
            Column::At(_) => None,
            Column::Typed(c) => c.sql_type.as_deref(),
            Column::Param(c) => c.sql_type.as_deref(),
        }
    }
}
