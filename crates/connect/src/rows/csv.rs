//! A table as text: the first line names the columns. Every value is text, and an empty one is missing.

use std::collections::BTreeMap;

use csv::{ReaderBuilder, StringRecord, Trim};

use super::RowList;

const SEPARATORS: [u8; 4] = *b",;\t|";

pub(super) fn parse(text: &str) -> Result<RowList, String> {
    // The reader would take all lines behind such a quote for one value, and their rows would seem to be gone.
    let ends_field =
        |behind: &str| behind.trim_start_matches(' ').bytes().next().is_none_or(|it| b",;\t|\r\n".contains(&it));
    if text.matches('"').count() % 2 == 1 || !text.split('"').skip(2).step_by(2).all(ends_field) {
        return Err("a quote (\") is not closed; a value with one stands in quotes, and has it twice".to_owned());
    }
    let (separator, text) = match text.as_bytes() {
        [b's', b'e', b'p', b'=', separator, b'\r' | b'\n', ..] => (*separator, &text[5..]),
        _ => (separator(text)?, text),
    };
    let mut lines = lines(text, separator);
    let names = lines.next().ok_or("it is empty; its first line has to name the columns")?;
    for (at, name) in names.iter().enumerate().filter(|(_, name)| !name.is_empty()) {
        if let Some(first) = names.iter().take(at).position(|other| other.eq_ignore_ascii_case(name)) {
            return Err(format!("columns {} and {} have the same name", first + 1, at + 1));
        }
    }
    let mut rows = RowList::default();
    for line in lines {
        if line.len() < filled(&names) || filled(&line) > names.len() {
            let number = line.position().map_or(0, csv::Position::line);
            return Err(format!("line {number} has {} fields, and the first one names {}", line.len(), names.len()));
        }
        rows.push(&names.iter().zip(&line).filter(|(_, value)| !value.is_empty()).collect::<BTreeMap<_, _>>())?;
    }
    Ok(rows)
}

/// How many fields there are without the empty ones at the end.
fn filled(line: &StringRecord) -> usize {
    line.len() - line.iter().rev().take_while(|field| field.is_empty()).count()
}

/// The lines that are not empty. A flexible reader of UTF-8 in memory has no errors.
fn lines(text: &str, separator: u8) -> impl Iterator<Item = StringRecord> {
    let mut reader = ReaderBuilder::new();
    reader.delimiter(separator).has_headers(false).flexible(true).trim(Trim::All);
    reader.from_reader(text.as_bytes()).into_records().flatten().filter(|line| filled(line) > 0)
}

/// The one that makes most columns of the first line.
fn separator(text: &str) -> Result<u8, String> {
    let mut columns = SEPARATORS.map(|it| (lines(text, it).next().map_or(0, |names| names.len()), it));
    columns.sort_unstable();
    let [.., (fewer, other), (most, best)] = columns;
    if most > 1 && fewer == most {
        let (best, other) = (char::from(best), char::from(other));
        return Err(format!(
            "both {best:?} and {other:?} may separate the columns; begin with a line such as sep={best}"
        ));
    }
    Ok(best)
}
