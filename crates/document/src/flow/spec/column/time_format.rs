//! Time formats in the style of `strftime`.
//!
//! `jiff` reads each directive, but never an entire format. Its own rules for a format differ from the released ones:
//! it compares the weekday with the date, is strict about letter case and offsets, reads `26` as a year of four digits,
//! and turns a leap second into the second before it.

mod parts;

use std::str::FromStr;

use self::parts::TimeParts;
use super::LocalZone;
use crate::parse_error::ParseError;

/// Maximum length of a column's `format`, in bytes.
pub const MAX_TIME_FORMAT_BYTES: usize = 128;

const EXAMPLE: &str = "\"%Y-%m-%d %H:%M:%S%.f\"";
const DIRECTIVES: &str = "%Y %y %m %b %B %d %e %j %a %A %H %I %p %M %S %f %.f %z %Z %F %T %R %D %%";

/// A validated time format, such as `%Y/%m/%d %H:%M:%S%.f`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TimeFormat(Box<[Item]>);

/// The reason why a text could not be read with a [`TimeFormat`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TimeMismatch {
    /// The text does not match the format from this byte offset onwards.
    At(usize),
    /// The format has no offset, and the text names neither UTC nor the column's time zone at that time.
    UnknownZone,
    /// The date does not exist in the calendar.
    NoSuchDate,
}

/// One element of a format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Item {
    Literal(char),
    /// One or more whitespace characters.
    Space,
    Year,
    ShortYear,
    Month,
    MonthName,
    Day,
    DayOfYear,
    Weekday,
    Hour,
    Hour12,
    Period,
    Minute,
    Second,
    Fraction,
    /// A dot and a fraction, or nothing.
    OptionalFraction,
    Offset,
    ZoneName,
}

impl Item {
    /// Returns the items for a directive, which is given without `%` and flags.
    fn of(directive: &str) -> Option<&'static [Item]> {
        use Item::*;
        Some(match directive {
            "Y" => &[Year],
            "y" => &[ShortYear],
            "m" => &[Month],
            "b" | "B" | "h" => &[MonthName],
            "d" | "e" => &[Day],
            "j" => &[DayOfYear],
            "a" | "A" => &[Weekday],
            "H" | "k" => &[Hour],
            "I" | "l" => &[Hour12],
            "p" | "P" => &[Period],
            "M" => &[Minute],
            "S" => &[Second],
            "f" | "3f" | "6f" | "9f" => &[Fraction],
            ".f" | ".3f" | ".6f" | ".9f" => &[OptionalFraction],
            "z" | ":z" => &[Offset],
            "Z" => &[ZoneName],
            "F" => &[Year, Literal('-'), Month, Literal('-'), Day],
            "D" => &[Month, Literal('/'), Day, Literal('/'), ShortYear],
            "T" => &[Hour, Literal(':'), Minute, Literal(':'), Second],
            "R" => &[Hour, Literal(':'), Minute],
            "n" | "t" => &[Space],
            "%" => &[Literal('%')],
            _ => return None,
        })
    }

    /// Returns the part of a time that the item sets.
    fn part(self) -> Option<&'static str> {
        Some(match self {
            Item::Literal(_) | Item::Space | Item::Weekday | Item::ZoneName => return None,
            Item::Year | Item::ShortYear => "year",
            Item::Month | Item::MonthName => "month",
            Item::Day | Item::DayOfYear => "day",
            Item::Hour | Item::Hour12 => "hour",
            Item::Period => "AM or PM",
            Item::Minute => "minute",
            Item::Second => "second",
            Item::Fraction | Item::OptionalFraction => "fraction",
            Item::Offset => "offset",
        })
    }

    fn is_digits(self) -> bool {
        use Item::*;
        matches!(self, Year | ShortYear | Month | Day | DayOfYear | Hour | Hour12 | Minute | Second | Fraction)
    }
}

impl FromStr for TimeFormat {
    type Err = ParseError;

