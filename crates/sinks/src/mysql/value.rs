//! Writes a cell as an SQL value. Even in strict mode, the server rounds numbers and times and cuts trailing spaces
//! without an error. Every value that it would change is therefore rejected here.

use std::{
    fmt::{LowerExp, Write as _},
    iter::repeat_n,
};

use tenure_codec::{
    record::{Cell, text::json},
    timestamp::{DAY_MICROS, format_timestamp},
};

use super::{
    kind::{JsonNumbers, Kind},
    sql::push_literal,
};
use crate::{
    convert::{
        self,
        number::{self, ExactNumber},
        time::{self, second_places},
    },
    convert::{ALLOW_ROUNDING, boolean, digits, float, is_not, is_null, shown},
};

/// Every decimal number with up to this many digits survives the conversion to a `double`.
const DOUBLE_DIGITS: usize = f64::DIGITS as usize;
/// No `double` has more significant digits than this.
const MAX_FLOAT_DIGITS: i64 = 767;
/// The highest power of ten that a `double` holds exactly.
const MAX_EXACT_POWER: i64 = 22;

/// Appends `cell` as a value for a column of the given kind, or returns why the column cannot store it unchanged.
pub(super) fn encode(cell: Cell<'_>, kind: &Kind, empty_as_null: bool, out: &mut String) -> Result<(), String> {
    let text = convert::text(cell);
    let error = |what: &str| Err(format!("{} {what}", shown(cell)));
    match *kind {
        _ if is_null(cell, empty_as_null && !kind.is_text()) => out.push_str("NULL"),
        Kind::Integer { min, max, is_boolean } => {
            // MySQL shows `tinyint(1) unsigned` without its width.
            let is_boolean = is_boolean || max <= 0xff && matches!(cell, Cell::Bool(_));
            let flag = |error| boolean(cell).filter(|_| is_boolean).map(i128::from).ok_or(error);
            let _infallible = write!(out, "{}", number::integer(cell, min, max).or_else(flag)?);
        }
        Kind::Decimal { precision, scale } => push_decimal(ExactNumber::fitting(cell, precision, scale)?, out),
        Kind::Float { is_single, digits } => {
            let number = exact_float(cell, is_single)?;
            if let Some((precision, scale)) = digits {
                let given = ExactNumber::fitting(cell, precision, scale)?;
                if !survives_scale(number, is_single, scale, given) {
                    return error("would be rounded in this floating-point column; use decimal");
                }
            }
            let _infallible = write!(out, "{number:e}");
        }
        Kind::Characters { max, .. } if text.len() > max && text.chars().count() > max => {
            return error(&format!("is longer than {max} characters"));
        }
        Kind::Characters { is_padded: true, .. } if text.ends_with(' ') => {
            return error("ends with a space, which a char column would drop; use varchar");
        }
        Kind::Bytes { max, .. } if text.len() > max => return error(&format!("is longer than {max} bytes")),
        Kind::Bytes { max, is_padded: true } if text.len() < max => {
            return error(&format!("would be padded to {max} bytes; use varbinary"));
        }
        // The server would take a number as the index of a member.
        Kind::Members { ref members, is_set, distinguishes_emoji }
            if !has_only(text, members, is_set, distinguishes_emoji) =>
        {
            if has_only(text, members, is_set, true) {
                return error("has an emoji, and the column's collation treats all emoji as equal; use utf8mb4_bin");
            }
            return Err(is_not(cell, &"one of the column's values"));
        }
        Kind::Characters { .. } | Kind::Bytes { .. } | Kind::Members { .. } | Kind::Other => push_literal(text, out),
        Kind::Json(numbers) => {
            let json = json(cell);
            if let Some(number) = rounded_number(&json, numbers) {
                return Err(format!(
                    "this server's json type could round {}; use longtext",
                    shown(Cell::Number(number))
                ));
            }
            push_literal(&json, out);
        }
        Kind::Date => push_literal(&format_timestamp(time::day(cell)? * DAY_MICROS, "")[..10], out),
        Kind::DateTime { places } | Kind::Time { places } if second_places(text) > places => {
            return error(&format!("would be rounded to {places} decimal places; {ALLOW_ROUNDING}"));
        }
        Kind::DateTime { .. } => push_literal(&format_timestamp(time::instant(cell, true)?, ""), out),
        Kind::Time { .. } if is_time(text.trim()) => push_literal(text.trim(), out),
        Kind::Time { .. } => return Err(is_not(cell, &"a time of day such as 12:30:00")),
    }
    Ok(())
}

