//! Converts the values of columns with an `epoch`. The conversion uses decimal digits, because a float cannot hold every
//! microsecond.

use std::ops::Range;

use tenure_document::flow::spec::EpochUnit;

use super::column_time::IsoTime;

/// The years 1973 to 5138, in microseconds since 1970. A number is in this range in at most one unit.
const PLAUSIBLE_MICROS: Range<i64> = 100_000_000_000_000..100_000_000_000_000_000;

/// Converts a number of `unit` since 1970. On failure, returns the reason.
pub(super) fn convert(text: &str, unit: EpochUnit) -> Result<IsoTime, String> {
    let number = Decimal::parse(text).ok_or_else(|| format!("`epoch: {}` requires a number", unit.key()))?;
    number.micros(unit).and_then(IsoTime::from_unix_micros).ok_or_else(|| {
        let is_plausible =
            |unit: &EpochUnit| number.micros(*unit).is_some_and(|it| PLAUSIBLE_MICROS.contains(&it.abs()));
        let advice = EpochUnit::ALL.into_iter().find(is_plausible).map(|unit| format!("; try `epoch: {}`", unit.key()));
        format!("with `epoch: {}` it is not in the years 1 to 9999{}", unit.key(), advice.unwrap_or_default())
    })
}

/// Reads a number since 1970 in the unit that gives a plausible time, and returns it in milliseconds.
pub(super) fn plausible_millis(text: &str) -> Option<i64> {
    let number = Decimal::parse(text)?;
    let mut times = EpochUnit::ALL.into_iter().filter_map(|unit| number.micros(unit));
    times.find(|micros| PLAUSIBLE_MICROS.contains(micros)).map(|micros| micros / 1_000)
}

/// A number as it was written.
struct Decimal<'t> {
    is_negative: bool,
    whole: &'t str,
    fraction: &'t str,
    exponent: i64,
}

impl Decimal<'_> {
    fn parse(text: &str) -> Option<Decimal<'_>> {
        let (is_negative, unsigned) = split_sign(text);
        let (digits, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let (is_small, exponent) = split_sign(exponent);
        let is_number = [whole, fraction, exponent].iter().all(|part| part.bytes().all(|b| b.is_ascii_digit()))
            && whole.len() + fraction.len() > 0
            && !exponent.is_empty();
        // A larger exponent gives the same result, because no record has that many digits.
        let exponent = i64::from(exponent.parse().unwrap_or(u32::MAX));
        is_number.then_some(Decimal {
            is_negative,
            whole,
            fraction,
            exponent: if is_small { -exponent } else { exponent },
        })
    }

    /// Returns the number as microseconds, or `None` if it overflows. Ties are rounded to even, as PostgreSQL does.
    fn micros(&self, unit: EpochUnit) -> Option<i64> {
        let scale = match unit {
            EpochUnit::Seconds => 6,
            EpochUnit::Milliseconds => 3,
            EpochUnit::Microseconds => 0,
            EpochUnit::Nanoseconds => -3,
        };
        let Ok(whole_digits) = usize::try_from(self.whole.len() as i64 + self.exponent + scale) else { return Some(0) };
        let mut digits = self.whole.bytes().chain(self.fraction.bytes()).map(|digit| i64::from(digit - b'0'));
        let mut micros = 0_i64;
        for _ in 0..whole_digits {
            match digits.next() {
                None if micros == 0 => break,
                digit => micros = micros.checked_mul(10)?.checked_add(digit.unwrap_or(0))?,
            }
        }
        let rounds_up = match digits.next() {
            Some(5) => micros % 2 == 1 || digits.any(|digit| digit != 0),
            digit => digit > Some(5),
        };
        let micros = micros.checked_add(rounds_up.into())?;
        Some(if self.is_negative { -micros } else { micros })
    }
}

/// Returns whether the text starts with a minus sign, and the text without its sign.
fn split_sign(text: &str) -> (bool, &str) {
    (text.starts_with('-'), text.strip_prefix(['-', '+']).unwrap_or(text))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{EpochUnit::*, *};

    fn iso(text: &str, unit: EpochUnit) -> Result<String, String> {
        convert(text, unit).map(|time| time.as_str().to_owned())
    }

    #[test]
    fn an_epoch_time_is_converted_accurately_from_any_number_notation() {
        for (text, unit, expected) in [
            ("1767625445", Seconds, "2026-01-05T15:04:05.000000Z"),
            ("1767625445.73", Seconds, "2026-01-05T15:04:05.730000Z"),
            ("1767625445.7299999", Seconds, "2026-01-05T15:04:05.730000Z"),
            ("+1.767625445123E12", Milliseconds, "2026-01-05T15:04:05.123000Z"),
            ("17676254451234560e-1", Microseconds, "2026-01-05T15:04:05.123456Z"),
            ("1767625445123456499", Nanoseconds, "2026-01-05T15:04:05.123456Z"),
            ("1767625445123456500", Nanoseconds, "2026-01-05T15:04:05.123456Z"),
            ("1767625445123456501", Nanoseconds, "2026-01-05T15:04:05.123457Z"),
            ("1767625445123457500", Nanoseconds, "2026-01-05T15:04:05.123458Z"),
            ("253402300799.999999", Seconds, "9999-12-31T23:59:59.999999Z"),
            ("-.25", Seconds, "1969-12-31T23:59:59.750000Z"),
            ("999", Nanoseconds, "1970-01-01T00:00:00.000001Z"),
            ("99", Nanoseconds, "1970-01-01T00:00:00.000000Z"),
            ("0e99999999999999999999", Seconds, "1970-01-01T00:00:00.000000Z"),
            ("1e-99999999999999999999", Seconds, "1970-01-01T00:00:00.000000Z"),
        ] {
            assert_eq!(iso(text, unit).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn the_error_for_an_out_of_range_epoch_time_suggests_another_unit() {
        for (text, unit, ending) in [
            ("1767625445000", Seconds, "try `epoch: ms`"),
            ("-1767625445000", Seconds, "try `epoch: ms`"),
            ("1767625445000000", Seconds, "try `epoch: us`"),
            ("1767625445000000000", Microseconds, "try `epoch: ns`"),
            ("1e99999999999999999999", Nanoseconds, "1 to 9999"),
        ] {
            let error = iso(text, unit).unwrap_err();
            assert!(error.ends_with(ending), "{text}: {error}");
        }
    }

    #[test]
    fn non_numeric_text_is_rejected_as_an_epoch_time() {
        for text in ["", "-", ".", "e5", "1e", "1e+", "--1", "1.2.3", "1,5", "0x10", "NaN", "inf", "١", "2026-01-05"] {
            assert!(iso(text, Seconds).unwrap_err().ends_with("requires a number"), "{text}");
        }
    }

    proptest! {
        #[test]
        fn the_same_instant_converts_identically_in_every_epoch_unit(micros: i64) {
            let micros = micros.max(-i64::MAX);
            for (unit, exponent) in EpochUnit::ALL.into_iter().zip([-6, -3, 0, 3]) {
                let text = format!("{micros}e{exponent}");
                prop_assert_eq!(Decimal::parse(&text).unwrap().micros(unit), Some(micros));
            }
        }
    }
}
