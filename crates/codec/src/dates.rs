//! Dates that start with their day or month, such as `05.01.2026` and `1/5/26`.

use std::ops::Range;

use tenure_document::flow::spec::DateOrder;
use time::{Date, Month};

/// The result of interpreting the date in a text.
#[derive(PartialEq, Eq, Debug)]
pub enum Reading {
    /// The text with its date rewritten in ISO 8601.
    Iso(String),
    /// The date is valid with either the day or the month first, and no order was specified.
    Ambiguous,
    /// The date does not exist in the calendar.
    Impossible,
}

/// Interprets the date in a text. Returns `None` if the text has no date that starts with a day or month.
///
/// A date with dots is always read day first. Other dates are read in `order`. If `order` is `None`, they are read in
/// the only order that gives a valid date. An array or a range may contain several dates.
pub fn read(text: &str, order: Option<DateOrder>) -> Option<Reading> {
    if !text.trim_start().starts_with(['{', '[', '(']) {
        return read_one(text, order);
    }
    let (mut iso, mut has_date) = (String::with_capacity(text.len()), false);
    for part in text.split_inclusive(['{', '[', '(', ',', '"']) {
        match read_one(part, order) {
            Some(Reading::Iso(part)) => (iso, has_date) = (iso + &part, true),
            Some(other) => return Some(other),
            None => iso.push_str(part),
        }
    }
    has_date.then_some(Reading::Iso(iso))
}

fn read_one(text: &str, order: Option<DateOrder>) -> Option<Reading> {
    let (span, separator, [first, second, year]) = find(text)?;
    let has_century = year.len() == 4;
    let [first, second, year]: [u32; 3] = [first, second, year].map(|digits| digits.parse().unwrap_or_default());
    // PostgreSQL uses the same cut-off for two-digit years.
    let year = if has_century { year } else { year + if year < 70 { 2000 } else { 1900 } };
    let iso = |day: u32, month: u32| {
        let date = Date::from_calendar_date(year as i32, Month::try_from(month as u8).ok()?, day as u8);
        (year >= 1 && date.is_ok()).then(|| format!("{year:04}-{month:02}-{day:02}"))
    };
    let date =
        match (if separator == '.' { Some(DateOrder::Dmy) } else { order }, iso(first, second), iso(second, first)) {
            (Some(DateOrder::Dmy), date, _) | (Some(DateOrder::Mdy), _, date) => date,
            // With a two-digit year, the first number could also be the year.
            (None, ..) if !has_century => return Some(Reading::Ambiguous),
            (None, Some(one), Some(other)) if one != other => return Some(Reading::Ambiguous),
            (None, one, other) => one.or(other),
        };
    let with = |date| Reading::Iso(format!("{}{date}{}", &text[..span.start], &text[span.end..]));
    Some(date.map_or(Reading::Impossible, with))
}

/// Finds the first three numbers that are joined by the same separator. Returns `None` if they cannot be a date that
/// ends with the year.
fn find(text: &str) -> Option<(Range<usize>, char, [&str; 3])> {
    let bytes = text.as_bytes();
    let starts_word = |at: &usize| *at == 0 || matches!(bytes[at - 1], b' ' | b'\t');
    let mut starts = (0..bytes.len().min(MAX_OFFSET)).filter(|at| bytes[*at].is_ascii_digit()).filter(starts_word);
    let (start, (length, separator, numbers)) = starts.find_map(|at| Some((at, three_numbers(&text[at..])?)))?;
    let is_date = numbers[0].len() <= 2 && numbers[1].len() <= 2 && matches!(numbers[2].len(), 1 | 2 | 4);
    is_date.then_some((start..start + length, separator, numbers))
}

/// A date is only recognised if it begins within this many bytes of the start of the text. This leaves room for a
/// leading weekday or time, but avoids searching long texts.
const MAX_OFFSET: usize = 40;

/// Parses three numbers at the start of `text`. Returns their total length in bytes, their separator, and their digits.
fn three_numbers(text: &str) -> Option<(usize, char, [&str; 3])> {
    fn number(text: &str) -> Option<(&str, &str)> {
        Some(text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())).filter(|(it, _)| !it.is_empty())
    }
    let (first, rest) = number(text)?;
    let separator = rest.chars().next().filter(|it| matches!(it, '.' | '/' | '-' | ' '))?;
    let (second, rest) = number(rest[1..].trim_start_matches(' '))?;
    let (third, rest) = number(rest.strip_prefix(separator)?.trim_start_matches(' '))?;
    let rest = rest.strip_prefix('.').filter(|it| it.is_empty() || it.starts_with(' ')).unwrap_or(rest);
    (separator != ' ' || third.len() == 4).then_some((text.len() - rest.len(), separator, [first, second, third]))
}

#[cfg(test)]
mod tests {
    use super::{
        DateOrder::{Dmy, Mdy},
        *,
    };

    fn iso(text: &str) -> Option<Reading> {
        Some(Reading::Iso(text.to_owned()))
    }

    #[test]
    fn a_date_with_dots_is_parsed_as_day_month_year() {
        for order in [None, Some(Dmy), Some(Mdy)] {
            for text in ["05.01.2026", "5.1.2026", "5. 1. 2026.", "05.01.26"] {
                assert_eq!(read(text, order), iso("2026-01-05"), "{text}");
            }
            assert_eq!(read("Mon 13.01.2026 10:30", order), iso("Mon 2026-01-13 10:30"));
            assert_eq!(read("01.13.2026", order), Some(Reading::Impossible));
        }
    }

    #[test]
    fn an_ambiguous_date_needs_the_date_order_setting() {
        for text in ["05/01/2026", "5-1-2026", "05 01 2026", "05/01/26"] {
            let readings = [None, Some(Dmy), Some(Mdy)].map(|order| read(text, order));
            assert_eq!(readings, [Some(Reading::Ambiguous), iso("2026-01-05"), iso("2026-05-01")], "{text}");
        }
        assert_eq!([read("13/01/2026", None), read("01/13/2026", None)], [iso("2026-01-13"), iso("2026-01-13")]);
        assert_eq!(read("03/03/2026", None), iso("2026-03-03"));
        assert_eq!(read("13/01/2026", Some(Mdy)), Some(Reading::Impossible));
    }

    #[test]
    fn every_date_in_an_array_or_range_is_converted_to_iso_format() {
        assert_eq!(read("{05.01.2026,NULL,\"6.1.6 10:00\"}", None), iso("{2026-01-05,NULL,\"2006-01-06 10:00\"}"));
        assert_eq!(read("[05/01/2026, 06/02/2026)", Some(Dmy)), iso("[2026-01-05, 2026-02-06)"));
        assert_eq!(read("[[\"13/01/2026\"],[\"05/01/2026\"]]", None), Some(Reading::Ambiguous));
    }

    #[test]
    fn only_dates_that_start_with_a_numeric_day_or_month_are_rewritten() {
        for text in ["2026-01-05", "2026/01/05 10.30.15", "2026.01.05", "5 Jan 2026", "20260105", "", "n/a", "1.5"] {
            assert_eq!(read(text, Some(Dmy)), None, "{text}");
        }
    }
}
