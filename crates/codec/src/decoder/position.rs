//! Comparison of resume positions.

use std::{borrow::Cow, cmp::Ordering};

use tenure_document::flow::Document;

use super::{
    number_order::compare,
    scan::{Raw, elements, unquoted},
    text_order,
};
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
        self.compare_text(&last.0)
    }

    #[inline]
    pub(super) fn compare_text(&self, last: &str) -> Option<Ordering> {
        match self.kind {
            PositionKind::Text => Some(text_order::compare(&self.text, last)),
            PositionKind::Number => compare(&self.text, last),
            PositionKind::Field => text_order::compare_fields(&self.text, last),
            PositionKind::Pair | PositionKind::FieldPair => {
                let has_fields = self.kind == PositionKind::FieldPair;
                let ([session, number], [last_session, last_number]) = (pair(&self.text)?, pair(last)?);
                match order(session, last_session, has_fields) {
                    Some(Ordering::Equal) => order(number, last_number, has_fields),
                    other => other,
                }
            }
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

/// Compares two stored positions of the flow's codec. Positions that are not numbers have an order only if the document
/// says so.
pub fn compare_positions(document: &Document, position: &str, other: &str) -> Option<Ordering> {
    let kind = match document.codec.position()? {
        field if field.session().is_some() => PositionKind::Pair,
        _ if position.parse::<serde_json::Number>().is_ok() => PositionKind::Number,
        field if field.increases() => PositionKind::Text,
        _ => return None,
    };
    Mark { kind, text: position.into() }.compare(&Position(other.into()))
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

/// Converts the value found at `pointer` to a position. `null` means that there is no position. An object, an array or
/// a boolean is an error.
#[inline(always)]
pub(super) fn mark<'t>(raw: Raw<'t>, pointer: &str) -> Result<Option<Mark<'t>>, String> {
    let kind = match raw.text.as_bytes().first() {
        Some(b'n') => return Ok(None),
        Some(b'"') => PositionKind::Text,
        Some(b'-' | b'0'..=b'9') => PositionKind::Number,
        _ => return Err(format!("the position at {pointer:?} is neither a string nor a number")),
    };
    // JSON can contain a NUL character only as an escape.
    match if kind == PositionKind::Text { unquoted(raw) } else { Some(raw.text.into()) } {
        Some(text) if text.len() <= MAX_POSITION_BYTES && !(raw.escaped && text.contains('\0')) => {
            Ok(Some(Mark { kind, text }))
        }
        _ => Err(format!(
            "the position at {pointer:?} is longer than {MAX_POSITION_BYTES} bytes or contains a NUL character"
        )),
    }
}

/// Parses a `[session, position]` array. A `null` element becomes `None`.
pub(super) fn pair(text: &str) -> Option<[Option<Mark<'_>>; 2]> {
    let mut marks = Vec::new();
    elements(Raw { text, escaped: true }, |text| marks.push(mark(Raw { text, escaped: text.contains('\\') }, "")));
    marks.into_iter().collect::<Result<Vec<_>, _>>().ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn number(text: &str) -> Mark<'_> {
        Mark { kind: PositionKind::Number, text: text.into() }
    }

    #[test]
    fn numbers_compare_by_value_even_inside_text_positions() {
        assert!(number("10").is_above(&Position("9".into())));
        assert!(!number("10").is_above(&Position("10.0".into())));
        let is_above =
            |a: &str, b: &str| Mark { kind: PositionKind::Text, text: a.into() }.is_above(&Position(b.into()));
        assert!(is_above("10", "9") && is_above("b10", "b9") && is_above("1a", "10") && !is_above("9", "9"));
        assert!(Mark { kind: PositionKind::Text, text: "b".into() }.is_above(&Position("abc".into())));
        assert!(number("1").is_above(&Position("abc".into())), "not comparable: kept");
    }

    #[test]
    fn positions_compare_by_feed_session_and_then_by_number() {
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
    fn numbers_compare_exactly_at_any_size_and_precision() {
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
        fn decimal_comparison_agrees_with_integer_comparison(a in any::<i32>(), b in any::<i32>(), zeros in 0usize..4) {
            let spelled = format!("{b}.{}", "0".repeat(zeros + 1));
            prop_assert_eq!(compare(&a.to_string(), &spelled), Some(a.cmp(&b)));
        }

        #[test]
        fn the_order_of_numbers_is_consistent_across_notations(
            numbers in proptest::collection::vec("-?(0|[1-9][0-9]{0,3})(\\.[0-9]{1,3})?([eE][-+]?[0-9]{1,20})?", 3),
        ) {
            let above = |a: usize, b: usize| number(&numbers[a]).is_above(&Position(numbers[b].as_str().into()));
            prop_assert!((0..3).all(|n| !above(n, n)), "above itself: {numbers:?}");
            prop_assert!(!(above(0, 1) && above(1, 0)), "above each other: {numbers:?}");
            prop_assert!(!(above(0, 1) && above(1, 2)) || above(0, 2), "not transitive: {numbers:?}");
        }
    }
}
