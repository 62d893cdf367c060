//! Columns whose values come from the arrival of a message and not from its contents: `meta` and `header`.
//!
//! A rejected record is stored without its message. So that it can be replayed with the same values, those values are
//! appended to its error as a note.

use std::{collections::BTreeMap, fmt::Write as _};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use tenure_core::flow::spec::{Column, MetaName, Sink};

use super::{BrokerFacts, MessageMetadata, column_time::IsoTime};
use crate::{
    record::{Cell, Rejected, Rows},
    stored_error::StoredError,
};

/// The start of the note. A JSON object follows, which contains only ASCII and no semicolon.
const NOTE: &str = "; arrived with ";
/// Maximum size of the values in a note, in bytes of JSON. MongoDB sinks keep only the first 4 KiB of an error.
const MAX_NOTE_BYTES: usize = 2048;
/// The reason why a record is not replayed if its note lacks a value.
pub(super) const NOT_STORED: &str = "the document has a `meta` or `header` column whose value was not stored with \
    this record; to replay the record, remove that column from the document";
/// Part of the error for a record whose key or header cannot be stored as text.
const NEEDS_BASE64: &str = "is not UTF-8 text; set `base64: true` in its column";

/// When and how a message arrived.
#[derive(Clone, Copy)]
pub struct Arrival<'a> {
    /// The time of arrival, in microseconds since 1970.
    pub unix_micros: i64,
    /// The message's metadata, if the source has any.
    pub metadata: Option<&'a dyn MessageMetadata>,
}

/// The `meta` and `header` columns of one flow, with their values for the current message.
#[derive(Clone, Debug)]
pub(super) struct ArrivalColumns(Box<[ArrivalColumn]>);

#[derive(Clone, Debug)]
struct ArrivalColumn {
    index: usize,
    origin: Origin,
    wants_base64: bool,
    /// The value for the current message. The buffer is reused, because a broker's messages are often small.
    value: String,
    form: ValueForm,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ValueForm {
    Null,
    Plain,
    /// The column asks for Base64, or the value is not text. In the latter case the record is rejected, and its note
    /// allows a replay once the column has `base64: true`.
    Base64,
}

#[derive(Clone, Debug)]
enum Origin {
    Meta(MetaName),
    /// One part of the topic, counted from 1.
    TopicLevel(u8),
    /// The name of a header, in lower case.
    Header(Box<str>),
}

impl Origin {
    /// Encodes a value that was noted as text before its column got `base64: true`.
    fn to_base64(&self, text: &str) -> Option<String> {
        if !matches!(self, Origin::Meta(MetaName::Headers)) {
            return Some(STANDARD.encode(text));
        }
        let mut headers: BTreeMap<String, Option<String>> = serde_json::from_str(text).ok()?;
        headers.values_mut().flatten().for_each(|value| *value = STANDARD.encode(&*value));
        serde_json::to_string(&headers).ok()
    }

    /// Returns the key in a note. It does not depend on the column's name, which may change before a replay.
    fn key(&self, is_base64: bool) -> String {
        let form = if is_base64 { "base64 " } else { "" };
        match self {
            Origin::Meta(name) => format!("{form}{}", name.key()),
            Origin::TopicLevel(level) => format!("topic level {level}"),
            Origin::Header(name) => format!("{form}header {name}"),
        }
    }
}

impl ArrivalColumn {
    /// Writes the message's value to `self.value`, and returns its form. Returns `None` if the message has no value.
    fn read(&mut self, arrival: Arrival<'_>, facts: &BrokerFacts<'_>) -> Option<ValueForm> {
        let value = &mut self.value;
        value.clear();
        value.shrink_to(MAX_NOTE_BYTES);
        match &self.origin {
            Origin::Meta(MetaName::ReceivedAt) => *value += IsoTime::from_unix_micros(arrival.unix_micros)?.as_str(),
            Origin::Meta(MetaName::Time) => *value += IsoTime::from_unix_micros(facts.unix_micros?)?.as_str(),
            Origin::Meta(MetaName::Topic) => *value += facts.topic?.0,
            Origin::TopicLevel(level) => {
                let (topic, separator) = facts.topic?;
                *value += topic.split(separator).nth(usize::from(level.checked_sub(1)?))?;
            }
            Origin::Meta(MetaName::Partition) => write!(value, "{}", facts.partition?).ok()?,
            Origin::Meta(MetaName::Offset) => write!(value, "{}", facts.offset?).ok()?,
            Origin::Meta(MetaName::Key) => return Some(encode(facts.key?, self.wants_base64, value)),
            Origin::Meta(MetaName::Headers) => return all_headers(arrival.metadata?, self.wants_base64, value),
            Origin::Header(wanted) => {
                let mut joined = None;
                arrival.metadata?.visit_headers(&mut |name, value| {
                    if name.eq_ignore_ascii_case(wanted.as_bytes()) {
                        join(&mut joined, value);
                    }
                });
                return Some(encode(&joined?, self.wants_base64, value));
            }
        }
        Some(ValueForm::Plain)
    }