/// Appends a number without an exponent, because the server reads a number with an exponent as a `double`.
fn push_decimal(number: ExactNumber<'_>, out: &mut String) {
    let zeros = |count: i64| repeat_n('0', count.max(0) as usize);
    let (mut digits, whole) = (number.digits().map(char::from), number.length + number.exponent);
    out.push_str(if number.is_negative { "-" } else { "" });
    out.push_str(if whole > 0 { "" } else { "0" });
    out.extend(digits.by_ref().take(whole.max(0) as usize).chain(zeros(number.exponent)));
    if number.exponent < 0 {
        out.push('.');
        out.extend(zeros(-whole).chain(digits));
    }
}

/// Reads a number whose digits can all be recovered from the nearest floating-point value.
fn exact_float(cell: Cell<'_>, is_single: bool) -> Result<f64, String> {
    let number = float(cell).filter(|number| number.is_finite()).zip(digits(cell));
    let (number, text) = number.ok_or_else(|| is_not(cell, &"a number in the range of a double"))?;
    if is_single && prints_as(number as f32, text) {
        Ok((number as f32).into())
    } else if !is_single && (text.len() <= DOUBLE_DIGITS && number.is_normal() || prints_as(number, text)) {
        Ok(number)
    } else {
        Err(format!(
            "{} would be rounded as a {}; use decimal, or {ALLOW_ROUNDING}",
            shown(cell),
            if is_single { "float" } else { "double" }
        ))
    }
}

/// True if a `float(M,D)` or `double(M,D)` column with `scale` decimal places returns `number` as `given`. The server
/// rounds the part above the next lower integer in floating-point arithmetic, which can change the last digits.
fn survives_scale(number: f64, is_single: bool, scale: u8, given: ExactNumber<'_>) -> bool {
    // Unlike `powi`, parsing gives the nearest `double` for every power.
    let (whole, factor) = (number.floor(), format!("1e{scale}").parse().unwrap_or(f64::NAN));
    let rounded = whole + ((number - whole) * factor).round_ties_even() / factor;
    let stored = if is_single { f64::from(rounded as f32) } else { rounded };
    // The server prints the shortest text that identifies the value, unless that has too many decimal places.
    let shortest = stored.to_string();
    let fits = shortest.split_once('.').is_none_or(|(_, places)| places.len() <= scale.into());
    let printed = if fits { shortest } else { format!("{stored:.*}", usize::from(scale)) };
    ExactNumber::parse(&printed) == Some(given)
}

fn prints_as(number: impl LowerExp, text: &str) -> bool {
    let Some(given) = ExactNumber::parse(text).filter(|given| given.length <= MAX_FLOAT_DIGITS) else { return false };
    let is_given = |printed: String| ExactNumber::parse(&printed) == Some(given);
    is_given(format!("{number:e}")) || is_given(format!("{number:.*e}", (given.length - 1).max(0) as usize))
}

/// Returns the first number in a JSON text that the server could change.
fn rounded_number(json: &str, numbers: JsonNumbers) -> Option<&str> {
    if numbers == JsonNumbers::Text {
        return None;
    }
    let (mut is_in_string, mut is_escaped) = (false, false);
    let is_separator = |c: char| {
        is_in_string ^= c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        is_in_string || !matches!(c, '0'..='9' | '-' | '+' | '.' | 'e' | 'E')
    };
    let is_kept = |number: &str| {
        number.parse::<i64>().is_ok()
            || number.parse::<u64>().is_ok()
            || exact_float(Cell::Number(number), false).is_ok()
                && (numbers == JsonNumbers::Nearest || needs_one_rounding(number))
    };
    // The words `true` and `false` leave a single letter.
    json.split(is_separator).find(|number| number.len() > 1 && !is_kept(number))
}

