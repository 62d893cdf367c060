//! Durations as they are written in documents.

use std::{fmt, str::FromStr, time::Duration};

use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error, Visitor},
};

use crate::parse_error::ParseError;

/// A duration: a whole number followed by `ms`, `s`, `m` or `h`, such as `500ms`, `30s`, `5m` or `2h`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, JsonSchema)]
#[serde(into = "String")]
#[schemars(with = "String")]
pub struct Span(pub Duration);

impl Span {
    /// Parses the length of a past period, as in `--since`. Unlike a duration in a document, it may be given in days.
    ///
    /// # Errors
    /// Returns a message that shows the accepted forms.
    pub fn period(text: &str) -> Result<Span, ParseError> {
        let days = text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok());
        let parsed = days.map(|days| Span(Duration::from_secs(u64::from(days) * 24 * 3600))).or(text.parse().ok());
        parsed.ok_or_else(|| ParseError(format!("{text:?} is not a duration; write one such as 30m, 12h or 7d")))
    }
}

impl FromStr for Span {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Span, ParseError> {
        let bad = || ParseError(format!("{text:?} is not a duration; write one such as 500ms, 30s, 5m or 2h"));
        let digits = text.find(|c: char| !c.is_ascii_digit()).ok_or_else(bad)?;
        let number: u64 = text[..digits].parse().map_err(|_| bad())?;
        let unit = match &text[digits..] {
            "ms" => 1,
            "s" => 1000,
            "m" => 60_000,
            "h" => 3_600_000,
            _ => return Err(bad()),
        };
        number.checked_mul(unit).map(|ms| Span(Duration::from_millis(ms))).ok_or_else(bad)
    }
}

/// Implemented by hand, so that the error for a number without a unit can suggest the units.
impl<'de> Deserialize<'de> for Span {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Span, D::Error> {
        struct Written;

        impl Visitor<'_> for Written {
            type Value = Span;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Span, E> {
                text.parse().map_err(E::custom)
            }

            fn visit_u64<E: Error>(self, number: u64) -> Result<Span, E> {
                Err(E::custom(format!(
                    "{number} has no unit; write {number}s for seconds, or {number}ms, {number}m, {number}h"
                )))
            }
        }

        deserializer.deserialize_any(Written)
    }
}

impl From<Span> for String {
    fn from(span: Span) -> String {
        span.to_string()
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.0.as_millis();
        if ms > 0 && ms.is_multiple_of(3_600_000) {
            write!(f, "{}h", ms / 3_600_000)
        } else if ms > 0 && ms.is_multiple_of(60_000) {
            write!(f, "{}m", ms / 60_000)
        } else if ms.is_multiple_of(1000) {
            write!(f, "{}s", ms / 1000)
        } else {
            write!(f, "{ms}ms")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_in_days_is_accepted_only_where_a_period_is_expected() {
        assert_eq!(Span::period("7d"), "168h".parse());
        assert_eq!(Span::period("30m"), "30m".parse());
        assert!(Span::period("d").is_err() && "7d".parse::<Span>().is_err());
    }
}
