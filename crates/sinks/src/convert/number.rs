//! Reads numbers without losing digits.

use std::cmp::Ordering;

use tenure_codec::record::Cell;

use super::{ALLOW_ROUNDING, digits, is_not, shown};

/// A decimal number of any size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExactNumber<'t> {
    pub(crate) is_negative: bool,
    /// The text from the first non-zero digit to the last one, which may include the decimal point.
    significant: &'t str,
    /// The power of ten of the last significant digit.
    pub(crate) exponent: i64,
    /// The number of significant digits. It is 0 for zero.
    pub(crate) length: i64,
}

impl<'t> ExactNumber<'t> {
    pub(crate) fn parse(text: &'t str) -> Option<ExactNumber<'t>> {
        let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
        let (mut point, mut span, mut end, mut power) = (None, None, unsigned.len(), 0);
        for (at, byte) in unsigned.bytes().enumerate() {
            match byte {
                b'0' => (),
                b'1'..=b'9' => span = Some((span.map_or(at, |(first, _)| first), at)),
                b'.' if point.is_none() => point = Some(at),
                b'e' | b'E' => {
                    (end, power) = (at, unsigned[at + 1..].parse::<i64>().ok()?);
                    break;
                }
                _ => return None,
            }
        }
        let Some((first, last)) = span else {
            let zero = ExactNumber { is_negative: false, significant: "", exponent: 0, length: 0 };
            return (end > usize::from(point.is_some())).then_some(zero);
        };
        let point = point.unwrap_or(end);
        Some(ExactNumber {
            is_negative: text.starts_with('-'),
            significant: &unsigned[first..=last],
            exponent: i64::from(i32::try_from(power).ok()?) + point as i64 - last as i64 - i64::from(last < point),
            length: (last + 1 - first) as i64 - i64::from((first..last).contains(&point)),
        })
    }

    /// Reads a number that has at most `scale` decimal places, and at most `precision` digits with all of those places.
    pub(crate) fn fitting(cell: Cell<'t>, precision: u8, scale: u8) -> Result<ExactNumber<'t>, String> {
        let number = digits(cell).and_then(ExactNumber::parse).ok_or_else(|| is_not(cell, &"a number"))?;
        let whole = i64::from(precision) - i64::from(scale);
        if number.exponent < -i64::from(scale) {
            Err(format!("{} would be rounded to {scale} decimal places; {ALLOW_ROUNDING}", shown(cell)))
        } else if number.length + number.exponent > whole {
            Err(format!("{} has more than {whole} digits before the decimal point", shown(cell)))
        } else {
            Ok(number)
        }
    }

    /// Returns the significant digits in ASCII.
    pub(crate) fn digits(self) -> impl Iterator<Item = u8> {
        self.significant.bytes().filter(|byte| *byte != b'.')
    }

    /// Returns the number multiplied by 10 to the power of `scale`, if that is an integer of at most 38 digits.
    pub(crate) fn scaled(self, scale: u8) -> Option<i128> {
        let zeros =
            u32::try_from(self.exponent + i64::from(scale)).ok().filter(|it| self.length + i64::from(*it) <= 38)?;
        let size = self.digits().fold(0, |sum, digit| sum * 10 + i128::from(digit - b'0')) * 10_i128.pow(zeros);
        Some(if self.is_negative { -size } else { size })
    }
}

impl PartialEq for ExactNumber<'_> {
    fn eq(&self, other: &Self) -> bool {
        (self.is_negative, self.exponent) == (other.is_negative, other.exponent) && self.digits().eq(other.digits())
    }
}

impl PartialOrd for ExactNumber<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        let sign = |it: &Self| if it.is_negative { -1 } else { it.length.signum() };
        let magnitude = |it: &Self| it.length + it.exponent;
        let size = magnitude(self).cmp(&magnitude(other)).then_with(|| self.digits().cmp(other.digits()));
        Some(sign(self).cmp(&sign(other)).then(if self.is_negative { size.reverse() } else { size }))
    }
}

/// Reads a 64-bit integer, which may be written as `3.0` or `1e3`.
#[inline(always)]
pub(crate) fn whole(cell: Cell<'_>) -> Option<i64> {
    let text = digits(cell)?;
    text.parse().ok().or_else(|| whole_in_other_notation(text))
}

#[inline(never)]
fn whole_in_other_notation(text: &str) -> Option<i64> {
    ExactNumber::parse(text)?.scaled(0)?.try_into().ok()
}