/// True if a `double` holds both the digits of `number`, as an integer, and its power of ten exactly. Even a parser
/// that simply multiplies or divides the two then finds the nearest `double`.
fn needs_one_rounding(number: &str) -> bool {
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let places = mantissa.split_once('.').map_or(0, |(_, fraction)| fraction.len() as i64);
    let add =
        |sum: u64, digit: u8| Some(sum * 10 + u64::from(digit - b'0')).filter(|sum| *sum < 1 << f64::MANTISSA_DIGITS);
    mantissa.bytes().filter(u8::is_ascii_digit).try_fold(0, add).is_some()
        && exponent.parse::<i32>().is_ok_and(|exponent| (i64::from(exponent) - places).abs() <= MAX_EXACT_POWER)
}

fn has_only(text: &str, members: &[String], is_set: bool, distinguishes_emoji: bool) -> bool {
    // In a table's definition, the server shows each four-byte character as a question mark. Only the server
    // can then check those characters.
    let shown = |value: &str| value.replace(|c: char| c.len_utf8() == 4, "?");
    let is_member = |value: &str| {
        members.iter().any(|member| member == value) || distinguishes_emoji && members.contains(&shown(value))
    };
    if is_set { text.is_empty() || text.split(',').all(is_member) } else { is_member(text) }
}

/// True if `text` is `hh:mm` or `hh:mm:ss`, with an optional sign and fraction. The server checks the ranges.
fn is_time(text: &str) -> bool {
    let (clock, fraction) = text.split_once('.').filter(|it| it.0.matches(':').count() == 2).unwrap_or((text, "0"));
    let mut parts = clock.strip_prefix('-').unwrap_or(clock).splitn(3, ':').chain([fraction]);
    clock.contains(':') && parts.all(|part| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_check_for_rounded_json_numbers_ignores_digits_inside_strings() {
        let rounded_number = |json| rounded_number(json, JsonNumbers::Nearest);
        assert_eq!(
            rounded_number(r#"{"a\"1e999":[true,-1.5e3,18446744073709551615,"\\"],"0.12345678901234567890":1}"#),
            None
        );
        assert_eq!(rounded_number(r#"["\\",0.12345678901234567891]"#), Some("0.12345678901234567891"));
    }

    #[test]
    fn an_unsigned_tinyint_column_accepts_a_json_boolean() {
        let mut out = String::new();
        assert_eq!((encode(Cell::Bool(true), &Kind::parse("tinyint unsigned"), false, &mut out), &*out), (Ok(()), "1"));
    }

    #[test]
    fn json_numbers_that_mysql_8_would_round_are_detected() {
        assert_eq!(rounded_number("[0.1,-123456.789012345,1e22,2.5E-9,0.00]", JsonNumbers::Approximate), None);
        for changed in ["985.6941275159799", "100.37153860917081", "9.131e-21", "4.799e66"] {
            assert_eq!(rounded_number(changed, JsonNumbers::Approximate), Some(changed));
            assert_eq!(rounded_number(changed, JsonNumbers::Nearest), None);
        }
    }

    proptest! {
        #[test]
        fn a_number_encoded_for_a_decimal_column_keeps_its_exact_value(text in r"-?[0-9]{1,9}(\.[0-9]{1,9})?(e-?1?[0-9])?") {
            let mut out = String::new();
            encode(Cell::Number(&text), &Kind::parse("decimal(65,30)"), false, &mut out).unwrap();
            prop_assert!(!out.contains('e') && ExactNumber::parse(&out) == ExactNumber::parse(&text), "{out}");
        }

        #[test]
        fn any_double_formatted_as_text_is_parsed_back_to_the_same_value(number in prop::num::f64::NORMAL | prop::num::f64::SUBNORMAL) {
            for text in [format!("{number:?}"), format!("{number:.16e}")] {
                prop_assert_eq!(exact_float(Cell::Number(&text), false), Ok(number));
            }
        }
    }
}
