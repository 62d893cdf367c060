//! Checks a value against the type that a flow document declares for its column, without a database server.

use tenure_codec::record::Cell;

use super::{
    kind::{ColumnKind, Kind},
    text::text_cell,
};
use crate::{convert::is_null, invalid_row::InvalidRow};

/// Checks that a column of type `sql_type` accepts `cell`, as the sink does before it sends a row. Only the server can
/// check other types than the common built-in ones, so their values pass.
///
/// # Errors
/// Returns the reason why the sink would reject the row.
pub fn check_value(sql_type: &str, cell: Cell<'_>, empty_as_null: bool) -> Result<(), InvalidRow> {
    let (kind, sql_type) = (column_kind(sql_type), normalised(sql_type));
    if !is_null(cell, empty_as_null && !kind.is_text()) {
        text_cell(cell, kind).map(drop).map_err(InvalidRow)
    } else if sql_type.contains(" not null") || sql_type.contains(" primary key") {
        Err(InvalidRow("the value is missing, and the column does not allow NULL".to_owned()))
    } else {
        Ok(())
    }
}

fn normalised(sql_type: &str) -> String {
    sql_type.to_ascii_lowercase().split_whitespace().collect::<Vec<_>>().join(" ")
}

pub(super) fn column_kind(sql_type: &str) -> ColumnKind {
    let sql_type = normalised(sql_type);
    let length = sql_type.split(['(', ')']).nth(1).and_then(|length| length.trim().parse().ok());
    let kind = match sql_type.split([' ', '(', '[']).next().unwrap_or_default() {
        "bool" | "boolean" => Kind::Bool,
        "smallint" | "int2" => Kind::Int2,
        "int" | "integer" | "int4" => Kind::Int4,
        "bigint" | "int8" => Kind::Int8,
        "real" | "float4" => Kind::Float4,
        "double" | "float" | "float8" => Kind::Float8,
        "numeric" | "decimal" => Kind::Numeric,
        "text" | "varchar" | "char" | "character" => Kind::Text { max: length },
        "json" => Kind::Json,
        "jsonb" => Kind::Jsonb,
        "timestamp" if !sql_type.contains(" with time zone") => Kind::Timestamp,
        "timestamp" | "timestamptz" => Kind::TimestampTz,
        "date" => Kind::Date,
        "uuid" => Kind::Uuid,
        _ => return ColumnKind::Any,
    };
    if sql_type.contains('[') || sql_type.contains(" array") {
        ColumnKind::Array(Some(kind))
    } else {
        ColumnKind::One(kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_checked_against_the_declared_type() {
        for (sql_type, cell, fits) in [
            ("BIGINT primary key", Cell::Number("7"), true),
            ("bigint", Cell::Text("seven"), false),
            ("bigint", Cell::Null, true),
            ("bigint  not null", Cell::Null, false),
            ("varchar(2)", Cell::Text("abc"), false),
            ("integer[]", Cell::Json("[1,2]"), true),
            ("integer[]", Cell::Json("[\"x\"]"), false),
            ("public.mood", Cell::Text("anything"), true),
        ] {
            assert_eq!(check_value(sql_type, cell, false).is_ok(), fits, "{cell:?} as {sql_type}");
        }
        assert!(check_value("bigint", Cell::Text(""), false).is_err());
        assert!(check_value("bigint", Cell::Text(""), true).is_ok());
    }
}