/// Reads an integer from `min` to `max`, which may be written as `3.0` or `1e3`.
#[inline(always)]
pub(crate) fn integer(cell: Cell<'_>, min: i128, max: i128) -> Result<i128, String> {
    let parse = |text: &str| text.parse::<i64>().ok().map(i128::from).or_else(|| ExactNumber::parse(text)?.scaled(0));
    let number = digits(cell).and_then(parse).filter(|number| (min..=max).contains(number));
    number.ok_or_else(|| is_not(cell, &format_args!("an integer from {min} to {max}")))
}

/// Reads a number as [`ExactNumber::fitting`] does, and multiplies it by 10 to the power of `scale`. `precision` must
/// be at most 38.
#[inline]
pub(crate) fn decimal_units(cell: Cell<'_>, precision: u8, scale: u8) -> Result<i128, String> {
    match digits(cell).and_then(|text| plain_units(text, precision, scale)) {
        Some(units) => Ok(units.into()),
        None => Ok(ExactNumber::fitting(cell, precision, scale)?.scaled(scale).expect("at most 38 digits")),
    }
}

/// The fast path of [`decimal_units`], for a short number without an exponent or surplus zeros.
#[inline]
fn plain_units(text: &str, precision: u8, scale: u8) -> Option<i64> {
    let unsigned = Some(text.strip_prefix('-').unwrap_or(text)).filter(|it| it.len() <= i64::MAX.ilog10() as usize)?;
    let (mut size, mut whole) = (0_i64, unsigned.len());
    for (at, byte) in unsigned.bytes().enumerate() {
        match byte {
            b'0'..=b'9' => size = size * 10 + i64::from(byte - b'0'),
            b'.' if at < whole => whole = at,
            _ => return None,
        }
    }
    let zeros = usize::from(scale).checked_sub(unsigned.len().saturating_sub(whole + 1))?;
    let size = size.checked_mul(10_i64.checked_pow(zeros as u32)?)?;
    let fits = whole > 0 && whole + usize::from(scale) <= usize::from(precision);
    fits.then_some(if unsigned.len() < text.len() { -size } else { size })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_decimal_numbers_are_parsed() {
        for text in ["", "-", ".", "e5", "1e", "1.2.3", "--1", "0x10", "NaN", "1,5", "1e99999999999", "1e1;"] {
            assert_eq!(ExactNumber::parse(text), None, "{text}");
        }
    }

    #[test]
    fn an_integer_is_parsed_exactly_from_decimal_or_exponent_notation() {
        for (text, number) in [
            ("-7", -7),
            ("3.0", 3),
            ("1e3", 1000),
            ("1.5e1", 15),
            ("-120e-1", -12),
            ("0e99999999999", 0),
            ("-0.0", 0),
            ("9007199254740993.0", 9_007_199_254_740_993),
            ("9223372036854775807.00", i64::MAX),
        ] {
            assert_eq!(whole(Cell::Number(text)), Some(number), "{text}");
        }
        for text in ["1.5", "1e19", "1e999999999", "1e-1", "15e-1", "", ".", "x", "1e", "1.5e-1", "9223372036854775808"]
        {
            assert_eq!(whole(Cell::Number(text)), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn the_fast_path_for_decimals_gives_the_same_result_as_the_general_path(
            text in r"-?[0-9]{0,11}\.?[0-9]{0,9}[.e-]?", whole in 0..19_u8, scale in 0..20_u8,
        ) {
            let (cell, precision) = (Cell::Number(&text), whole + scale);
            let expected = ExactNumber::fitting(cell, precision, scale).map(|number| number.scaled(scale).unwrap());
            prop_assert_eq!(decimal_units(cell, precision, scale), expected);
        }

        #[test]
        fn a_parsed_number_has_the_same_value_as_its_text(text in r"[-+]?([0-9]{1,4}(\.[0-9]{0,4})?|\.[0-9]{1,4})([eE][-+]?[0-2])?") {
            let millionths = (text.parse::<f64>().unwrap() * 1e6).round() as i128;
            let number = ExactNumber::parse(&text).unwrap();
            prop_assert_eq!(number.scaled(6), Some(millionths));
            prop_assert_eq!(number.length, number.digits().count() as i64);
            let fits = millionths % 10_000 == 0 && millionths.abs() < 100_000_000;
            prop_assert_eq!(ExactNumber::fitting(Cell::Number(&text), 4, 2).is_ok(), fits);
        }
    }
}
