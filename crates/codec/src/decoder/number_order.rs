//! Compares JSON numbers exactly, whatever their size.

use std::cmp::Ordering;

use super::scan;

/// Compares two JSON numbers by value, without rounding.
pub fn compare(a: &str, b: &str) -> Option<Ordering> {
    // Consecutive positions nearly always have the same number of digits, and then need not be parsed.
    let is_digits = |text: &str| !text.is_empty() && scan::end_of_digits(text.as_bytes(), 0) == text.len();
    if a.len() == b.len() && is_digits(a) && is_digits(b) {
        return Some(a.cmp(b));
    }
    if let (Ok(a), Ok(b)) = (a.parse::<i64>(), b.parse::<i64>()) {
        return Some(a.cmp(&b));
    }
    let (a, b) = (Decimal::read(a)?, Decimal::read(b)?);
    Some(match (a.negative, b.negative) {
        (false, true) => Ordering::Greater,
        (true, false) => Ordering::Less,
        (false, false) => a.size(&b),
        (true, true) => b.size(&a),
    })
}

/// A number in the form 0.DIGITS × 10^`point`. `digits` has no leading or trailing zeros, and is empty for zero.
struct Decimal {
    negative: bool,
    digits: Vec<u8>,
    point: i64,
}

impl Decimal {
    fn read(text: &str) -> Option<Decimal> {
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (negative, mantissa) = mantissa.strip_prefix('-').map_or((false, mantissa), |rest| (true, rest));
        let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits = || integer.bytes().chain(fraction.bytes());
        if integer.is_empty() || !digits().all(|b| b.is_ascii_digit()) {
            return None;
        }
        let zeros = digits().take_while(|b| *b == b'0').count();
        let mut digits: Vec<u8> = digits().skip(zeros).collect();
        digits.truncate(digits.iter().rposition(|b| *b != b'0').map_or(0, |at| at + 1));
        if digits.is_empty() {
            return Some(Decimal { negative: false, digits, point: i64::MIN });
        }
        let point = power(exponent)?.saturating_add(integer.len() as i64 - zeros as i64);
        Some(Decimal { negative, digits, point })
    }

    fn size(&self, other: &Decimal) -> Ordering {
        self.point.cmp(&other.point).then_with(|| self.digits.cmp(&other.digits))
    }
}

/// Parses an exponent. Extreme values are clamped to half the range of `i64`.
fn power(text: &str) -> Option<i64> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let end = if text.starts_with('-') { i64::MIN / 2 } else { i64::MAX / 2 };
    Some(text.parse().unwrap_or(end).clamp(i64::MIN / 2, i64::MAX / 2))
}
