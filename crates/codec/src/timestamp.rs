//! Parses ISO 8601 timestamps and dates into PostgreSQL's internal representation.

use time::{Date, Month};

/// Days from 1970-01-01 to PostgreSQL's epoch, 2000-01-01.
pub const EPOCH_DAYS: i64 = 10_957;
/// The Julian day number of 2000-01-01.
const EPOCH_JULIAN_DAY: i32 = 2_451_545;
/// Number of days in 400 years, the period after which the calendar repeats.
const CYCLE_DAYS: i64 = 146_097;
/// The length of a day, in microseconds.
pub const DAY_MICROS: i64 = 86_400_000_000;

/// Parses a timestamp into microseconds since 2000-01-01. Returns `None` if `text` is not a timestamp.
///
/// If `zoned` is true, the offset is applied, and a missing offset means UTC. Otherwise the offset is parsed and
/// ignored, as PostgreSQL does.
pub fn timestamp(text: &str, zoned: bool) -> Option<i64> {
    let Some((day, rest)) = text.split_at_checked(10) else { return parse_infinity(text, i64::MIN, i64::MAX) };
    let days = i64::from(date(day)?);
    let (time, offset) = match rest.strip_prefix(['T', 't', ' ']) {
        Some(rest) => time_and_offset(rest)?,
        None if rest.is_empty() => (0, 0),
        None => return None,
    };
    Some(days * DAY_MICROS + time - if zoned { offset } else { 0 })
}

/// Parses a timestamp into milliseconds since 1970. A missing offset means UTC. Returns `None` if `text` is not a
/// timestamp or is infinite.
pub fn unix_millis(text: &str) -> Option<i64> {
    let day_first = || match crate::dates::read(text, None)? {
        crate::dates::Reading::Iso(iso) => timestamp(&iso, true),
        crate::dates::Reading::Ambiguous | crate::dates::Reading::Impossible => None,
    };
    let micros = timestamp(text, true).or_else(day_first).filter(|micros| ![i64::MIN, i64::MAX].contains(micros))?;
    Some((micros + EPOCH_DAYS * DAY_MICROS).div_euclid(1000))
}

/// Returns `before` if `text` is `-infinity`, `after` if it is `infinity`, and `None` otherwise.
fn parse_infinity<T>(text: &str, before: T, after: T) -> Option<T> {
    let is = |word: &str| text.eq_ignore_ascii_case(word);
    if is("infinity") { Some(after) } else { is("-infinity").then_some(before) }
}

/// Formats a timestamp in a form that every PostgreSQL server reads the same way: `2026-01-31 12:00:00.500000`. `offset`
/// follows the time, and is `+00` or empty.
pub fn format_timestamp(micros: i64, offset: &str) -> String {
    match micros {
        i64::MAX => return "infinity".to_owned(),
        i64::MIN => return "-infinity".to_owned(),
        _ => {}
    }
    // A UTC offset can move a time into the year 10000, which `Date` cannot represent. So compute the date within one
    // 400-year calendar cycle, and add the whole cycles to the year afterwards.
    let days = micros.div_euclid(DAY_MICROS);
    let date = Date::from_julian_day(EPOCH_JULIAN_DAY + days.rem_euclid(CYCLE_DAYS) as i32);
    let date = date.expect("the years 2000 to 2399 are in range");
    let (year, month, day) =
        (i64::from(date.year()) + days.div_euclid(CYCLE_DAYS) * 400, date.month() as u8, date.day());
    let time = micros.rem_euclid(DAY_MICROS);
    let (seconds, fraction) = (time / 1_000_000, time % 1_000_000);
    let (h, m, s) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
    let fraction = if fraction == 0 { String::new() } else { format!(".{fraction:06}") };
    // PostgreSQL has no year 0. The year before 1 is 1 BC.
    let (year, era) = if year > 0 { (year, "") } else { (1 - year, " BC") };
    format!("{year:04}-{month:02}-{day:02} {h:02}:{m:02}:{s:02}{fraction}{offset}{era}")
}

/// Returns true if PostgreSQL might parse `text` as a timestamp. PostgreSQL accepts many more formats than this module
/// does. Returns false for an ISO date that does not exist in the calendar, and for a plain number of seconds.
pub fn may_be_timestamp(text: &str) -> bool {
    let is_iso = |day: &&str| matches!(day.as_bytes(), [_, _, _, _, b'-', _, _, b'-', ..]);
    let is_a_day = text.get(..10).filter(is_iso).is_none_or(|day| date(day).is_some());
    let is_number = digits(text).is_some() && text.len() != 8;
    text.contains(|c: char| c.is_ascii_digit()) && is_a_day && !is_number
}

