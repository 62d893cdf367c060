//! Comparison of resume positions.

use std::{borrow::Cow, cmp::Ordering};

use super::{ndjson::pair, scan, text_order};
use crate::record::Position;

/// Maximum length of a position, in bytes.
pub const MAX_POSITION_BYTES: usize = 4096;

/// A position as it was found in a record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mark<'t> {
    /// The JSON type of the position.
    pub kind: PositionKind,
    /// The contents of a string without its quotes, or a number exactly as it was written.
    pub text: Cow<'t, str>,
}

/// The JSON type of a position, which determines how it is compared.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PositionKind {
    /// A number, compared by value.
    Number,
    /// A string. Numbers, timestamps and embedded counters are compared by value, and anything else byte by byte.
    Text,
    /// A JSON array of two values: the ID of a session with the upstream, and a position within that session.
    Pair,
    /// A field of a format without types, such as CSV. It is compared like a string, but a number is comparable only
    /// with a number, and a timestamp only with a timestamp.
    Field,
    /// A pair of two such fields.
    FieldPair,
}

impl Mark<'_> {
    pub(super) fn into_owned(self) -> Mark<'static> {
        Mark { kind: self.kind, text: self.text.into_owned().into() }
    }

    /// Compares this position with a stored one. Returns `None` if they are of different kinds.
    pub fn compare(&self, last: &Position) -> Option<Ordering> {
        match self.kind {
            PositionKind::Text => Some(text_order::compare(&self.text, &last.0)),
            PositionKind::Number => compare(&self.text, &last.0),
            PositionKind::Field => text_order::compare_fields(&self.text, &last.0),
            PositionKind::Pair | PositionKind::FieldPair => {
                let has_fields = self.kind == PositionKind::FieldPair;
                let ([session, number], [last_session, last_number]) = (pair(&self.text)?, pair(&last.0)?);
                match order(session, last_session, has_fields) {
                    Some(Ordering::Equal) => order(number, last_number, has_fields),
                    other => other,
                }
            }
        }
    }

    /// True if this is a field that cannot continue the numbers or timestamps that led to `last`, such as the `Total`
    /// of a footer. It must not replace `last`, because all later records would then look like repeats.
    #[inline]
    pub(super) fn is_stray(&self, last: &Position) -> bool {
        match self.kind {
            PositionKind::Field => text_order::is_stray_field(&self.text, &last.0),
            PositionKind::FieldPair => pair(&self.text).zip(pair(&last.0)).is_some_and(|(own, last)| {
                let mut parts = own.into_iter().zip(last).filter_map(|(own, last)| own.zip(last));
                parts.any(|(own, last)| text_order::is_stray_field(&own.text, &last.text))
            }),
            PositionKind::Number | PositionKind::Text | PositionKind::Pair => false,
        }
    }

    /// True if this position comes after `last`. Also true if the two cannot be compared, because storing a record
    /// twice is better than losing it.
    pub fn is_above(&self, last: &Position) -> bool {
        self.compare(last).is_none_or(Ordering::is_gt)
    }

    /// Returns true if this position could plausibly follow `last`. If both positions are numbers, this one must be
    /// higher. If only one is a number, the result is false.
    ///
    /// The check is for flows that declare no order for their positions. It keeps an unrelated value, such as the ID of
    /// a `pong` message, from being taken for a position.
    pub(super) fn may_follow(&self, last: &Position) -> bool {
        let is_number = |text: &str| compare(text, "0").is_some();
        let is_alike = || !is_number(&self.text) && !is_number(&last.0);
        last.0.is_empty() || compare(&self.text, &last.0).map_or_else(is_alike, Ordering::is_gt)
    }
}

/// Compares two optional positions. Returns `None` if they are not comparable.
fn order(a: Option<Mark<'_>>, b: Option<Mark<'_>>, are_fields: bool) -> Option<Ordering> {
    match (a, b) {
        (Some(a), Some(b)) if are_fields => text_order::compare_fields(&a.text, &b.text),
        (Some(a), Some(b)) if a.kind != b.kind => None,
        (Some(a), Some(b)) if a.kind == PositionKind::Number => compare(&a.text, &b.text),
        (Some(a), Some(b)) => Some(text_order::compare(&a.text, &b.text)),
        (a, b) => Some(a.is_some().cmp(&b.is_some())),
    }
}

