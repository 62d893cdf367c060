//! Reads a column's type, as the server reports it or as a flow document declares it.

use crate::convert::round::Precision;

/// The values that a column can store unchanged.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum Kind {
    /// The server shows `boolean` as `tinyint(1)`.
    Integer {
        min: i128,
        max: i128,
        is_boolean: bool,
    },
    Decimal {
        precision: u8,
        scale: u8,
    },
    /// `digits` are the precision and scale of a type such as `float(7,2)`.
    Float {
        is_single: bool,
        digits: Option<(u8, u8)>,
    },
    /// A string of up to `max` characters. `char` pads its values, and returns them without trailing spaces.
    Characters {
        max: usize,
        is_padded: bool,
    },
    /// A string of up to `max` bytes. `binary` pads its values with NUL bytes.
    Bytes {
        max: usize,
        is_padded: bool,
    },
    /// An `enum` or a `set`.
    Members {
        members: Vec<String>,
        is_set: bool,
        /// Whether the column's collation distinguishes four-byte characters, such as emoji, from each other.
        distinguishes_emoji: bool,
    },
    Json(JsonNumbers),
    Date,
    DateTime {
        places: usize,
    },
    Time {
        places: usize,
    },
    /// A type whose values only the server can check.
    Other,
}

/// What a server's `json` type does with a number that is not a 64-bit integer.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum JsonNumbers {
    /// MariaDB keeps the text.
    Text,
    /// Recent releases of MySQL keep the nearest `double`.
    Nearest,
    /// MySQL 8 can miss the nearest `double` if the number has many digits or a large exponent.
    Approximate,
}

/// Returns the type with which Tenure creates a column. It translates the names that documents share between sinks,
/// and replaces the defaults that would leave no room for fractions.
pub(super) fn declared(sql_type: Option<&str>) -> String {
    let text = Vec::from_iter(sql_type.unwrap_or("longtext").split_whitespace()).join(" ").to_ascii_lowercase();
    let (name, rest) = text.split_at(text.find([' ', '(']).unwrap_or(text.len()));
    let name = match (name, rest.trim_start().starts_with('(')) {
        ("timestamptz" | "datetime", false) => "datetime(6)",
        ("timestamptz", true) => "datetime",
        ("timestamp", false) => "timestamp(6)",
        ("time", false) => "time(6)",
        ("numeric" | "decimal", false) => "decimal(65,30)",
        ("jsonb", _) => "json",
        ("uuid", _) => "char(36)",
        _ => name,
    };
    // On some servers, a `timestamp` would otherwise be NOT NULL, and change with every update of its row.
    let is_plain_timestamp = name.starts_with("timestamp") && !rest.contains(char::is_alphabetic);
    format!("{name}{rest}{}", if is_plain_timestamp { " null" } else { "" })
}

impl Kind {
    pub(super) fn parse(text: &str) -> Kind {
        let list = text.split_once('(').and_then(|(_, rest)| rest.rsplit_once(')')).map_or("", |(list, _)| list);
        let text = text.to_ascii_lowercase();
        let mut numbers = list.split(',').map(|number| number.trim().parse::<usize>().ok());
        let (first, second) = (numbers.next().flatten(), numbers.next().flatten());
        let name = text.split([' ', '(']).next().unwrap_or_default();
        let is_boolean = matches!((name, first), ("bool" | "boolean" | "bit", None) | ("tinyint" | "bit", Some(1)));
        let unsigned = |bits: usize| Kind::Integer { min: 0, max: (1 << bits.min(64)) - 1, is_boolean };
        let integer = |bits: usize| {
            let half = 1 << (bits - 1);
            if text.contains(" unsigned") {
                unsigned(bits)
            } else {
                Kind::Integer { min: -half, max: half - 1, is_boolean }
            }
        };
        let bytes = |max: u32| Kind::Bytes { max: max as usize, is_padded: false };
        let digits = first.zip(second).map(|(precision, scale)| (precision as u8, scale as u8));
        match name {
            "tinyint" | "bool" | "boolean" => integer(8),
            "smallint" | "int2" => integer(16),
            "mediumint" => integer(24),
            "int" | "integer" | "int4" => integer(32),
            "bigint" | "int8" => integer(64),
            "bit" => unsigned(first.unwrap_or(1)),
            "year" => Kind::Integer { min: 1901, max: 2155, is_boolean },
            "decimal" | "numeric" => {
                Kind::Decimal { precision: first.unwrap_or(10) as u8, scale: second.unwrap_or(0) as u8 }
            }
            "float" | "float4" => {
                Kind::Float { is_single: digits.is_some() || first.is_none_or(|bits| bits <= 24), digits }
            }
            "double" | "real" | "float8" => Kind::Float { is_single: false, digits },
            "char" | "varchar" => Kind::Characters { max: first.unwrap_or(1), is_padded: name == "char" },
            "binary" | "varbinary" => Kind::Bytes { max: first.unwrap_or(1), is_padded: name == "binary" },
            "tinytext" | "tinyblob" => bytes(0xff),
            "text" | "blob" => bytes(0xffff),
            "mediumtext" | "mediumblob" => bytes(0xff_ffff),
            "longtext" | "longblob" => bytes(u32::MAX),
            "enum" | "set" => {
                let quoted = list.strip_prefix('\'').and_then(|list| list.strip_suffix('\'')).unwrap_or_default();
                let members =
                    quoted.split("','").map(|member| member.replace("''", "'").replace(r"\\", r"\")).collect();
                Kind::Members { members, is_set: name == "set", distinguishes_emoji: false }
            }
            "json" => Kind::Json(JsonNumbers::Nearest),
            "date" => Kind::Date,
            "datetime" | "timestamp" => Kind::DateTime { places: first.unwrap_or(0) },
            "time" => Kind::Time { places: first.unwrap_or(0) },
            _ => Kind::Other,
        }
    }

    /// Returns the precision to which `round: true` rounds a value.
    pub(super) fn precision(&self) -> Option<Precision> {
        Some(match *self {
            Kind::Integer { .. } => Precision::Places(0),
            Kind::Decimal { scale, .. } | Kind::Float { digits: Some((_, scale)), .. } => Precision::Places(scale),
            Kind::Float { is_single: true, .. } => Precision::Single,
            Kind::Float { is_single: false, .. } => Precision::Double,
            Kind::Date => Precision::Day,
            Kind::DateTime { places } => Precision::SecondPlaces(places as u8),
            Kind::Time { places } => Precision::ClockPlaces(places as u8),
            _ => return None,
        })
    }

    /// True if an empty string is a value of this type, so that `empty_as_null` does not apply.
    pub(super) fn is_text(&self) -> bool {
        matches!(self, Kind::Characters { .. } | Kind::Bytes { .. } | Kind::Json(_))
    }
}