/// Parses a date into days since 2000-01-01. A time after the date is parsed and ignored, as PostgreSQL does.
pub fn date(text: &str) -> Option<i32> {
    if text.len() > 10 {
        let (day, rest) = text.split_at_checked(10)?;
        time_and_offset(rest.strip_prefix(['T', 't', ' '])?)?;
        return date(day);
    }
    let &[y1, y2, y3, y4, b'-', m1, m2, b'-', d1, d2] = text.as_bytes() else {
        return parse_infinity(text, i32::MIN, i32::MAX);
    };
    let (year, month, day) = (pair(y1, y2)? * 100 + pair(y3, y4)?, pair(m1, m2)?, pair(d1, d2)?);
    let date = Date::from_calendar_date(year as i32, Month::try_from(month as u8).ok()?, day as u8).ok()?;
    (year >= 1).then(|| date.to_julian_day() - EPOCH_JULIAN_DAY)
}

fn digits(text: &str) -> Option<i64> {
    number(text.as_bytes())
}

/// Reads a number of two digits.
#[inline(always)]
fn pair(tens: u8, ones: u8) -> Option<i64> {
    let (tens, ones) = (tens.wrapping_sub(b'0'), ones.wrapping_sub(b'0'));
    (tens < 10 && ones < 10).then(|| i64::from(tens) * 10 + i64::from(ones))
}

#[inline(always)]
fn number(digits: &[u8]) -> Option<i64> {
    let add = |sum: i64, b: &u8| b.is_ascii_digit().then(|| sum.wrapping_mul(10).wrapping_add(i64::from(b - b'0')));
    if digits.is_empty() { None } else { digits.iter().try_fold(0, add) }
}

/// Parses `hh:mm[:ss[.f]]`, optionally followed by `Z`, `+hh`, `+hhmm` or `+hh:mm`. Returns the time of day and the
/// offset, both in microseconds.
#[inline]
fn time_and_offset(text: &str) -> Option<(i64, i64)> {
    usual_utc_time(text).map(|time| (time, 0)).or_else(|| any_time_and_offset(text.trim_start()))
}

/// Parses the form that most feeds use: `hh:mm:ssZ`, with up to six decimal places. Returns `None` for any other form.
fn usual_utc_time(text: &str) -> Option<i64> {
    const SCALES: [i64; 7] = [1_000_000, 100_000, 10_000, 1_000, 100, 10, 1];
    let &[h, hh, b':', m, mm, b':', s, ss, ref rest @ .., b'Z'] = text.as_bytes() else { return None };
    let (hours, minutes, seconds) = (pair(h, hh)?, pair(m, mm)?, pair(s, ss)?);
    let micros = match rest {
        [] => 0,
        [b'.', fraction @ ..] => SCALES.get(fraction.len())? * number(fraction)?,
        _ => return None,
    };
    (hours < 24 && minutes < 60 && seconds < 60).then_some(((hours * 60 + minutes) * 60 + seconds) * 1_000_000 + micros)
}

#[inline(never)]
fn any_time_and_offset(text: &str) -> Option<(i64, i64)> {
    let end = text.bytes().position(|b| matches!(b, b'Z' | b'z' | b'+' | b'-' | b' ')).unwrap_or(text.len());
    let (time, offset) = text.split_at(end);
    Some((time_of_day(time)?, offset_micros(offset.trim())?))
}

fn time_of_day(text: &str) -> Option<i64> {
    let (hours, rest) = text.split_at_checked(2)?;
    let (minutes, rest) = rest.strip_prefix(':')?.split_at_checked(2)?;
    let (hours, minutes) = (two_digits(hours)?, two_digits(minutes)?);
    let (seconds, micros) = match rest.strip_prefix(':') {
        None if rest.is_empty() => (0, 0),
        None => return None,
        Some(rest) => {
            let (seconds, fraction) = rest.split_at_checked(2)?;
            let fraction = if fraction.is_empty() { "0" } else { fraction.strip_prefix(['.', ','])? };
            (two_digits(seconds)?, fraction_micros(fraction)?)
        }
    };
    // 24:00 is the end of the day. A seconds value of 60 is a leap second, which rolls over into the next minute.
    let valid = minutes < 60 && seconds <= 60 && (hours < 24 || (hours == 24 && minutes + seconds + micros == 0));
    valid.then_some(((hours * 60 + minutes) * 60 + seconds) * 1_000_000 + micros)
}

fn two_digits(text: &str) -> Option<i64> {
    if text.len() == 2 { digits(text) } else { None }
}

/// Converts fractional seconds to microseconds. It rounds like PostgreSQL: through a float, with ties to even.
fn fraction_micros(text: &str) -> Option<i64> {
    digits(text)?;
    if text.len() > 6 {
        return format!("0.{text}").parse::<f64>().ok().map(|part| (part * 1e6).round_ties_even() as i64);
    }
    let six = &text[..text.len().min(6)];
    digits(six).map(|fraction| fraction * 10_i64.pow(6 - six.len() as u32))
}