    fn from_str(format: &str) -> Result<TimeFormat, ParseError> {
        if format.len() > MAX_TIME_FORMAT_BYTES {
            return Err(ParseError(format!("is too long; it must have at most {MAX_TIME_FORMAT_BYTES} bytes")));
        }
        let (mut items, mut rest) = (Vec::new(), format.trim_ascii());
        while let Some(first) = rest.chars().next() {
            rest = &rest[first.len_utf8()..];
            if first != '%' {
                items.push(if first.is_ascii_whitespace() { Item::Space } else { Item::Literal(first) });
                continue;
            }
            let last = rest.char_indices().find(|(_, c)| !matches!(c, '-' | '_' | '.' | ':' | '0'..='9'));
            let (directive, after) = rest.split_at(last.map_or(rest.len(), |(at, c)| at + c.len_utf8()));
            // The padding flags are accepted and ignored, because padding is optional.
            let name = directive.strip_prefix(['-', '_', '0']).unwrap_or(directive);
            items.extend(Item::of(name).ok_or_else(|| ParseError(unknown_directive(directive)))?);
            rest = after;
        }
        items.dedup_by(|one, other| (*one, *other) == (Item::Space, Item::Space));
        let format = TimeFormat(items.into());
        format.problem().map(ParseError).map_or(Ok(format), Err)
    }
}

fn unknown_directive(directive: &str) -> String {
    match directive {
        "" => "ends with %; write %% for a percent sign".to_owned(),
        "s" => "%s is not supported; for seconds since 1970, use `epoch: s` instead of `format`".to_owned(),
        _ => format!("%{} is not a supported directive; use {DIRECTIVES}", directive.escape_debug()),
    }
}

impl TimeFormat {
    /// True if the format has a time of day.
    pub fn has_time(&self) -> bool {
        self.count("hour") > 0
    }

    /// True if `format` is valid, and has no year.
    pub(crate) fn lacks_year(format: &str) -> bool {
        format.parse::<TimeFormat>().is_ok_and(|format| format.count("year") == 0)
    }

    pub(super) fn has_offset(&self) -> bool {
        self.count("offset") > 0
    }

    fn count(&self, part: &str) -> usize {
        self.0.iter().filter(|item| item.part() == Some(part)).count()
    }

    /// Returns the reason why the format does not identify exactly one time, if there is one.
    fn problem(&self) -> Option<String> {
        if let Some(part) = self.0.iter().filter_map(|item| item.part()).find(|part| self.count(part) > 1) {
            let hint = if matches!(part, "month" | "minute") { "; %m is the month, and %M is the minute" } else { "" };
            return Some(format!("has more than one {part}{hint}"));
        }
        let (has, has_item) = (|part| self.count(part) > 0, |item| self.0.contains(&item));
        let rules = [
            (!has("month") && !has_item(Item::DayOfYear), "has no month (%m or %b)"),
            (!has("day"), "has no day (%d)"),
            (has("month") && has_item(Item::DayOfYear), "has both a month and a day of the year (%j)"),
            (has("minute") && !has("hour"), "has a minute but no hour (%H)"),
            (has("second") && !has("minute"), "has a second but no minute (%M)"),
            (has("fraction") && !has("second"), "has a fraction but no second (%S)"),
            (has("offset") && !has("hour"), "has an offset but no hour (%H)"),
            (has_item(Item::Hour12) && !has_item(Item::Period), "has a 12-hour clock (%I) but no AM or PM (%p)"),
            (has_item(Item::Period) && !has_item(Item::Hour12), "has AM or PM (%p) but no 12-hour clock (%I)"),
        ];
        let (_, problem) = rules.into_iter().find(|(applies, _)| *applies)?;
        Some(format!("{problem}; a complete format looks like {EXAMPLE}"))
    }

