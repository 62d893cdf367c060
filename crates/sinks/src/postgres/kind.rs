//! PostgreSQL column types, which determine how values are encoded.

use crate::convert::round::Precision;

/// A type that Tenure encodes itself, so that invalid values are detected without involving the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Bool,
    Int2,
    Int4,
    Int8,
    Float4,
    Float8,
    /// `numeric`. All digits are sent, and the server applies the precision and scale.
    Numeric,
    /// A text type: `text`, `varchar(n)` or `char(n)`. `max` is the length limit n. Enums and `citext` also use this
    /// variant, because they are sent as text.
    Text {
        max: Option<usize>,
    },
    Json,
    Jsonb,
    Timestamp,
    TimestampTz,
    Date,
    Uuid,
}

/// The kind of value that a column accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ColumnKind {
    /// A single value.
    One(Kind),
    /// An array. `None` means that only the server can parse its elements.
    Array(Option<Kind>),
    /// A range or multirange of dates or times. The server parses the value, but Tenure first decides which number is
    /// the day and which is the month.
    TimeRange,
    /// A type that only the server can parse. The value is sent as text, and the server validates it.
    Any,
}

impl ColumnKind {
    /// Returns the precision to which Tenure must round a value. The server itself rounds all types but integers.
    pub(super) fn precision(self) -> Option<Precision> {
        matches!(self, ColumnKind::One(Kind::Int2 | Kind::Int4 | Kind::Int8)).then_some(Precision::Places(0))
    }

    /// Returns whether an empty string is a valid value of this type.
    pub(super) fn is_text(self) -> bool {
        matches!(self, ColumnKind::One(Kind::Text { .. } | Kind::Json | Kind::Jsonb))
    }
}

/// A column's type as the system catalog describes it. A domain is described by its base type.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct SqlType {
    pub(super) oid: u32,
    /// The type modifier: a length, or a precision and scale. -1 means none.
    pub(super) modifier: i32,
    /// The name of the type's binary input function (`typreceive`).
    pub(super) reader: String,
    /// For an array, the OID and the binary input function of its element type.
    pub(super) element: Option<(u32, String)>,
    /// Whether values may contain times, which the server parses in the session's time zone.
    pub(super) may_contain_time: bool,
}

impl SqlType {
    pub(super) fn takes(&self) -> ColumnKind {
        match &self.element {
            Some((oid, reader)) => ColumnKind::Array(Kind::of(*oid, self.modifier, reader)),
            // These are the OIDs of `tsrange`, `tstzrange`, `daterange` and their multiranges.
            None if matches!(self.oid, 3908 | 3910 | 3912 | 4533..=4535) => ColumnKind::TimeRange,
            None => Kind::of(self.oid, self.modifier, &self.reader).map_or(ColumnKind::Any, ColumnKind::One),
        }
    }
}

impl Kind {
    /// Returns the `Kind` for a PostgreSQL type. A built-in type is identified by its OID, which is the same in every
    /// database. Any other type is identified by its binary input function.
    pub(super) fn of(oid: u32, modifier: i32, reader: &str) -> Option<Kind> {
        // The modifier of a text type is its maximum length plus 4, or -1 if it has no limit.
        let max = usize::try_from(modifier - 4).ok();
        Some(match oid {
            16 => Kind::Bool,
            21 => Kind::Int2,
            23 => Kind::Int4,
            20 => Kind::Int8,
            700 => Kind::Float4,
            701 => Kind::Float8,
            1700 => Kind::Numeric,
            25 => Kind::Text { max: None },
            1042 | 1043 => Kind::Text { max },
            114 => Kind::Json,
            3802 => Kind::Jsonb,
            1082 => Kind::Date,
            1114 => Kind::Timestamp,
            1184 => Kind::TimestampTz,
            2950 => Kind::Uuid,
            _ if matches!(reader, "textrecv" | "enum_recv" | "citextrecv") => Kind::Text { max: None },
            _ => return None,
        })
    }

    /// Describes the values that this type accepts, for error messages.
    pub(super) fn expected(self) -> &'static str {
        match self {
            Kind::Bool => "a boolean",
            Kind::Int2 => "an integer from -32768 to 32767",
            Kind::Int4 => "a 32-bit integer",
            Kind::Int8 => "a 64-bit integer",
            Kind::Float4 => "a number in the range of a 32-bit float",
            Kind::Float8 => "a number in the range of a 64-bit float",
            Kind::Numeric => "a decimal number",
            Kind::Text { .. } => "text",
            Kind::Json | Kind::Jsonb => "JSON",
            Kind::Timestamp | Kind::TimestampTz => "a time such as 2026-01-31T12:00:00Z",
            Kind::Date => "a date such as 2026-01-31",
            Kind::Uuid => "a UUID",
        }
    }
}
