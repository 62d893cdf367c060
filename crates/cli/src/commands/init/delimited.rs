//! Recognises CSV in the lines of a sample, and converts its rows to JSON with the `csv` codec.

use std::borrow::Cow;

use serde_json::{Value, json};
use tenure_codec::{
    decoder::Decoder,
    record::{Batch, Cell},
};
use tenure_document::{flow::Document, list::csv};

/// Minimum number of fields in CSV without a header. A line of a log often has one comma, as in `12:00:00,123`.
const MIN_UNNAMED_FIELDS: usize = 3;

pub(super) struct Delimited {
    pub(super) delimiter: char,
    /// The names that are made up for a feed without a header. Empty if the feed has a header.
    pub(super) fields: Vec<String>,
    /// Each row as a JSON object.
    pub(super) records: Vec<String>,
}

impl Delimited {
    /// Returns `None` unless all rows have the same number of fields, and either a header or a field of numbers.
    pub(super) fn of(lines: &[String]) -> Option<Delimited> {
        let text = lines.join("\n") + "\n";
        // The comma is tried last, because it also occurs in numbers.
        csv::SEPARATORS.into_iter().rev().find_map(|delimiter| {
            let rows = csv::split(&text, delimiter);
            let (first, rest) = rows.split_first().filter(|(first, rest)| first.len() > 1 && !rest.is_empty())?;
            rest.iter().all(|row| row.len() == first.len()).then_some(())?;
            let is_name = |(at, text): (usize, &Cow<'_, str>)| {
                let is_repeated = first[..at].contains(text) || rest.iter().any(|row| row[at] == *text);
                text.contains(char::is_alphabetic) && !text.starts_with(char::is_numeric) && !is_repeated
            };
            let is_numeric = |at: usize| rest.iter().all(|row| row[at].parse::<f64>().is_ok());
            let has_numbers = (0..first.len()).any(is_numeric);
            let names_numbers = first.iter().enumerate().any(|field| is_name(field) && is_numeric(field.0));
            // Without numbers, only short names distinguish a header from a sentence.
            let has_header = names_numbers
                || first.iter().enumerate().all(is_name)
                    && (has_numbers || first.iter().all(|name| name.split_whitespace().count() <= 2));
            (has_header || has_numbers && first.len() >= MIN_UNNAMED_FIELDS).then_some(())?;
            let fields = Vec::from_iter((1..=first.len()).filter(|_| !has_header).map(|at| format!("field_{at}")));
            let records = records(&text, &json!({ "delimiter": delimiter, "header": has_header, "fields": fields }))?;
            Some(Delimited { delimiter, fields, records })
        })
    }
}

fn records(text: &str, settings: &Value) -> Option<Vec<String>> {
    let source = json!({ "tcp": { "address": "sample:1" } });
    let flow = json!({ "id": "sample", "source": source, "codec": { "csv": settings }, "sink": { "stdout": {} } });
    let spec = serde_json::from_value::<Document>(flow).ok()?.check().ok()?;
    let (mut decoder, mut batch) = (Decoder::new(&spec, None), Batch::default());
    let mut rest = text.as_bytes();
    while decoder.next(&mut rest, &mut batch).is_some() {}
    let records = batch.rows.iter().filter_map(|row| match row.cell(0) {
        Cell::Json(json) => Some(json.to_owned()),
        _ => None,
    });
    Some(Vec::from_iter(records)).filter(|records| !records.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_record(text: &str) -> Option<String> {
        Delimited::of(&Vec::from_iter(text.lines().map(str::to_owned))).map(|mut it| it.records.remove(0))
    }

    #[test]
    fn csv_is_recognised_with_or_without_a_header() {
        assert_eq!(first_record("id;price\n1;2,5\n2;3,5").unwrap(), r#"{"id":"1","price":"2,5"}"#);
        assert_eq!(first_record("a,b\n\"x\ny\",\"1,2\"\nz,w").unwrap(), r#"{"a":"x\ny","b":"1,2"}"#);
        assert!(first_record(",name,price\n0,a,1.5\n1,b,2").unwrap().ends_with(r#""name":"a","price":"1.5"}"#));
        assert_eq!(first_record("A|1|x\nB|2|y").unwrap(), r#"{"field_1":"A","field_2":"1","field_3":"x"}"#);
    }

    #[test]
    fn the_lines_of_a_log_are_not_taken_for_csv() {
        assert_eq!(first_record("2026-01-05 12:00:00,123 started\n2026-01-05 12:00:01,456 stopped"), None);
        assert_eq!(first_record("the disk is full, retrying now\nthe disk is free, going on"), None);
    }
}