    /// Reads a time. Returns the seconds since 1970 and the nanoseconds within that second. `zone` applies to a time
    /// without an offset. `arrived` is in seconds since 1970, and determines a missing year.
    pub fn read(&self, text: &str, zone: Option<&LocalZone>, arrived: i64) -> Result<(i64, u32), TimeMismatch> {
        let (mut parts, mut rest) = (TimeParts::default(), text);
        for (at, item) in self.0.iter().enumerate() {
            let neighbours = [at.wrapping_sub(1), at + 1].map(|at| self.0.get(at).copied());
            let length = match item {
                Item::ZoneName if !rest.is_empty() && !self.has_offset() => {
                    parts.read_zone(rest, zone.is_some()).ok_or(TimeMismatch::UnknownZone)?
                }
                _ => parts.read(*item, neighbours, rest).ok_or(TimeMismatch::At(text.len() - rest.len()))?,
            };
            rest = &rest[length..];
        }
        if !rest.is_empty() {
            return Err(TimeMismatch::At(text.len() - rest.len()));
        }
        parts.unix_time(zone, arrived)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-01-05T15:04:05Z.
    const TIME: i64 = 1_767_625_445;
    const MIDNIGHT: i64 = 1_767_571_200;

    fn read(format: &str, text: &str) -> Result<(i64, u32), TimeMismatch> {
        format.parse::<TimeFormat>().unwrap().read(text, None, 0)
    }

    #[test]
    fn common_formats_parse_to_the_same_time() {
        for (format, text) in [
            ("%F %T", "2026-01-05 15:04:05"),
            ("%FT%TZ", "2026-01-05t15:04:05z"),
            ("%Y%m%d%H%M%S", "20260105150405"),
            ("%d/%b/%Y:%T %z", "05/JAN/2026:16:04:05 +0100"),
            ("%a, %d %b %Y %T %Z", "mon, 5 january 2026 15:04:05 GMT"),
            ("%A %B %e %T %Y", "Monday Jan  5 15:04:05 2026"),
            ("%-m/%-d/%y %I:%M:%S %p", "1/5/26 3:04:05 pm"),
            ("%Y-%j %T%:z", "2026-005 14:34:05-00:30"),
            ("%F %T%z", "2026-01-05 10:04:05-05"),
            ("%F %T%z", "2026-01-05 15:04:05Z"),
            ("%F %T%.f %z %Z", "2026-01-05 16:04:05 +0100 CET"),
            ("%F %I:%M:%S %p", "2026-01-05 3:04:05\u{202f}PM"),
            ("%a %F %T", "Sunday 2026-01-05 15:04:05"),
            ("%m-%d %T%z%Y", "01-05 16:04:05+01002026"),
            ("%Y年%m月%d日 %T", "2026年1月5日 15:04:05"),
        ] {
            assert_eq!(read(format, text), Ok((TIME, 0)), "{format} {text}");
        }
    }

    #[test]
    fn fractional_seconds_are_optional_and_may_have_any_length() {
        for (fraction, nanos) in [("", 0), (".3", 300_000_000), (".318353", 318_353_000), (".123456789", 123_456_789)] {
            let text = format!("2026-01-05 15:04:05{fraction} +0000 UTC");
            assert_eq!(read("%Y-%m-%d %H:%M:%S%.f %z UTC", &text), Ok((TIME, nanos)));
        }
        assert_eq!(read("%F %T,%f", "2026-01-05 15:04:05,25"), Ok((TIME, 250_000_000)));
    }

    #[test]
    fn midnight_noon_and_a_leap_second_are_parsed_correctly() {
        assert_eq!(read("%d.%m.%Y", "5.1.2026"), Ok((MIDNIGHT, 0)));
        assert_eq!(read("%F %I %p", "2026-01-05 12 AM"), Ok((MIDNIGHT, 0)));
        assert_eq!(read("%F %I %p", "2026-01-05 12 PM"), Ok((MIDNIGHT + 43_200, 0)));
        assert_eq!(read("%F %T", "2026-01-04 23:59:60"), Ok((MIDNIGHT, 0)));
        assert_eq!(read("%F %R", "2026-01-04 24:00"), Ok((MIDNIGHT, 0)));
        assert_eq!(read("%D", "01/01/70"), Ok((0, 0)));
        assert_eq!(read("%D", "01/01/69"), read("%F", "2069-01-01"));
        assert_eq!(read("%d %b %Y", "5 Sept 2026"), read("%Y %d%bT%H", "2026 05SepT00"));
    }

    #[test]
    fn a_time_without_a_year_gets_the_year_that_is_nearest_to_its_arrival() {
        let (format, seconds) = ("%b %e %T".parse::<TimeFormat>().unwrap(), |text| read("%F %T", text).unwrap().0);
        for (text, arrived, expected) in [
            ("Dec 31 23:59:59", "2027-01-01 00:00:01", "2026-12-31 23:59:59"),
            ("Jan  1 00:00:00", "2026-12-31 23:59:59", "2027-01-01 00:00:00"),
            ("Jun 14 15:16:01", "2026-11-01 00:00:00", "2026-06-14 15:16:01"),
            ("Feb 29 12:00:00", "2025-01-01 00:00:00", "2024-02-29 12:00:00"),
        ] {
            assert_eq!(format.read(text, None, seconds(arrived)), Ok((seconds(expected), 0)), "{text}");
        }
        assert_eq!(format.read("Feb 30 12:00:00", None, TIME), Err(TimeMismatch::NoSuchDate));
    }

    #[test]
    fn a_local_time_is_converted_with_the_offset_of_its_zone_at_that_time() {
        let zone = LocalZone::named("Europe/Berlin").unwrap();
        let local = |format: &str, text| format.parse::<TimeFormat>().unwrap().read(text, Some(&zone), TIME);
        for (format, text, utc) in [
            ("%F %R", "2026-01-05 12:00", "2026-01-05 11:00"),
            ("%F %R", "2026-07-05 12:00", "2026-07-05 10:00"),
            ("%F %R", "2026-03-29 02:30", "2026-03-29 01:30"),
            ("%F %R", "2026-10-25 02:30", "2026-10-25 00:30"),
            ("%F %R %Z", "2026-10-25 02:30 CEST", "2026-10-25 00:30"),
            ("%F %R %Z", "2026-10-25 02:30 cet", "2026-10-25 01:30"),
            ("%F %R %Z", "2026-10-25 02:30 UTC", "2026-10-25 02:30"),
            ("%b %e %R", "Jan 1 00:30", "2025-12-31 23:30"),
        ] {
            assert_eq!(local(format, text), read("%F %R", utc), "{text}");
        }
        assert_eq!(local("%F %R %Z", "2026-01-05 12:00 EST"), Err(TimeMismatch::UnknownZone));
    }

    #[test]
    fn text_that_does_not_match_the_format_is_an_error() {
        for (format, text, mismatch) in [
            ("%F", "2026-02-30", TimeMismatch::NoSuchDate),
            ("%F", "2026-13-01", TimeMismatch::At(5)),
            ("%F", "26-01-05", TimeMismatch::At(0)),
            ("%F", "2026-01-05 15:04", TimeMismatch::At(10)),
            ("%F %T", "2026-01-05", TimeMismatch::At(10)),
            ("%F %T", "2026-01-05 25:00:00", TimeMismatch::At(11)),
            ("%F %T", "2026-01-05 15:04:61", TimeMismatch::At(17)),
            ("%F %T", "2026-01-05 24:00:01", TimeMismatch::NoSuchDate),
            ("%F %I %p", "2026-01-05 13 PM", TimeMismatch::At(11)),
            ("%F %H%M%S", "2026-01-05 12345", TimeMismatch::At(15)),
            ("%F %T %Z", "2026-01-05 15:04:05 CST", TimeMismatch::UnknownZone),
            ("%F %T %Z", "2026-01-05 15:04:05 GMT+1", TimeMismatch::At(23)),
        ] {
            assert_eq!(read(format, text), Err(mismatch), "{format} {text}");
        }
    }

    #[test]
    fn an_invalid_time_format_is_rejected_with_a_specific_error() {
        for (format, cause) in [
            ("%F %Q", "%Q is not a supported directive"),
            ("%F %T%.2f", "%.2f is not"),
            ("%F %é", "%é is not"),
            ("%F %", "ends with %"),
            ("%s", "`epoch: s`"),
            ("yyyy-MM-dd", "has no month"),
            ("%Y-%M-%d", "has no month"),
            ("%Y-%m-%d %H:%m", "%M is the minute"),
            ("%F %I:%M", "no AM or PM"),
            ("%F %H:%M %p", "no 12-hour clock"),
            (&"%F".repeat(65), "too long"),
        ] {
            let error = format.parse::<TimeFormat>().unwrap_err().0;
            assert!(error.contains(cause), "{format}: {error}");
        }
    }
}
