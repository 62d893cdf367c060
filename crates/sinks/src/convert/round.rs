//! Implements the column option `round`.

use tenure_codec::{
    record::Cell,
    timestamp::{DAY_MICROS, format_timestamp},
};

use super::{
    digits, float,
    number::ExactNumber,
    text,
    time::{instant, second_places},
};

/// How precisely a column holds its values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Precision {
    /// A number with this many decimal places.
    Places(u8),
    /// A 32-bit floating-point number.
    Single,
    Double,
    /// A time with this many decimal places of a second.
    SecondPlaces(u8),
    /// A time of day or a duration, such as `12:30:00.25`, with this many decimal places of a second.
    ClockPlaces(u8),
    Day,
}

/// Returns the nearest value that has the given precision. A half is rounded away from zero, and a date drops its time
/// of day. Returns `None` if the cell needs no change or is not such a value, so that the sink handles it as usual.
pub(crate) fn round(cell: Cell<'_>, precision: Precision) -> Option<String> {
    match precision {
        Precision::Places(places) => round_number(ExactNumber::parse(digits(cell)?)?, places.into()),
        Precision::Single => Some(format!("{:e}", float(cell)? as f32)),
        Precision::Double => Some(format!("{:e}", float(cell)?)),
        Precision::SecondPlaces(places) => {
            let step = 10_i64.pow(6_u32.saturating_sub(places.into()));
            let micros = instant(cell, true).ok().filter(|_| second_places(text(cell)) > places.into())?;
            Some(format_timestamp((micros + step / 2).div_euclid(step) * step, "+00"))
        }
        Precision::ClockPlaces(places) => round_clock(text(cell).trim(), places),
        Precision::Day => {
            let midnight = instant(cell, false).ok()?.div_euclid(DAY_MICROS) * DAY_MICROS;
            format_timestamp(midnight, "").split(' ').next().map(str::to_owned)
        }
    }
}

/// Calls `convert` with the cell, which is rounded first if there is a `precision`.
#[inline(always)]
pub(crate) fn with_rounded<T>(cell: Cell<'_>, precision: Option<Precision>, convert: impl FnOnce(Cell<'_>) -> T) -> T {
    let rounded = precision.and_then(|precision| round(cell, precision));
    convert(rounded.as_deref().map_or(cell, Cell::Text))
}

fn round_clock(text: &str, places: u8) -> Option<String> {
    let (sign, unsigned) = text.strip_prefix('-').map_or(("", text), |rest| ("-", rest));
    let (clock, fraction) = unsigned.split_once('.').filter(|_| !unsigned.contains('+'))?;
    let parts: Vec<u64> =
        clock.split(':').map(|part| part.parse::<u16>().ok().map(u64::from)).collect::<Option<_>>()?;
    let [hours, minutes @ ..60, seconds @ ..60] = parts[..] else { return None };
    let digits = fraction.get(..=places.into()).filter(|_| fraction.bytes().all(|byte| byte.is_ascii_digit()))?;
    let (unit, width) = (10_u64.pow(places.into()), usize::from(places));
    let units = (hours * 3600 + minutes * 60 + seconds) * unit + (digits.parse::<u64>().ok()? + 5) / 10;
    let (seconds, fraction) = (units / unit, units % unit);
    Some(format!("{sign}{:02}:{:02}:{:02}.{fraction:0width$}", seconds / 3600, seconds / 60 % 60, seconds % 60))
}

fn round_number(number: ExactNumber<'_>, places: i64) -> Option<String> {
    if number.exponent >= -places {
        return None;
    }
    let Ok(kept) = usize::try_from(number.length + number.exponent + places) else { return Some("0".to_owned()) };
    // The leading zero takes a carry.
    let mut digits = Vec::from_iter(std::iter::once(b'0').chain(number.digits().take(kept + 1)));
    if digits.pop()? >= b'5' {
        let last = digits.iter().rposition(|digit| *digit != b'9')?;
        digits[last] += 1;
        digits[last + 1..].fill(b'0');
    }
    let (sign, digits) = (if number.is_negative { "-" } else { "" }, str::from_utf8(&digits).ok()?);
    Some(match (digits.trim_start_matches('0'), places) {
        ("", _) => "0".to_owned(),
        (digits, 0) => format!("{sign}{digits}"),
        (digits, places) => format!("{sign}{digits}e-{places}"),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_time_is_rounded_to_the_nearest_step_and_a_date_keeps_its_own_day() {
        for (given, precision, expected) in [
            ("2026-01-31T23:59:59.5Z", Precision::SecondPlaces(0), Some("2026-02-01 00:00:00+00")),
            ("1969-01-31T13:00:00.1234+01:00", Precision::SecondPlaces(3), Some("1969-01-31 12:00:00.123000+00")),
            ("2026-01-31T12:00:00.120Z", Precision::SecondPlaces(2), None),
            ("2026-01-31T23:30:00-05:00", Precision::Day, Some("2026-01-31")),
            ("12:59:59.5", Precision::ClockPlaces(0), Some("13:00:00.0")),
            ("-100:00:01.0449", Precision::ClockPlaces(2), Some("-100:00:01.04")),
            ("12:00:00.25", Precision::ClockPlaces(2), None),
            ("12:61:00.25", Precision::ClockPlaces(1), None),
            ("soon", Precision::Day, None),
        ] {
            assert_eq!(round(Cell::Text(given), precision).as_deref(), expected, "{given}");
        }
    }

    proptest! {
        #[test]
        fn a_number_is_rounded_half_away_from_zero(text in r"-?[0459]{1,4}\.[0459]{1,6}", places in 0..6_u8) {
            let millionths = |text: &str| ExactNumber::parse(text).unwrap().scaled(6).unwrap();
            let (given, step) = (millionths(&text), 10_i128.pow(6 - u32::from(places)));
            let rounded = round(Cell::Number(&text), Precision::Places(places));
            let expected = (given.abs() + step / 2) / step * step * given.signum();
            prop_assert_eq!(millionths(rounded.as_deref().unwrap_or(&text)), expected);
        }
    }
}
