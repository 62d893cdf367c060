//! Columns that convert a value of the record to a timestamp.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{LocalZone, TimeFormat};
use crate::flow::spec::{ProblemList, is_default};

/// A column that converts a Unix time, such as seconds or milliseconds since 1970, to a timestamp.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EpochColumn {
    /// A JSON pointer to the value, such as `/time_us`. The value is a number, or a string that contains a number. It
    /// may be negative, and may have a fraction or an exponent.
    pub at: String,
    /// The column's type if Tenure creates the table or adds the column. Default: `timestamptz` in PostgreSQL, `date`
    /// in MongoDB, and ISO 8601 text in SQLite.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
    /// The unit of the value. The time is rounded to microseconds. A record whose time is not in the years 1 to 9999 is
    /// rejected.
    pub epoch: EpochUnit,
    /// Whether to round a value that is more precise than the column, instead of rejecting the record. Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub round: bool,
}

/// The unit of a time that is counted from 1970-01-01 00:00 UTC.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub enum EpochUnit {
    /// Seconds, such as `1767625445`.
    #[serde(rename = "s")]
    Seconds,
    /// Milliseconds, such as `1767625445000`.
    #[serde(rename = "ms")]
    Milliseconds,
    /// Microseconds, such as `1767625445000000`.
    #[serde(rename = "us")]
    Microseconds,
    /// Nanoseconds, such as `1767625445000000000`.
    #[serde(rename = "ns")]
    Nanoseconds,
}

impl EpochUnit {
    /// All units, from the largest to the smallest.
    pub const ALL: [EpochUnit; 4] =
        [EpochUnit::Seconds, EpochUnit::Milliseconds, EpochUnit::Microseconds, EpochUnit::Nanoseconds];

    /// Returns the unit as it is written in a flow document.
    pub fn key(self) -> &'static str {
        match self {
            EpochUnit::Seconds => "s",
            EpochUnit::Milliseconds => "ms",
            EpochUnit::Microseconds => "us",
            EpochUnit::Nanoseconds => "ns",
        }
    }
}

/// A column that reads a timestamp in a given format or time zone.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FormatColumn {
    /// A JSON pointer to the value, such as `/time_utc`.
    pub at: String,
    /// A JSON pointer to the time of day, for a feed that sends the date and the time in separate fields. The values at
    /// `at` and `time_at` are joined with one space, and then read with `format`. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_at: Option<String>,
    /// The column's type if Tenure creates the table or adds the column. Default: `timestamptz` in PostgreSQL, `date`
    /// in MongoDB, and ISO 8601 text in SQLite.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub sql_type: Option<String>,
    /// The format of the value, in the style of `strftime`, such as `%Y/%m/%d %H:%M:%S%.f`. At most 128 bytes. A record
    /// whose value does not match is rejected. Default: ISO 8601.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<String>,
    /// The time zone of values that have no offset, such as `Europe/Berlin`. Default: UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Whether to round a value that is more precise than the column, instead of rejecting the record. Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub round: bool,
}

impl FormatColumn {
    pub(super) fn check(&self, path: &str, problems: &mut ProblemList) {
        let zone_path = format!("{path}.time_zone");
        if let Some(name) = self.time_zone.as_deref().filter(|name| LocalZone::named(name).is_none()) {
            let message = format!("{name:?} is not a known time zone; use a name such as Europe/Berlin or Asia/Tokyo");
            problems.add(&zone_path, message);
        }
        let Some(format) = &self.format else { return };
        match format.parse::<TimeFormat>() {
            Err(problem) => problems.add(format!("{path}.format"), problem.0),
            Ok(format) if self.time_at.is_some() && !format.has_time() => problems.add(
                format!("{path}.format"),
                "has no time of day; with `time_at`, the format must match the date, one space, and the time",
            ),
            Ok(format) if self.time_zone.is_some() && (format.has_offset() || !format.has_time()) => {
                problems.add(zone_path, "has no effect, because the format has an offset (%z) or no time of day")
            }
            Ok(_) => (),
        }
    }
}

/// Returns true if `sql_type` is one of the common numeric types, none of which can hold a timestamp.
pub(super) fn is_numeric(sql_type: &str) -> bool {
    const NUMERIC: [&str; 14] = [
        "bigint", "decimal", "double", "float", "float4", "float8", "int", "int2", "int4", "int8", "integer", "long",
        "numeric", "real",
    ];
    let name = sql_type.split([' ', '(']).next().unwrap_or_default();
    NUMERIC.iter().any(|numeric| numeric.eq_ignore_ascii_case(name))
}
