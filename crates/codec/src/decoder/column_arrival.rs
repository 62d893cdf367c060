//! Columns whose values come from the arrival of a message and not from its contents: `meta` and `header`.
//!
//! A rejected record keeps these values in its context, so that it can be replayed with them. They are also appended to
//! its error as a note, for tables that have no column for the context.

use std::{collections::BTreeMap, fmt::Write as _, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use tenure_document::flow::spec::{Column, MetaColumn, MetaName, Sink};

use super::{
    BrokerFacts, MessageMetadata,
    column_key::{BINARY_KEY, KeyField, set_from_json},
    column_time::IsoTime,
};
use crate::record::{
    Cell, Rejected, Rows,
    context::{ArrivalValues, ascii_json},
    originals::{ArrivalKey, ArrivalKeys},
};

/// The start of the note. A JSON object follows, which contains only ASCII and no semicolon.
const NOTE: &str = "; arrived with ";
/// Maximum size of the values in a note, in bytes of JSON. MongoDB sinks keep only the first 4 KiB of an error.
const MAX_NOTE_BYTES: usize = 2048;
/// The reason why a record is not replayed if its context lacks a value.
pub(super) const NOT_STORED: &str = "the document has a `meta` or `header` column whose value was not stored with \
    this record; to replay the record, remove that column from the document";
/// The reason why a record is not replayed if its context has only the bytes of a key.
const KEY_NOT_DECODED: &str = "its key still cannot be decoded with the source's `registry`";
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
pub(super) struct ArrivalColumns(Box<[ArrivalColumn]>, ArrivalKeys);

#[derive(Clone, Debug)]
struct ArrivalColumn {
    index: usize,
    origin: Origin,
    wants_base64: bool,
    /// The value for the current message. The buffer is reused, because a broker's messages are often small.
    value: String,
    form: ValueForm,
    /// Why the current message's key cannot be decoded, if the column needs a part of it.
    key_error: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ValueForm {
    Null,
    Plain,
    /// The column asks for Base64, or the value is not text. In the latter case the record is rejected, and its context
    /// allows a replay once the column has `base64: true`. The same applies to a key that cannot be decoded.
    Base64,
}

#[derive(Clone, Debug)]
enum Origin {
    Meta(MetaName),
    /// One part of the topic, counted from 1.
    TopicLevel(u8),
    /// The name of a header, in lower case.
    Header(Box<str>),
    /// A part of the decoded key. Its value is JSON.
    KeyField(Arc<KeyField>),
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

    /// Returns the key of a stored value. It does not depend on the column's name, which may change before a replay.
    fn key(&self, is_base64: bool) -> String {
        let form = if is_base64 { "base64 " } else { "" };
        match self {
            Origin::Meta(name) => format!("{form}{}", name.key()),
            Origin::TopicLevel(level) => format!("topic level {level}"),
            Origin::Header(name) => format!("{form}header {name}"),
            Origin::KeyField(_) if is_base64 => BINARY_KEY.to_owned(),
            Origin::KeyField(field) => field.name.clone(),
        }
    }
}

impl ArrivalColumn {
    /// Writes the message's value to `self.value`, and returns its form. Returns `None` if the message has no value.
    fn read(&mut self, arrival: Arrival<'_>, facts: &BrokerFacts<'_>) -> Option<ValueForm> {
        let value = &mut self.value;
        value.clear();
        value.shrink_to(MAX_NOTE_BYTES);
        self.key_error = None;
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
            Origin::KeyField(field) => {
                match facts.decoded_key?.as_deref().map_err(|error| error.0.clone()).and_then(|key| field.select(key)) {
                    Ok(json) => *value += json?,
                    Err(error) => {
                        self.key_error = Some(error);
                        return Some(encode(facts.key?, true, value));
                    }
                }
            }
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
        let columns = sink.columns().map(|it| it.column).enumerate().filter_map(|(index, column)| {
            let (origin, wants_base64) = match column {
                Column::Meta(MetaColumn { at: Some(at), .. }) => (Origin::KeyField(Arc::new(KeyField::new(at))), false),
                Column::Meta(it) => (it.level.map_or(Origin::Meta(it.meta), Origin::TopicLevel), it.base64),
                Column::Header(it) => (Origin::Header(it.header.to_ascii_lowercase().into()), it.base64),
                _ => return None,
            };
            Some(ArrivalColumn {
                index,
                origin,
                wants_base64,
                value: String::new(),
                form: ValueForm::Null,
                key_error: None,
            })
        });
        let columns: Box<[_]> = columns.collect();
        if columns.is_empty() {
            return None;
        }
        let key = |it: &ArrivalColumn| ArrivalKey {
            column: it.index,
            name: it.origin.key(it.wants_base64),
            is_json: matches!(it.origin, Origin::KeyField(_)),
        };
        let keys = columns.iter().map(key).collect();
        Some(Box::new(ArrivalColumns(columns, keys)))
    }

    /// Returns the keys under which the columns' values are stored if the table rejects their row.
    pub(super) fn keys(&self) -> &ArrivalKeys {
        &self.1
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

    /// Sets the cells of the last row. Fails if the record must be rejected because a value cannot be read.
    pub(super) fn fill(&self, rows: &mut Rows, max_weight: usize) -> Result<(), String> {
        let undecodable = |why: &str| format!("the value of the message's key cannot be decoded: {why}");
        for column in &self.0 {
            if let Some(why) = &column.key_error {
                return Err(undecodable(why));
            }
            if column.form == ValueForm::Base64 && !column.wants_base64 {
                return Err(format!("the value of the message's {} {NEEDS_BASE64}", column.origin.key(false)));
            }
            if let Some(value) = column.value().filter(|_| rows.weight() <= max_weight) {
                let cell = match column.origin {
                    Origin::KeyField(_) => {
                        set_from_json(rows, column.index, value).ok_or_else(|| undecodable("it is not valid JSON"))?;
                        continue;
                    }
                    Origin::Meta(MetaName::Headers) => Cell::Json(value),
                    Origin::Meta(name) if name.is_number() => Cell::Number(value),
                    _ => Cell::Text(value),
                };
                rows.set(column.index, cell);
            }
        }
        Ok(())
    }

    /// Adds the current values to a rejected record, unless they are too long.
    pub(super) fn annotate(&self, rejected: &mut Rejected) {
        // Only a replay needs the time, which would keep identical records from being counted.
        let needs_time = rejected.stage.is_replayable() && rejected.is_complete() || rejected.awaits_conversion();
        let note = match self.values(needs_time) {
            Some((values, _)) if values.is_empty() => return,
            Some((values, note)) => {
                rejected.context_mut().arrival.extend(values);
                note
            }
            None => "headers that are too long to keep".to_owned(),
        };
        rejected.error = format!("{}{NOTE}{note}", rejected.error).into();
    }

    /// Returns the current values and their JSON form, or `None` if they are too long.
    fn values(&self, with_time: bool) -> Option<(ArrivalValues, String)> {
        if self.0.iter().filter_map(ArrivalColumn::value).any(|value| value.len() > MAX_NOTE_BYTES) {
            return None;
        }
        let entry = |it: &ArrivalColumn| (it.origin.key(it.form == ValueForm::Base64), it.value().map(str::to_owned));
        let columns = self.0.iter().filter(|it| with_time || !matches!(it.origin, Origin::Meta(MetaName::ReceivedAt)));
        let values: ArrivalValues = columns.map(entry).collect();
        let note = ascii_json(&values).filter(|note| note.len() <= MAX_NOTE_BYTES)?;
        Some((values, note))
    }

    /// Takes the values that were stored with a record. Fails if any value is missing.
    pub(super) fn restore(&mut self, values: &ArrivalValues) -> Result<(), &'static str> {
        for column in &mut self.0 {
            let stored = |is_base64| values.get(&column.origin.key(is_base64));
            (column.value, column.form) = match (stored(false), stored(true)) {
                (Some(None), _) | (_, Some(None)) => (String::new(), ValueForm::Null),
                (Some(Some(text)), _) if !column.wants_base64 => (text.clone(), ValueForm::Plain),
                (_, Some(Some(_))) if matches!(column.origin, Origin::KeyField(_)) => return Err(KEY_NOT_DECODED),
                (_, Some(Some(encoded))) => {
                    let decoded = STANDARD.decode(encoded).ok().filter(|_| !column.wants_base64);
                    match decoded.as_deref().and_then(as_text) {
                        Some(text) => (text.to_owned(), ValueForm::Plain),
                        None => (encoded.clone(), ValueForm::Base64),
                    }
                }
                (Some(Some(text)), None) => (column.origin.to_base64(text).ok_or(NOT_STORED)?, ValueForm::Base64),
                (None, None) => return Err(NOT_STORED),
            };
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn replay_encodes_saved_message_metadata_as_base64_if_the_column_requires_it() {
        let columns = json!({ "a": { "meta": "key", "base64": true }, "b": { "meta": "headers", "base64": true } });
        let sink = serde_json::from_value(json!({ "sqlite": { "path": "p", "table": "t", "columns": columns } }));
        let mut columns = ArrivalColumns::of(&sink.unwrap()).unwrap();
        let note = json!({ "key": "Bonn", "headers": r#"{"city":"Bonn","flag":null}"# });
        assert_eq!(columns.restore(&serde_json::from_value(note).unwrap()), Ok(()));
        let values = Vec::from_iter(columns.0.iter().filter_map(ArrivalColumn::value));
        assert_eq!(values, ["Qm9ubg==", r#"{"city":"Qm9ubg==","flag":null}"#]);
    }
}
