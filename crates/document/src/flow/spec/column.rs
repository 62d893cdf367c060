//! The columns of a sink's table, and where each column gets its value.

mod arrival;
mod computed;
mod expression;
mod parse;
#[cfg(test)]
mod tests;
mod time;
mod time_format;
mod time_zone;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Document, ProblemList, RowField, is_default};

pub use self::{
    arrival::{HeaderColumn, MetaColumn, MetaName},
    computed::ComputedColumn,
    expression::Expression,
    time::{EpochColumn, EpochUnit, FormatColumn},
    time_format::{MAX_TIME_FORMAT_BYTES, TimeFormat, TimeMismatch},
    time_zone::LocalZone,
};

/// The default type of a column that holds a time. Every database sink accepts this name.
const TIME_TYPE: &str = "timestamptz";

/// The source of a column's value: a JSON pointer (`""` is the entire record), `{ at: POINTER, type: SQLTYPE }`,
/// `{ param: NAME }`, `{ meta: NAME }` or `{ header: NAME }`.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Column {
    /// A JSON pointer into the record, such as `/price`. If Tenure creates the table, the column is `text` in
    /// PostgreSQL and untyped in SQLite.
    At(String),
    /// A JSON pointer with a column type, a date order or the separators of a number.
    Typed(TypedColumn),
    /// A parameter of the flow, which has the same value in every row.
    Param(ParamColumn),
    /// A time that the record holds as a number, such as milliseconds since 1970.
    Epoch(Box<EpochColumn>),
    /// A time that the record holds as a local time, or in a format other than ISO 8601.
    Format(Box<FormatColumn>),
    /// The time at which the record arrived, or metadata of a broker's message, such as its topic.
    Meta(MetaColumn),
    /// A header of the message in which the record arrived.
    Header(HeaderColumn),
    /// The result of an expression over values of the record.
    Computed(Box<ComputedColumn>),
}

/// A column that stores a parameter of the flow, for example to tell feeds apart in a shared table.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ParamColumn {
    /// The name of an entry in the flow's `params`. The parameter must not be a secret.
    pub param: String,
    /// The column's SQL type if Tenure creates the table or adds the column, such as `bigint`. At most 63 characters.
    /// An existing column keeps its type. Default: `text` in PostgreSQL, and untyped in SQLite.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
}

/// A column that takes its value from the record, with a type, a date order or the separators of a number.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TypedColumn {
    /// A JSON pointer (RFC 6901) to the value, such as `/price`. `""` is the entire record. If the codec has `each`, a
    /// pointer that starts with `^` refers to the enclosing message, and one that starts with `../` to the enclosing
    /// element. `"{key}"` and `"{index}"` give the record's place in its object or array.
    pub at: String,
    /// The column's SQL type if Tenure creates the table or adds the column, such as `bigint`, `numeric(10,2)`,
    /// `timestamptz` or `text[]`. It may end with `not null`, `unique` or `primary key`, and has at most 63 characters.
    /// An existing column keeps its type. For MongoDB, use `string`, `long`, `double`, `decimal` or `date`. Default:
    /// `text` in PostgreSQL, and untyped in SQLite.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
    /// Whether the day or the month comes first in dates such as `05/01/2026`. The date is then stored in ISO 8601, and
    /// a date that does not exist is rejected. A date with dots is always read day first. Default: PostgreSQL reads an
    /// ambiguous date by its `DateStyle`, MongoDB rejects it, and SQLite stores the text unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub date_order: Option<DateOrder>,
    /// The decimal separator in the feed's numbers: `","` or `"."`. If `decimal` or `thousands` is set, text such as
    /// `1234,50` is converted to a number. If the text is not a valid number, the record is rejected. Default: `"."` if
    /// `thousands` is set. If neither is set, the text is not converted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decimal: Option<Box<str>>,
    /// The separator between groups of digits in the feed's numbers: `","`, `"."`, `" "` or `"'"`. It must differ from
    /// `decimal`. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub thousands: Option<Box<str>>,
    /// Whether to round a value that is more precise than the column, instead of rejecting the record. Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub round: bool,
}

