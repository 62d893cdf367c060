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

/// Appends one row in binary format. On failure, leaves `out` unchanged and returns the column's index and the error.
pub(super) fn binary_row<'a>(
    row: impl ExactSizeIterator<Item = Cell<'a>>,
    kinds: &[Kind],
    out: &mut Vec<u8>,
) -> Result<(), (usize, String)> {
    let start = out.len();
    out.extend_from_slice(&(row.len() as i16).to_be_bytes());
    for (i, (cell, kind)) in row.zip(kinds).enumerate() {
        if let Err(error) = binary_cell(cell, *kind, out) {
            out.truncate(start);
            return Err((i, error));
        }
    }
    Ok(())
}

pub(super) fn binary_cell(cell: Cell<'_>, kind: Kind, out: &mut Vec<u8>) -> Result<(), String> {
    let at = out.len();
    out.extend_from_slice(&(-1_i32).to_be_bytes());
    if cell == Cell::Null {
        return Ok(());
    }
    let fits = match kind {
        Kind::Bool => boolean(cell).map(|b| out.push(b.into())),
        Kind::Int2 => whole(cell).and_then(|i| i16::try_from(i).ok()).map(|i| out.extend_from_slice(&i.to_be_bytes())),
        Kind::Int4 => whole(cell).and_then(|i| i32::try_from(i).ok()).map(|i| out.extend_from_slice(&i.to_be_bytes())),
        Kind::Int8 => whole(cell).map(|i| out.extend_from_slice(&i.to_be_bytes())),
        Kind::Float4 => float(cell).and_then(single).map(|f| out.extend_from_slice(&f.to_be_bytes())),
        Kind::Float8 => float(cell).map(|f| out.extend_from_slice(&f.to_be_bytes())),
        Kind::Numeric => digits(cell).and_then(|text| numeric(text, out)),
        Kind::Text { max } => return text(cell, max, out).map(|()| write_length(out, at)),
        Kind::Json => {
            out.extend_from_slice(json(cell).as_bytes());
            Some(())
        }
        Kind::Jsonb => {
            // The binary `jsonb` format starts with its version number.
            out.push(1);
            out.extend_from_slice(json(cell).as_bytes());
            Some(())
        }
        Kind::Timestamp | Kind::TimestampTz => trimmed_text(cell)
            .and_then(|t| timestamp(t, kind == Kind::TimestampTz))
            .map(|t| out.extend_from_slice(&t.to_be_bytes())),
        Kind::Date => trimmed_text(cell).and_then(date).map(|d| out.extend_from_slice(&d.to_be_bytes())),
        Kind::Uuid => trimmed_text(cell).and_then(uuid).map(|u| out.extend_from_slice(&u.to_be_bytes())),
    };
    fits.map(|()| write_length(out, at)).ok_or_else(|| is_not(cell, &kind.expected()))
}

/// Fills in the length prefix of the cell that starts at `at`.
fn write_length(out: &mut [u8], at: usize) {
    let length = (out.len() - at - 4) as i32;
    out[at..at + 4].copy_from_slice(&length.to_be_bytes());
}

fn text(cell: Cell<'_>, max: Option<usize>, out: &mut Vec<u8>) -> Result<(), String> {
    let at = out.len();
    out.extend_from_slice(convert::text(cell).as_bytes());
    if memchr::memchr(0, &out[at..]).is_some() {
        return Err(format!("{} contains a NUL character, which PostgreSQL cannot store in text", shown(cell)));
    }
    let longest = max.unwrap_or(usize::MAX);
    // Counting characters is needed only if the string has more bytes than the limit, because every character takes at
    // least one byte.
    if out.len() - at > longest && String::from_utf8_lossy(&out[at..]).trim_end_matches(' ').chars().count() > longest {
        return Err(format!("{} is longer than {longest} characters", shown(cell)));
    }
    Ok(())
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
        binary_cell(cell, kind, &mut out).map(|()| out)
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
        assert_eq!(binary_row(row.into_iter(), &[Kind::Int8, Kind::Int8], &mut out).unwrap_err().0, 1);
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
