//! Encodes cells in PostgreSQL's binary COPY format, and reports values that do not fit their column.

use tenure_codec::record::{Cell, text::json};

use super::{
    kind::Kind,
    number::{numeric, single},
    timestamp::{date, timestamp},
};
use crate::convert::{self, boolean, digits, float, is_not, number::whole, shown, trimmed_text};

/// The header of a binary COPY stream.
pub(super) const HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
/// The trailer of a binary COPY stream.
pub(super) const TRAILER: &[u8] = &[0xff, 0xff];

/// Appends one row in binary format. `cell` returns the value of a column. On failure, leaves `out` unchanged and returns
/// the column's index and the error.
#[inline]
pub(super) fn binary_row<'a>(
    cell: impl Fn(usize) -> Cell<'a>,
    kinds: &[Kind],
    out: &mut Vec<u8>,
) -> Result<(), (usize, String)> {
    let start = out.len();
    out.extend_from_slice(&(kinds.len() as i16).to_be_bytes());
    for (column, kind) in kinds.iter().enumerate() {
        if push_cell(cell(column), *kind, out).is_none() {
            out.truncate(start);
            return Err((column, cell_error(cell(column), *kind)));
        }
    }
    Ok(())
}

/// Checks that a cell fits its column.
pub(super) fn check_cell(cell: Cell<'_>, kind: Kind) -> Result<(), String> {
    push_cell(cell, kind, &mut Vec::new()).ok_or_else(|| cell_error(cell, kind))
}

/// Appends a cell with its length. Returns `None` if the cell does not fit its column, and may then have appended a part.
#[inline(always)]
fn push_cell(cell: Cell<'_>, kind: Kind, out: &mut Vec<u8>) -> Option<()> {
    if matches!(cell, Cell::Null) {
        out.extend_from_slice(&(-1_i32).to_be_bytes());
        return Some(());
    }
    match kind {
        Kind::Bool => push_value(&[boolean(cell)?.into()], out),
        Kind::Int2 => push_value(&i16::try_from(whole(cell)?).ok()?.to_be_bytes(), out),
        Kind::Int4 => push_value(&i32::try_from(whole(cell)?).ok()?.to_be_bytes(), out),
        Kind::Int8 => push_value(&whole(cell)?.to_be_bytes(), out),
        Kind::Float4 => push_value(&single(float(cell)?)?.to_be_bytes(), out),
        Kind::Float8 => push_value(&float(cell)?.to_be_bytes(), out),
        Kind::Numeric => {
            let at = out.len();
            out.extend_from_slice(&[0; 4]);
            numeric(digits(cell)?, out)?;
            let length = (out.len() - at - 4) as i32;
            out[at..at + 4].copy_from_slice(&length.to_be_bytes());
        }
        Kind::Text { max } => {
            let text = convert::text(cell);
            (!has_nul(text) && max.is_none_or(|max| fits_length(text, max))).then_some(())?;
            push_value(text.as_bytes(), out);
        }
        Kind::Json => push_value(json(cell).as_bytes(), out),
        Kind::Jsonb => {
            // The binary `jsonb` format starts with its version number.
            let json = json(cell);
            out.extend_from_slice(&(json.len() as i32 + 1).to_be_bytes());
            out.push(1);
            out.extend_from_slice(json.as_bytes());
        }
        Kind::Timestamp | Kind::TimestampTz => {
            push_value(&timestamp(trimmed_text(cell)?, matches!(kind, Kind::TimestampTz))?.to_be_bytes(), out);
        }
        Kind::Date => push_value(&date(trimmed_text(cell)?)?.to_be_bytes(), out),
        Kind::Uuid => push_value(&uuid(trimmed_text(cell)?)?.to_be_bytes(), out),
    }
    Some(())
}

#[inline(always)]
fn push_value(value: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&(value.len() as i32).to_be_bytes());
    out.extend_from_slice(value);
}

#[inline(always)]
fn has_nul(text: &str) -> bool {
    // The library's search takes longer to start than a short text takes to check.
    if text.len() < 12 { text.bytes().any(|byte| byte == 0) } else { memchr::memchr(0, text.as_bytes()).is_some() }
}

