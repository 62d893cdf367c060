//! Converts cells to BSON values. Numbers keep all their digits unless the flow specifies the type `double`. Field
//! names are never interpreted as operators.

use indexmap::IndexMap;
use mongodb::bson::{DateTime, RawBson, RawDocumentBuf, raw::CStr};
use serde::Deserialize;
use serde_json::value::RawValue;
use tenure_codec::{
    decoder::compare_numbers,
    record::{Cell, text::json},
    timestamp::{DAY_MICROS, EPOCH_DAYS},
};
use tenure_document::flow::spec::{Column, FieldType};

use crate::convert::{
    number::whole,
    round::{Precision, with_rounded},
    time::instant,
};

/// The range of integers that are accepted as milliseconds since 1970: the years 1973 to 5138. Timestamps in seconds or
/// microseconds fall outside it, so they cannot be misread.
const MILLISECONDS: std::ops::Range<i64> = 100_000_000_000..100_000_000_000_000;

/// How the cells of one mapped field are converted.
#[derive(Clone, Copy)]
pub(super) struct FieldRule {
    wanted: Option<FieldType>,
    precision: Option<Precision>,
}

impl FieldRule {
    pub(super) fn of(field: &Column) -> FieldRule {
        let wanted = field.sql_type().and_then(FieldType::named);
        let rounds = field.rounds() && wanted == Some(FieldType::Long);
        FieldRule { wanted, precision: rounds.then_some(Precision::Places(0)) }
    }

    pub(super) fn value(self, cell: Cell<'_>) -> Result<RawBson, String> {
        with_rounded(cell, self.precision, |cell| value(cell, self.wanted))
    }
}

/// Converts the cell to the `wanted` type or, if there is none, to the BSON type that matches its JSON type.
pub(super) fn value(cell: Cell<'_>, wanted: Option<FieldType>) -> Result<RawBson, String> {
    match (cell, wanted) {
        (Cell::Null, _) => Ok(RawBson::Null),
        (Cell::Text(text), None) => Ok(text.into()),
        (Cell::Text(text), Some(wanted)) => typed(text, wanted),
        (cell, None) => of_json(json(cell).trim()),
        (cell, Some(wanted)) => typed(&json(cell), wanted),
    }
}

pub(super) fn key(name: &str) -> Result<&CStr, String> {
    name.try_into().map_err(|_| format!("the field name {name:?} contains a NUL character"))
}

fn typed(text: &str, wanted: FieldType) -> Result<RawBson, String> {
    let (bare, cell) = (text.trim(), Cell::Text(text));
    let (value, kind) = match wanted {
        FieldType::String => return Ok(text.into()),
        _ if bare.is_empty() => return Ok(RawBson::Null),
        FieldType::Long => (whole(cell).map(RawBson::Int64), "64-bit integer"),
        FieldType::Double => (bare.parse().ok().filter(|it: &f64| it.is_finite()).map(RawBson::Double), "number"),
        FieldType::Decimal => (decimal(bare), "number of up to 34 digits"),
        FieldType::Date => {
            let millis = whole(cell)
                .filter(|it| MILLISECONDS.contains(it))
                .or_else(|| Some((instant(cell, true).ok()? + EPOCH_DAYS * DAY_MICROS).div_euclid(1000)));
            let date = millis.map(|millis| RawBson::DateTime(DateTime::from_millis(millis)));
            (date, "timestamp such as 2026-01-31T12:00:00Z, or milliseconds since 1970")
        }
    };
    value.ok_or_else(|| format!("{:?} is not a {kind}", beginning(text)))
}

/// Converts JSON text to BSON. The codec has already validated the text and limited its depth.
fn of_json(text: &str) -> Result<RawBson, String> {
    Ok(match text.as_bytes().first() {
        Some(b'{') => {
            // If a key occurs twice, the last value wins, as in the codec. BSON would keep both.
            let mut document = RawDocumentBuf::new();
            for (name, member) in parsed::<IndexMap<String, &RawValue>>(text)? {
                document.append(key(&name)?, of_json(member.get())?);
            }
            document.into()
        }
        Some(b'[') => RawBson::Array(
            parsed::<Vec<&RawValue>>(text)?.iter().map(|item| of_json(item.get())).collect::<Result<_, _>>()?,
        ),
        Some(b'"') => RawBson::String(parsed(text)?),
        Some(b't' | b'f') => RawBson::Boolean(parsed(text)?),
        Some(b'n') => RawBson::Null,
        _ => number(text).ok_or_else(|| {
            format!(
                "no MongoDB number type can hold {}; list the field under `fields` with `type: string`",
                beginning(text)
            )
        })?,
    })
}