    fn value(&self) -> Option<&str> {
        (self.form != ValueForm::Null).then_some(&self.value)
    }
}

/// Adds a value of a header that may be repeated.
fn join(joined: &mut Option<Vec<u8>>, value: Option<&[u8]>) {
    match (joined.as_mut(), value) {
        (Some(joined), Some(value)) => joined.extend(b", ".iter().chain(value)),
        (None, value) => *joined = value.map(<[u8]>::to_vec),
        (Some(_), None) => (),
    }
}

/// Returns `bytes` as text, unless they are binary. Small binary integers are valid UTF-8, but contain NUL.
fn as_text(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))
}

fn encode(bytes: &[u8], wants_base64: bool, out: &mut String) -> ValueForm {
    if let Some(text) = as_text(bytes).filter(|_| !wants_base64) {
        *out += text;
        return ValueForm::Plain;
    }
    STANDARD.encode_string(bytes, out);
    ValueForm::Base64
}

/// Writes a message's headers as a JSON object, in which either all values or none are in Base64.
fn all_headers(metadata: &dyn MessageMetadata, wants_base64: bool, out: &mut String) -> Option<ValueForm> {
    let mut headers: BTreeMap<String, Option<Vec<u8>>> = BTreeMap::new();
    metadata.visit_headers(&mut |name, value| {
        join(headers.entry(String::from_utf8_lossy(name).into()).or_default(), value)
    });
    let is_base64 = wants_base64 || headers.values().flatten().any(|value| as_text(value).is_none());
    let text = |bytes: &Vec<u8>| if is_base64 { STANDARD.encode(bytes) } else { String::from_utf8_lossy(bytes).into() };
    let object: BTreeMap<_, _> = headers.iter().map(|(name, value)| (name, value.as_ref().map(text))).collect();
    *out = serde_json::to_string(&object).ok()?;
    Some(if is_base64 { ValueForm::Base64 } else { ValueForm::Plain })
}

impl ArrivalColumns {
    /// Returns `None` if the sink has no such columns.
    pub(super) fn of(sink: &Sink) -> Option<Box<ArrivalColumns>> {
        let columns = sink.table()?.columns.values().enumerate().filter_map(|(index, column)| {
            let (origin, wants_base64) = match column {
                Column::Meta(it) => (it.level.map_or(Origin::Meta(it.meta), Origin::TopicLevel), it.base64),
                Column::Header(it) => (Origin::Header(it.header.to_ascii_lowercase().into()), it.base64),
                _ => return None,
            };
            Some(ArrivalColumn { index, origin, wants_base64, value: String::new(), form: ValueForm::Null })
        });
        let columns: Box<[_]> = columns.collect();
        (!columns.is_empty()).then(|| Box::new(ArrivalColumns(columns)))
    }

    /// Returns the index of each column.
    pub(super) fn columns(&self) -> impl Iterator<Item = usize> {
        self.0.iter().map(|column| column.index)
    }

    /// Takes the values for all records that are decoded until the next call.
    pub(super) fn arrive(&mut self, arrival: Arrival<'_>) {
        let facts = arrival.metadata.map(MessageMetadata::facts).unwrap_or_default();
        for column in &mut self.0 {
            column.form = column.read(arrival, &facts).unwrap_or(ValueForm::Null);
        }
    }

