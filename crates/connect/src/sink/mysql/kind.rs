//! Reads a column's type, as the server reports it or as a flow document declares it.

/// The values that a column can store unchanged.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum Kind {
    Integer {
        min: i128,
        max: i128,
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
    },
    /// MySQL parses JSON into a binary format, and MariaDB keeps the text.
    Json {
        is_parsed: bool,
    },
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
    format!("{name}{rest}")
}

impl Kind {
    pub(super) fn parse(text: &str) -> Kind {
        let list = text.split_once('(').and_then(|(_, rest)| rest.rsplit_once(')')).map_or("", |(list, _)| list);
        let text = text.to_ascii_lowercase();
        let mut numbers = list.split(',').map(|number| number.trim().parse::<usize>().ok());
        let (first, second) = (numbers.next().flatten(), numbers.next().flatten());
        let unsigned = |bits: usize| Kind::Integer { min: 0, max: (1 << bits.min(64)) - 1 };
        let integer = |bits: usize| {
            let half = 1 << (bits - 1);
            if text.contains(" unsigned") { unsigned(bits) } else { Kind::Integer { min: -half, max: half - 1 } }
        };
        let bytes = |max: u32| Kind::Bytes { max: max as usize, is_padded: false };
        let digits = first.zip(second).map(|(precision, scale)| (precision as u8, scale as u8));
        match text.split([' ', '(']).next().unwrap_or_default() {
            "tinyint" | "bool" | "boolean" => integer(8),
            "smallint" | "int2" => integer(16),
            "mediumint" => integer(24),
            "int" | "integer" | "int4" => integer(32),
            "bigint" | "int8" => integer(64),
            "bit" => unsigned(first.unwrap_or(1)),
            "year" => Kind::Integer { min: 1901, max: 2155 },
            "decimal" | "numeric" => {
                Kind::Decimal { precision: first.unwrap_or(10) as u8, scale: second.unwrap_or(0) as u8 }
            }
            "float" | "float4" => {
                Kind::Float { is_single: digits.is_some() || first.is_none_or(|bits| bits <= 24), digits }
            }
            "double" | "real" | "float8" => Kind::Float { is_single: false, digits },
            name @ ("char" | "varchar") => Kind::Characters { max: first.unwrap_or(1), is_padded: name == "char" },
            name @ ("binary" | "varbinary") => Kind::Bytes { max: first.unwrap_or(1), is_padded: name == "binary" },
            "tinytext" | "tinyblob" => bytes(0xff),
            "text" | "blob" => bytes(0xffff),
            "mediumtext" | "mediumblob" => bytes(0xff_ffff),
            "longtext" | "longblob" => bytes(u32::MAX),
            name @ ("enum" | "set") => {
                let quoted = list.strip_prefix('\'').and_then(|list| list.strip_suffix('\'')).unwrap_or_default();
                let members =
                    quoted.split("','").map(|member| member.replace("''", "'").replace(r"\\", r"\")).collect();
                Kind::Members { members, is_set: name == "set" }
            }
            "json" => Kind::Json { is_parsed: true },
            "date" => Kind::Date,
            "datetime" | "timestamp" => Kind::DateTime { places: first.unwrap_or(0) },
            "time" => Kind::Time { places: first.unwrap_or(0) },
            _ => Kind::Other,
        }
    }

    /// True if an empty string is a value of this type, so that `empty_as_null` does not apply.
    pub(super) fn is_text(&self) -> bool {
        matches!(self, Kind::Characters { .. } | Kind::Bytes { .. } | Kind::Json { .. })
    }
}
