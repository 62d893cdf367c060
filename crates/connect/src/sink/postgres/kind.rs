//! What a column takes, and so in which form its values go there.

/// A type that Tenure itself writes, and what does not fit is found here, without asking the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Bool,
    Int2,
    Int4,
    Int8,
    Float4,
    Float8,
    /// With every digit that came; a precision and a scale are the server's to apply.
    Numeric,
    /// `text`, `varchar(n)` and `char(n)` with their n characters, and whatever is read as text: labels of an
    /// enum, `citext`.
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

/// What a column takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Takes {
    /// One value.
    One(Kind),
    /// An array of them; none means that only the server can read its elements.
    Array(Option<Kind>),
    /// A range of dates or times, or several. The server reads it, but not its days and months.
    TimeRange,
    /// Something that only the server can read. It gets the text, and judges it.
    Any,
}

impl Takes {
    /// True if an empty text is a value of its own here.
    pub(super) fn is_text(self) -> bool {
        matches!(self, Takes::One(Kind::Text { .. } | Kind::Json | Kind::Jsonb))
    }
}

/// A column's type as the catalog tells it. A domain is told as what it stands for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct SqlType {
    pub(super) oid: u32,
    /// A length, or a precision and a scale; -1 is none.
    pub(super) modifier: i32,
    /// The server's function that reads its binary form.
    pub(super) reader: String,
    /// Of an array: the type of its elements, and their reader.
    pub(super) element: Option<(u32, String)>,
    /// True if there may be times in it, which the server reads in the zone that it is set to.
    pub(super) tells_time: bool,
}

impl SqlType {
    pub(super) fn takes(&self) -> Takes {
        match &self.element {
            Some((oid, reader)) => Takes::Array(Kind::of(*oid, self.modifier, reader)),
            // tsrange, tstzrange, daterange, and their multiranges.
            None if matches!(self.oid, 3908 | 3910 | 3912 | 4533..=4535) => Takes::TimeRange,
            None => Kind::of(self.oid, self.modifier, &self.reader).map_or(Takes::Any, Takes::One),
        }
    }
}

impl Kind {
    /// The kind of a type: by its object id where that is the same in every database, else by who reads it.
    pub(super) fn of(oid: u32, modifier: i32, reader: &str) -> Option<Kind> {
        // The modifier of a text is its length plus 4; -1 is none.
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

    /// What it wants, for people.
    pub(super) fn wants(self) -> &'static str {
        match self {
            Kind::Bool => "a boolean",
            Kind::Int2 => "a whole number from -32768 to 32767",
            Kind::Int4 => "a whole number of 32 bits",
            Kind::Int8 => "a whole number of 64 bits",
            Kind::Float4 => "a number that 32 bits can hold",
            Kind::Float8 => "a number that 64 bits can hold",
            Kind::Numeric => "a decimal number",
            Kind::Text { .. } => "text",
            Kind::Json | Kind::Jsonb => "JSON",
            Kind::Timestamp | Kind::TimestampTz => "a time such as 2026-01-31T12:00:00Z",
            Kind::Date => "a date such as 2026-01-31",
            Kind::Uuid => "a UUID",
        }
    }
}