fn offset_micros(text: &str) -> Option<i64> {
    let (sign, rest) = match text.as_bytes() {
        [] | [b'Z' | b'z'] => return Some(0),
        [b'+', ..] => (1, &text[1..]),
        [b'-', ..] => (-1, &text[1..]),
        _ => return None,
    };
    let (hours, minutes) = match rest.split_at_checked(2)? {
        (hours, "") => (hours, "00"),
        (hours, minutes) => (hours, minutes.strip_prefix(':').unwrap_or(minutes)),
    };
    let (hours, minutes) = (two_digits(hours)?, two_digits(minutes)?);
    (hours < 16 && minutes < 60).then_some(sign * (hours * 60 + minutes) * 60_000_000)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_timestamp_is_parsed_to_microseconds_since_the_year_2000() {
        assert_eq!(timestamp("2000-01-01T00:00:00Z", true), Some(0));
        assert_eq!(timestamp("2000-01-01 00:00:01.5", true), Some(1_500_000));
        assert_eq!(timestamp("1999-12-31T23:59:59.999999Z", true), Some(-1));
        assert_eq!(timestamp("2000-01-01T02:00:00+02:00", true), Some(0));
        assert_eq!(timestamp("2000-01-01T02:00:00+02:00", false), Some(7_200_000_000));
        assert_eq!(timestamp("1999-12-31T18:30:00-0530", true), Some(0));
        assert_eq!(timestamp("2000-01-02", true), Some(DAY_MICROS));
        assert_eq!(timestamp("2026-11-21T10:20:30.123456789Z", true), Some(848_571_630_123_457));
        assert_eq!(timestamp("1999-12-31T23:59:59.9999999Z", true), Some(0));
        assert_eq!((timestamp("-Infinity", true), date("infinity")), (Some(i64::MIN), Some(i32::MAX)));
    }

    #[test]
    fn dates_account_for_leap_years() {
        assert_eq!(date("2000-02-29"), Some(59));
        assert_eq!(date("2000-03-01"), Some(60));
        assert_eq!(date("1900-02-29"), None);
        assert_eq!(date("1970-01-01"), Some(-(EPOCH_DAYS as i32)));
        assert_eq!(date("2024-12-31"), Some(9131));
    }

    #[test]
    fn a_utc_offset_can_move_a_timestamp_outside_the_years_1_to_9999() {
        let in_utc = |text| format_timestamp(timestamp(text, true).unwrap(), "+00");
        assert_eq!(in_utc("9999-12-31T23:00:00-02:00"), "10000-01-01 01:00:00+00");
        assert_eq!(in_utc("0001-01-01T01:00:00+02:00"), "0001-12-31 23:00:00+00 BC");
    }

    #[test]
    fn an_invalid_timestamp_parses_to_none() {
        for bad in [
            "",
            "now",
            "2000-13-01T00:00:00Z",
            "2000-01-01T25:00Z",
            "2000-01-01T1:00Z",
            "2000-01-01x",
            "2000-01-01T00:00:00+99",
            "2000-01-01T00:00:00.Z",
            "ä000-01-01",
            "2000-01-01T00:00:00+0é",
            "2000-01-01T00:00:00+01:0:2",
            "2000-01-01T00:00:00+0:100",
        ] {
            assert_eq!(timestamp(bad, true), None, "{bad}");
        }
    }

    proptest! {
        #[test]
        fn the_fast_path_for_utc_times_agrees_with_the_general_parser(text in "[0-2][0-9]:[0-6][0-9]:[0-6][0-9](\\.[0-9]{0,7})?Z") {
            prop_assert_eq!(time_and_offset(&text), any_time_and_offset(&text));
        }

        #[test]
        fn parsing_arbitrary_text_never_panics(text in r"[0-9]{4}-[01][0-9]-[0-3][0-9]([T ][0-9]{2}:[0-9]{2}(:[0-9]{2}(\.[0-9é]{0,9})?)?[-+Zé]?[0-9é:]{0,6})?|\PC{0,30}") {
            for zoned in [false, true] {
                let _time = timestamp(&text, zoned);
            }
            let _date = date(&text);
        }

        #[test]
        fn a_timestamp_is_unchanged_after_formatting_and_parsing(
            year in 2i64..9999, month in 1i64..=12, day in 1i64..=28, seconds in 0i64..86_399, offset in -12i64..=14,
        ) {
            let at = |seconds: i64| {
                let (h, m, s) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
                format!("{year:04}-{month:02}-{day:02}T{h:02}:{m:02}:{s:02}{offset:+03}:00")
            };
            let micros = timestamp(&at(seconds), true).unwrap();
            prop_assert_eq!(timestamp(&at(seconds + 1), true).unwrap() - micros, 1_000_000);
            prop_assert_eq!(timestamp(&at(seconds), false).unwrap() - micros, offset * 3_600_000_000);
            prop_assert_eq!(timestamp(&format_timestamp(micros, ""), true), Some(micros));
            let next = format!("{year:04}-{month:02}-{:02}", day + 1);
            // Skip the check if the next day does not exist, as with 29 February outside leap years.
            if let Some(next) = date(&next) {
                prop_assert_eq!(next, date(&at(0)[..10]).unwrap() + 1);
            }
        }
    }
}