    /// Sets the cells of the last row. Fails if the record must be rejected because a value is not text.
    pub(super) fn fill(&self, rows: &mut Rows, max_weight: usize) -> Result<(), String> {
        for column in &self.0 {
            if column.form == ValueForm::Base64 && !column.wants_base64 {
                return Err(format!("the value of the message's {} {NEEDS_BASE64}", column.origin.key(false)));
            }
            if let Some(value) = column.value().filter(|_| rows.weight() <= max_weight) {
                let cell = match column.origin {
                    Origin::Meta(MetaName::Headers) => Cell::Json(value),
                    Origin::Meta(name) if name.is_number() => Cell::Number(value),
                    _ => Cell::Text(value),
                };
                rows.set(column.index, cell);
            }
        }
        Ok(())
    }

    /// Appends the current values to the error of a rejected record.
    pub(super) fn annotate(&self, rejected: &mut Rejected) {
        let note = self.note().unwrap_or_else(|| "headers that are too long to keep".to_owned());
        rejected.error = format!("{}{NOTE}{note}", rejected.error).into();
    }

    /// Returns the current values as JSON, or `None` if they are too long.
    fn note(&self) -> Option<String> {
        let values = self.0.iter().map(|column| (column.origin.key(column.form == ValueForm::Base64), column.value()));
        let values: BTreeMap<_, _> = values.collect();
        if values.values().flatten().any(|value| value.len() > MAX_NOTE_BYTES) {
            return None;
        }
        let mut note = String::new();
        // A semicolon separates the parts of an error, and a database's encoding may lack other characters than ASCII.
        for unit in serde_json::to_string(&values).ok()?.encode_utf16() {
            match u8::try_from(unit) {
                Ok(byte) if byte.is_ascii() && byte != b';' => note.push(byte.into()),
                _ => write!(note, "\\u{unit:04x}").ok()?,
            }
        }
        (note.len() <= MAX_NOTE_BYTES).then_some(note)
    }

    /// Takes the values from the note in the error of a stored record. Fails if any value is not in the note.
    pub(super) fn restore(&mut self, error: &StoredError<'_>) -> Result<(), &'static str> {
        let note = error.arrival.ok_or(NOT_STORED)?;
        let values: BTreeMap<String, Option<String>> = serde_json::from_str(note).map_err(|_| NOT_STORED)?;
        for column in &mut self.0 {
            let stored = |is_base64| values.get(&column.origin.key(is_base64));
            (column.value, column.form) = match (stored(false), stored(true)) {
                (Some(None), _) => (String::new(), ValueForm::Null),
                (Some(Some(text)), _) if !column.wants_base64 => (text.clone(), ValueForm::Plain),
                (_, Some(Some(encoded))) if column.wants_base64 || error.needs_base64 => {
                    (encoded.clone(), ValueForm::Base64)
                }
                (Some(Some(text)), _) => (column.origin.to_base64(text).ok_or(NOT_STORED)?, ValueForm::Base64),
                _ => return Err(NOT_STORED),
            };
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::stored_error::parse_stored_error;

    #[test]
    fn a_value_that_was_noted_as_text_can_be_replayed_as_base64() {
        let columns = json!({ "a": { "meta": "key", "base64": true }, "b": { "meta": "headers", "base64": true } });
        let sink = serde_json::from_value(json!({ "sqlite": { "path": "p", "table": "t", "columns": columns } }));
        let mut columns = ArrivalColumns::of(&sink.unwrap()).unwrap();
        let note = json!({ "key": "Bonn", "headers": r#"{"city":"Bonn","flag":null}"# });
        assert_eq!(columns.restore(&parse_stored_error(&format!("not a date{NOTE}{note}"))), Ok(()));
        let values = Vec::from_iter(columns.0.iter().filter_map(ArrivalColumn::value));
        assert_eq!(values, ["Qm9ubg==", r#"{"city":"Qm9ubg==","flag":null}"#]);
    }
}