fn parsed<'t, T: Deserialize<'t>>(text: &'t str) -> Result<T, String> {
    serde_json::from_str(text).map_err(|error| error.to_string())
}

/// Converts a number to the first of long, double and decimal that represents it without loss.
fn number(text: &str) -> Option<RawBson> {
    if !text.contains(['.', 'e', 'E']) {
        return text.parse().ok().map(RawBson::Int64).or_else(|| decimal(text));
    }
    // A double preserves any number with up to 15 significant digits.
    let round_trips = |double: &f64| double.is_normal() && text.len() <= 16 || is_same(text, &format!("{double:e}"));
    text.parse().ok().filter(round_trips).map(RawBson::Double).or_else(|| decimal(text))
}

/// Parses a `Decimal128` without loss. Both the input and the result are checked, because the BSON library also accepts
/// words such as `NaN` and clamps exponents.
fn decimal(text: &str) -> Option<RawBson> {
    let text = text.strip_prefix('+').unwrap_or(text);
    let power = text.split_once(['e', 'E']).map_or(Ok(0), |(_, power)| power.parse::<i32>()).ok()?;
    let is_plain = is_same(text, text) && text.len() <= 1000 && power.unsigned_abs() <= 5000;
    let decimal: mongodb::bson::Decimal128 = is_plain.then(|| text.parse().ok())??;
    is_same(text, &decimal.to_string()).then_some(RawBson::Decimal128(decimal))
}

fn is_same(one: &str, other: &str) -> bool {
    compare_numbers(one, other).is_some_and(|order| order.is_eq())
}

fn beginning(text: &str) -> &str {
    &text[..text.floor_char_boundary(80)]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn exact(text: &str) -> RawBson {
        RawBson::Decimal128(text.parse().unwrap())
    }

    #[test]
    fn a_number_gets_the_first_bson_type_that_stores_it_without_loss() {
        assert_eq!(number("9007199254740993"), Some(RawBson::Int64(9_007_199_254_740_993)));
        assert_eq!(number("0.30000000000000004"), Some(RawBson::Double(0.1 + 0.2)));
        assert_eq!(number("0.0"), Some(RawBson::Double(0.0)));
        for text in ["18446744073709551616", "0.12345678901234567890", "1e400", "1e-400"] {
            assert_eq!(number(text), Some(exact(text)));
        }
        assert_eq!((number(&"7".repeat(35)), number("1e99999")), (None, None));
    }

    #[test]
    fn a_value_is_converted_to_the_declared_field_type_or_rejected() {
        let noon = Ok(RawBson::DateTime(DateTime::from_millis(1_769_860_800_000)));
        for text in ["2026-01-31T12:00:00Z", "2026-01-31 13:00+01", "2026-01-31t12:00:00.0004", "1769860800000"] {
            assert_eq!(typed(text, FieldType::Date), noon, "{text}");
        }
        for text in ["1769860800", "infinity", "01/02/2026", "2026-02-30"] {
            assert!(typed(text, FieldType::Date).unwrap_err().contains("milliseconds"), "{text}");
        }
        assert_eq!(typed(" 1.50", FieldType::Decimal), Ok(exact("1.50")));
        assert_eq!(typed("7.0", FieldType::Long), Ok(RawBson::Int64(7)));
        assert_eq!(typed("", FieldType::Long), Ok(RawBson::Null));
        assert!(typed("7.5", FieldType::Long).is_err() && typed("1e19", FieldType::Long).is_err());
        assert_eq!(value(Cell::Number("1.50"), Some(FieldType::String)), Ok("1.50".into()));
    }

    proptest! {
        #[test]
        fn every_number_of_up_to_34_digits_round_trips(text in r"-?[1-9][0-9]{0,19}(\.[0-9]{1,14})?(e-?[0-9]{1,3})?") {
            let back = match number(&text) {
                Some(RawBson::Int64(it)) => it.to_string(),
                Some(RawBson::Double(it)) => format!("{it:e}"),
                Some(RawBson::Decimal128(it)) => it.to_string(),
                other => format!("{other:?}"),
            };
            prop_assert!(is_same(&text, &back), "{back}");
        }
    }
}
