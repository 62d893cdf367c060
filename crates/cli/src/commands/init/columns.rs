//! Chooses the names and SQL types of the columns for a feed's fields.

use std::{collections::HashSet, ops::Range};

use tenure_codec::record::Cell;
use tenure_document::flow::spec::EpochUnit;
use tenure_sinks::postgres::declared::check_value;

/// Maximum length of a name before a number is appended to make it unique. SQL names have at most 63 characters.
const MAX_NAME_CHARS: usize = 56;
/// The column that holds the entire record.
pub(super) const RAW_COLUMN: &str = "raw";
/// The names of PostgreSQL's system columns.
const SYSTEM_COLUMNS: [&str; 6] = ["tableoid", "xmin", "cmin", "xmax", "cmax", "ctid"];
/// The words in the names of fields that may hold a Unix time. A word that contains `time` is one of them too.
const TIME_WORDS: [&str; 13] =
    ["dt", "reported", "ts", "t", "e", "at", "date", "tms", "ttms", "epoch", "created", "updated", "when"];
/// The last words of the names of fields that are always integers.
const INTEGER_WORDS: [&str; 8] = ["id", "seq", "sequence", "seqno", "offset", "lsn", "n", "number"];
/// The years 2001 to 2099, in seconds since 1970.
const RECENT_SECONDS: Range<f64> = 978_307_200.0..4_102_444_800.0;

/// Converts any text to an SQL name in lower case, with `_` between its words.
pub(super) fn sql_name(text: &str) -> String {
    let (mut spaced, mut previous) = (String::new(), ' ');
    for c in text.chars() {
        if c.is_ascii_uppercase() && previous.is_ascii_lowercase() {
            spaced.push(' ');
        }
        spaced.push(if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { ' ' });
        previous = c;
    }
    let mut words: Vec<&str> = spaced.split_whitespace().collect();
    if words.first().is_none_or(|word| word.starts_with(|c: char| c.is_ascii_digit())) {
        words.insert(0, "field");
    }
    words.join("_").chars().take(MAX_NAME_CHARS).collect()
}

/// Returns a different column name for each pointer.
pub(super) fn unique_names<'p>(pointers: impl Iterator<Item = &'p str>) -> Vec<String> {
    let mut taken: HashSet<String> = SYSTEM_COLUMNS.into_iter().chain([RAW_COLUMN]).map(str::to_owned).collect();
    let unique = |pointer: &str| {
        let base = sql_name(&pointer.replace("~1", "/").replace("~0", "~"));
        let (mut name, mut number) = (base.clone(), 1);
        while !taken.insert(name.clone()) {
            number += 1;
            name = format!("{base}_{number}");
        }
        name
    };
    pointers.map(unique).collect()
}

/// Returns the narrowest type that holds all of these JSON values.
pub(super) fn sql_type(values: &[&str]) -> &'static str {
    let widest = |one, other| match (one, other) {
        _ if one == other => one,
        ("bigint" | "numeric", "bigint" | "numeric") => "numeric",
        _ => "text",
    };
    values.iter().map(|json| type_of(json)).reduce(widest).unwrap_or("text")
}

/// Like [`sql_type`], but integers are `numeric` unless they are IDs or counters, because `21` may be followed by `21.4`.
pub(super) fn column_type(pointer: &str, values: &[&str]) -> &'static str {
    let is_counter = || sql_name(pointer).rsplit('_').next().is_some_and(|word| INTEGER_WORDS.contains(&word));
    match sql_type(values) {
        "bigint" if !is_counter() => "numeric",
        other => other,
    }
}

/// Returns the unit of a field that holds Unix times. The name matters because an ID can be in the same range.
pub(super) fn epoch_unit(pointer: &str, values: &[&str]) -> Option<EpochUnit> {
    let name = sql_name(pointer.rsplit('/').next()?);
    let is_time = !values.is_empty() && name.split('_').any(|word| word.contains("time") || TIME_WORDS.contains(&word));
    let is_recent = |json: &str, per_second: f64| {
        json.trim_matches('"').parse::<f64>().is_ok_and(|number| RECENT_SECONDS.contains(&(number / per_second)))
    };
    let mut units = EpochUnit::ALL.into_iter().zip([1.0, 1e3, 1e6, 1e9]).filter(|_| is_time);
    units.find(|(_, per_second)| values.iter().all(|json| is_recent(json, *per_second))).map(|(unit, _)| unit)
}

fn type_of(json: &str) -> &'static str {
    match json.as_bytes().first() {
        Some(b'{' | b'[') => "jsonb",
        Some(b't' | b'f') => "boolean",
        Some(b'"') => type_of_string(json.trim_matches('"')),
        _ if json.parse::<i64>().is_ok() => "bigint",
        _ => "numeric",
    }
}

/// A string of digits stays text, because it may be an identifier with leading zeros.
fn type_of_string(text: &str) -> &'static str {
    let starts_like = |pattern: &str| {
        let matches = |(expected, byte): (u8, u8)| expected == byte || expected == b'0' && byte.is_ascii_digit();
        text.len() >= pattern.len() && pattern.bytes().zip(text.bytes()).all(matches)
    };
    let candidate = match text.len() {
        _ if starts_like("0000-00-00T00:00") || starts_like("0000-00-00 00:00") => {
            // A time without an offset may be a local one.
            if text[16..].contains(['Z', 'z', '+', '-', 'U']) { "timestamptz" } else { "timestamp" }
        }
        10 if starts_like("0000-00-00") => "date",
        36 => "uuid",
        _ => "text",
    };
    if check_value(candidate, Cell::Text(text), false).is_ok() { candidate } else { "text" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_field_gets_a_unique_and_valid_column_name() {
        let names = unique_names(["/tradeId", "/trade id", "/0", "/ü", "/raw", "/xmin", "/a~1b"].into_iter());
        assert_eq!(names, ["trade_id", "trade_id_2", "field_0", "field", "raw_2", "xmin_2", "a_b"]);
    }

    #[test]
    fn a_number_is_a_time_only_if_its_name_and_all_of_its_values_fit() {
        for (pointer, values, expected) in [
            ("/data/E", &["1633998525774"][..], Some(EpochUnit::Milliseconds)),
            ("/microtimestamp", &["\"1641343708525684\""], Some(EpochUnit::Microseconds)),
            ("/createdAt", &["1641343708.5"], Some(EpochUnit::Seconds)),
            ("/sequenceStart", &["1612712745695"], None),
            ("/timeout", &["1641343708", "30"], None),
        ] {
            assert_eq!(epoch_unit(pointer, values), expected, "{pointer}");
        }
    }

    #[test]
    fn the_inferred_column_type_fits_every_sampled_value() {
        for (values, expected) in [
            (&["1", "2"][..], "bigint"),
            (&["1", "2.5"], "numeric"),
            (&["99999999999999999999"], "numeric"),
            (&["1", "\"x\""], "text"),
            (&["\"007\""], "text"),
            (&["\"2026-01-31T12:00:00Z\""], "timestamptz"),
            (&["\"2026-01-31\""], "date"),
            (&["\"00000000-0000-0000-0000-00000000000a\""], "uuid"),
            (&["[1]", "{}"], "jsonb"),
            (&[], "text"),
        ] {
            assert_eq!(sql_type(values), expected, "{values:?}");
        }
    }
}