impl TypedColumn {
    fn check(&self, path: &str, problems: &mut ProblemList) {
        let (decimal, thousands) = (self.decimal.as_deref().unwrap_or("."), self.thousands.as_deref());
        if !matches!(decimal, "," | ".") {
            problems.add(format!("{path}.decimal"), r#"must be "," or ".""#);
        }
        if !matches!(thousands, None | Some("," | "." | " " | "'")) {
            problems.add(format!("{path}.thousands"), r#"must be ",", ".", " " or "'""#);
        } else if thousands == Some(decimal) {
            let fix = r#"for 1.234,50, set `decimal: ","` and `thousands: "."`"#;
            problems.add(format!("{path}.thousands"), format!("is also the decimal separator; {fix}"));
        }
    }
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
    /// Returns how the setting at `path`, relative to a column, may be filled from a catalog's row.
    pub fn row_field(path: &[&str]) -> Option<RowField> {
        match path {
            [] | ["at" | "time_at"] | ["with", _] => Some(RowField::TEXT),
            ["date_order"] => Some(RowField::Plain("dmy")),
            ["decimal"] => Some(RowField::Plain(",")),
            ["thousands"] => Some(RowField::Plain(" ")),
            ["epoch"] => Some(RowField::Plain("s")),
            ["format"] => Some(RowField::Plain("%F %T")),
            ["time_zone"] => Some(RowField::Plain("UTC")),
            _ => None,
        }
    }

    /// Validates the source of the column's value. The sink validates the column's name and type.
    pub(super) fn check(&self, document: &Document, path: &str, problems: &mut ProblemList) {
        self.pointer().into_iter().for_each(|place| document.codec.check_place(path, place, problems));
        if let Some(place) = self.time_pointer() {
            document.codec.check_place(&format!("{path}.time_at"), place, problems);
        }
        match self {
            Column::Format(column) => column.check(path, problems),
            Column::Header(column) => column.check(document, path, problems),
            Column::Meta(column) => column.check(document, path, problems),
            Column::Typed(column) => column.check(path, problems),
            Column::Computed(column) => column.check(document, path, problems),
            Column::At(_) | Column::Param(_) | Column::Epoch(_) => (),
        }
        if self.is_time() && self.sql_type().is_some_and(time::is_numeric) {
            let message = "is a numeric type, but this column holds a timestamp; remove `type`, or use timestamptz";
            problems.add(format!("{path}.type"), message);
        }
        match self.param().map(|name| (name, document.params.get(name))) {
            Some((name, None)) => problems.add(path, format!("there is no parameter {name}; add it under params")),
            Some((name, Some(param))) if param.items().is_some() => {
                problems.add(path, format!("the parameter {name} is a list; store a field of the record instead"))
            }
            Some((name, Some(param))) if param.time().is_some() => {
                problems.add(path, format!("the parameter {name} is a time; use `{{ meta: received_at }}` instead"))
            }
            Some((name, Some(param))) if param.plain().is_none() => {
                problems.add(path, format!("the parameter {name} is a secret, and cannot be stored in a column"))
            }
            Some((_, Some(_))) | None => (),
        }
    }

    /// Returns the JSON pointer, if the value comes from the record.
    pub fn pointer(&self) -> Option<&str> {
        match self {
            Column::At(at) | Column::Typed(TypedColumn { at, .. }) => Some(at),
            Column::Epoch(column) => Some(&column.at),
            Column::Format(column) => Some(&column.at),
            Column::Computed(column) => Some(&column.at),
            Column::Param(_) | Column::Meta(_) | Column::Header(_) => None,
        }
    }

    pub(super) fn pointer_mut(&mut self) -> Option<&mut String> {
        match self {
            Column::At(at) | Column::Typed(TypedColumn { at, .. }) => Some(at),
            Column::Epoch(column) => Some(&mut column.at),
            Column::Format(column) => Some(&mut column.at),
            Column::Computed(column) => Some(&mut column.at),
            Column::Param(_) | Column::Meta(_) | Column::Header(_) => None,
        }
    }

    /// Returns the JSON pointer to the time of day, if the record has it in a separate field.
    fn time_pointer(&self) -> Option<&str> {
        if let Column::Format(column) = self { column.time_at.as_deref() } else { None }
    }

    /// Returns the pointers that the column reads besides `at`.
    pub fn further_pointers(&self) -> impl Iterator<Item = &str> {
        let named = self.computed().into_iter().flat_map(|column| column.with.values());
        self.time_pointer().into_iter().chain(named.map(String::as_str))
    }

    /// Returns the settings of a column that has an expression.
    pub fn computed(&self) -> Option<&ComputedColumn> {
        if let Column::Computed(column) = self { Some(column) } else { None }
    }

    /// Returns the JSON pointer, unless the column stores a converted or computed value in place of the one that it
    /// points to.
    pub fn verbatim_pointer(&self) -> Option<&str> {
        let is_converted = self.is_time() || self.number_separators().is_some() || self.rounds();
        self.pointer().filter(|_| !is_converted && self.computed().is_none())
    }

    /// Returns the header's name as it is written in the document, if the value comes from a header.
    pub fn header(&self) -> Option<&str> {
        if let Column::Header(column) = self { Some(&column.header) } else { None }
    }

    /// True if the codec produces a timestamp for this column.
    pub fn is_time(&self) -> bool {
        match self {
            Column::Epoch(_) | Column::Format(_) => true,
            Column::Meta(column) => column.meta.is_time(),
            Column::Computed(column) => column.epoch.is_some(),
            Column::At(_) | Column::Typed(_) | Column::Param(_) | Column::Header(_) => false,
        }
    }

    /// True if the column's format has no year, so that its value depends on the time of arrival.
    pub fn lacks_year(&self) -> bool {
        matches!(self, Column::Format(column) if column.format.as_deref().is_some_and(TimeFormat::lacks_year))
    }

    /// Returns the parameter's name, if the value comes from a parameter.
    pub fn param(&self) -> Option<&str> {
        if let Column::Param(column) = self { Some(&column.param) } else { None }
    }

    /// Returns the order of day and month, if one was given.
    pub fn date_order(&self) -> Option<DateOrder> {
        if let Column::Typed(column) = self { column.date_order } else { None }
    }

    /// Returns the decimal separator and the separator of thousands, if the column converts texts to numbers.
    pub fn number_separators(&self) -> Option<(char, Option<char>)> {
        let Column::Typed(column) = self else { return None };
        let [decimal, thousands] = [&column.decimal, &column.thousands].map(|text| text.as_deref()?.chars().next());
        decimal.or(thousands).map(|_| (decimal.unwrap_or('.'), thousands))
    }

    /// True if the column has `round: true`.
    pub fn rounds(&self) -> bool {
        match self {
            Column::Typed(column) => column.round,
            Column::Epoch(column) => column.round,
            Column::Format(column) => column.round,
            Column::Meta(column) => column.round,
            Column::Computed(column) => column.round,
            Column::At(_) | Column::Param(_) | Column::Header(_) => false,
        }
    }

    /// True if the column's `type` has this keyword, in any letter case.
    pub fn type_has_word(&self, keyword: &str) -> bool {
        self.sql_type().unwrap_or_default().split([' ', ')', ']']).any(|word| word.eq_ignore_ascii_case(keyword))
    }

    /// Returns the SQL type, if one was given or the column has a default type.
    pub fn sql_type(&self) -> Option<&str> {
        let given = match self {
            Column::At(_) => None,
            Column::Typed(c) => c.sql_type.as_deref(),
            Column::Param(c) => c.sql_type.as_deref(),
            Column::Epoch(c) => c.sql_type.as_deref(),
            Column::Format(c) => c.sql_type.as_deref(),
            Column::Meta(c) => c.sql_type.as_deref().or(c.meta.is_number().then_some("bigint")),
            Column::Header(c) => c.sql_type.as_deref(),
            Column::Computed(c) => c.sql_type.as_deref(),
        };
        given.or(self.is_time().then_some(TIME_TYPE))
    }
}