/// True if the text has at most `max` characters before its trailing spaces. Every character takes at least one byte.
fn fits_length(text: &str, max: usize) -> bool {
    text.len() <= max || text.trim_end_matches(' ').chars().count() <= max
}

#[cold]
fn cell_error(cell: Cell<'_>, kind: Kind) -> String {
    match kind {
        Kind::Text { .. } if has_nul(convert::text(cell)) => {
            format!("{} contains a NUL character, which PostgreSQL cannot store in text", shown(cell))
        }
        Kind::Text { max: Some(max) } => format!("{} is longer than {max} characters", shown(cell)),
        _ => is_not(cell, &kind.expected()),
    }
}

pub(super) fn uuid(text: &str) -> Option<u128> {
    let digits: String = text.trim_matches(['{', '}']).chars().filter(|c| *c != '-').collect();
    let hex = digits.len() == 32 && digits.bytes().all(|b| b.is_ascii_hexdigit());
    if hex { u128::from_str_radix(&digits, 16).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn cell(cell: Cell<'_>, kind: Kind) -> Result<Vec<u8>, String> {
        let mut out = Vec::new();
        binary_row(|_| cell, &[kind], &mut out).map(|()| out.split_off(2)).map_err(|(_, error)| error)
    }

    fn text(t: &str) -> Cell<'_> {
        Cell::Text(t)
    }

    #[test]
    fn values_are_encoded_in_the_binary_format_of_their_column_type() {
        assert_eq!(cell(Cell::Number("7"), Kind::Int2).unwrap(), [0, 0, 0, 2, 0, 7]);
        assert_eq!(cell(Cell::Null, Kind::Int2).unwrap(), [255, 255, 255, 255]);
        assert_eq!(cell(text(" -1 "), Kind::Int4).unwrap(), [0, 0, 0, 4, 255, 255, 255, 255]);
        assert_eq!(cell(Cell::Number("3.0"), Kind::Int8).unwrap()[11], 3);
        assert_eq!(cell(Cell::Bool(true), Kind::Bool).unwrap(), [0, 0, 0, 1, 1]);
        assert_eq!(cell(Cell::Number("12"), Kind::Text { max: None }).unwrap(), [0, 0, 0, 2, b'1', b'2']);
        assert_eq!(cell(text("a"), Kind::Json).unwrap(), [0, 0, 0, 3, b'"', b'a', b'"']);
        assert_eq!(cell(Cell::Json("[]"), Kind::Jsonb).unwrap(), [0, 0, 0, 3, 1, b'[', b']']);
        let zero = "00000000-0000-0000-0000-000000000001";
        assert_eq!(cell(text(zero), Kind::Uuid).unwrap()[19], 1);
    }

    #[test]
    fn a_value_that_does_not_fit_its_column_is_quoted_in_the_error() {
        let error = |c: Cell<'_>, kind| cell(c, kind).unwrap_err();
        assert_eq!(error(Cell::Number("40000"), Kind::Int2), "40000 is not an integer from -32768 to 32767");
        assert_eq!(error(text("x"), Kind::Int8), "\"x\" is not a 64-bit integer");
        assert!(error(text(" "), Kind::Int8).ends_with("`empty_as_null: true` in the sink to store NULL instead"));
        assert_eq!(
            error(text("a\0b"), Kind::Text { max: None }),
            "\"a\\u0000b\" contains a NUL character, which PostgreSQL cannot store in text"
        );
        assert_eq!(error(text("äöü"), Kind::Text { max: Some(2) }), "\"äöü\" is longer than 2 characters");
        assert!(cell(text("äö   "), Kind::Text { max: Some(2) }).is_ok(), "the server truncates trailing spaces");
    }

    #[test]
    fn a_float_that_would_overflow_or_underflow_is_rejected() {
        let real = |r: &str| cell(Cell::Number(r), Kind::Float4);
        assert!(real("3.4e38").is_ok() && real("-0.0").is_ok() && real("1e-38").is_ok());
        assert_eq!(real("3.5e+38").unwrap_err(), "3.5e+38 is not a number in the range of a 32-bit float");
        assert!(real("1e-60").is_err());
        for (word, fits) in [("1e999", false), ("-1e-999", false), ("0e-999", true), ("-Infinity", true), ("nan", true)]
        {
            assert_eq!(cell(text(word), Kind::Float8).is_ok(), fits, "{word}");
            assert_eq!(cell(text(word), Kind::Float4).is_ok(), fits, "{word}");
        }
    }

    #[test]
    fn a_row_that_fails_to_encode_leaves_no_bytes_in_the_buffer() {
        let mut out = vec![9];
        let row = [Cell::Number("1"), text("x")];
        assert_eq!(binary_row(|column| row[column], &[Kind::Int8, Kind::Int8], &mut out).unwrap_err().0, 1);
        assert_eq!(out, [9]);
    }

    /// Generates a cell as a pair: an index that selects the `Cell` variant, and the cell's text.
    fn any_cell() -> impl Strategy<Value = (usize, String)> {
        prop_oneof![
            (0usize..3).prop_map(|kind| (kind, String::new())),
            any::<i64>().prop_map(|i| (3, i.to_string())),
            (-300i64..300).prop_map(|i| (3, i.to_string())),
            any::<f64>()
                .prop_filter("JSON numbers are finite", |real| real.is_finite())
                .prop_map(|r| (3, format!("{r:?}"))),
            "\\PC{0,9}|[-+0-9.eE ]{0,9}|[a\t\n\r\\\\]{0,9}".prop_map(|text| (4, text)),
            "\\PC{0,9}".prop_map(|text| (5, quoted(&text))),
        ]
    }

    fn made((kind, text): &(usize, String)) -> Cell<'_> {
        [Cell::Null, Cell::Bool(true), Cell::Bool(false), Cell::Number(text), Cell::Text(text), Cell::Json(text)][*kind]
    }

    fn quoted(text: &str) -> String {
        serde_json::Value::from(text).to_string()
    }

    fn any_kind() -> impl Strategy<Value = Kind> {
        use Kind::*;
        let text = Text { max: Some(4) };
        let all = vec![
            Bool,
            Int2,
            Int4,
            Int8,
            Float4,
            Float8,
            Numeric,
            Text { max: None },
            text,
            Json,
            Jsonb,
            Timestamp,
            TimestampTz,
            Date,
            Uuid,
        ];
        proptest::sample::select(all)
    }

    proptest! {
        #[test]
        fn every_encoded_value_has_the_correct_length_for_its_column_type(c in any_cell(), kind in any_kind()) {
            let c = made(&c);
            let Ok(bytes) = cell(c, kind) else {
                prop_assert!(c != Cell::Null, "NULL fits every column");
                return Ok(());
            };
            let length = i32::from_be_bytes(bytes[..4].try_into().unwrap());
            let value = &bytes[4..];
            prop_assert_eq!(length, if c == Cell::Null { -1 } else { value.len() as i32 });
            let wanted = match kind {
                Kind::Bool => Some(1),
                Kind::Int2 => Some(2),
                Kind::Int4 | Kind::Float4 | Kind::Date => Some(4),
                Kind::Int8 | Kind::Float8 | Kind::Timestamp | Kind::TimestampTz => Some(8),
                Kind::Uuid => Some(16),
                Kind::Numeric | Kind::Text { .. } | Kind::Json | Kind::Jsonb => None,
            };
            prop_assert!(length == -1 || wanted.is_none_or(|wanted| wanted == value.len()));
            let real = |text: &str| text.parse::<f64>().unwrap();
            match (kind, c) {
                (Kind::Int8, Cell::Number(n)) if !n.contains('.') && !n.contains('e') => {
                    prop_assert_eq!(value, n.parse::<i64>().unwrap().to_be_bytes());
                }
                (Kind::Float8, Cell::Number(n)) => prop_assert_eq!(value, real(n).to_be_bytes()),
                (Kind::Float4, Cell::Number(n)) => {
                    let stored = f32::from_be_bytes(value.try_into().unwrap());
                    prop_assert!(stored.is_finite() && (stored == 0.0) == (real(n) == 0.0), "{} became {}", n, stored);
                }
                (Kind::Text { .. }, Cell::Number(text) | Cell::Text(text)) => prop_assert_eq!(value, text.as_bytes()),
                _ => {}
            }
        }
    }
}