/// Compares two JSON numbers by value, without rounding.
pub fn compare(a: &str, b: &str) -> Option<Ordering> {
    // Consecutive positions nearly always have the same number of digits, and then need not be parsed.
    let is_digits = |text: &str| !text.is_empty() && scan::digits(text.as_bytes()) == text.len();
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn number(text: &str) -> Mark<'_> {
        Mark { kind: PositionKind::Number, text: text.into() }
    }

    #[test]
    fn numbers_compare_by_value_also_within_texts() {
        assert!(number("10").is_above(&Position("9".into())));
        assert!(!number("10").is_above(&Position("10.0".into())));
        let is_above =
            |a: &str, b: &str| Mark { kind: PositionKind::Text, text: a.into() }.is_above(&Position(b.into()));
        assert!(is_above("10", "9") && is_above("b10", "b9") && is_above("1a", "10") && !is_above("9", "9"));
        assert!(Mark { kind: PositionKind::Text, text: "b".into() }.is_above(&Position("abc".into())));
        assert!(number("1").is_above(&Position("abc".into())), "not comparable: kept");
    }

    #[test]
    fn a_number_counts_within_its_session() {
        let rising = [
            r#"[null,7]"#,
            r#"["2026-12-23",9]"#,
            r#"["2026-12-23",10]"#,
            r#"["2026-12-24",1]"#,
            r#"["2026-12-24","1"]"#,
        ];
        let above = |a: &str, b: &str| Mark { kind: PositionKind::Pair, text: a.into() }.is_above(&Position(b.into()));
        for pair in rising[..4].windows(2) {
            assert!(above(pair[1], pair[0]) && !above(pair[0], pair[1]) && !above(pair[0], pair[0]), "{pair:?}");
        }
        assert!(above(rising[4], rising[3]) && above(rising[3], rising[4]), "not comparable: kept");
        assert!(above(rising[0], "7"), "the position was stored before the flow used feed sessions");
    }

    #[test]
    fn no_digit_is_lost() {
        let rising = [
            "-1e400",
            "-123456789012345678901234567891",
            "-123456789012345678901234567890",
            "-1",
            "-0.5",
            "0",
            "1e-400",
            "0.1",
            "0.10000000000000000000000000000001",
            "2",
            "18446744073709551615",
            "18446744073709551616",
            "1.8446744073709551617e19",
            "1e99999999999999999999",
        ];
        for pair in rising.windows(2) {
            assert_eq!(compare(pair[0], pair[1]), Some(Ordering::Less), "{pair:?}");
            assert_eq!(compare(pair[1], pair[0]), Some(Ordering::Greater), "{pair:?}");
        }
        for same in [("0", "-0.0e7"), ("1e2", "100"), ("1.50", "15e-1"), ("0.001", "1e-3")] {
            assert_eq!(compare(same.0, same.1), Some(Ordering::Equal), "{same:?}");
        }
    }

    proptest! {
        #[test]
        fn decimals_agree_with_integers(a in any::<i32>(), b in any::<i32>(), zeros in 0usize..4) {
            let spelled = format!("{b}.{}", "0".repeat(zeros + 1));
            prop_assert_eq!(compare(&a.to_string(), &spelled), Some(a.cmp(&b)));
        }

        #[test]
        fn numbers_are_in_one_order_however_they_are_spelled(
            numbers in proptest::collection::vec("-?(0|[1-9][0-9]{0,3})(\\.[0-9]{1,3})?([eE][-+]?[0-9]{1,20})?", 3),
        ) {
            let above = |a: usize, b: usize| number(&numbers[a]).is_above(&Position(numbers[b].as_str().into()));
            prop_assert!((0..3).all(|n| !above(n, n)), "above itself: {numbers:?}");
            prop_assert!(!(above(0, 1) && above(1, 0)), "above each other: {numbers:?}");
            prop_assert!(!(above(0, 1) && above(1, 2)) || above(0, 2), "not transitive: {numbers:?}");
        }
    }
}
