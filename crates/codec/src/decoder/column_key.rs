//! Columns that store a field of a message's decoded key: `{ meta: key, at: /id }`.
//!
//! A rejected record keeps the JSON of each such field. If its key could not be decoded, it keeps the key's bytes, and a
//! replay decodes them first.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use tenure_document::flow::spec::Sink;

use super::{
    ndjson::{PointerTree, ValueTarget},
    scan::{Raw, unquoted},
};
use crate::{
    conversion::Converter,
    record::{Cell, Rejected, Rows},
};

/// The name under which a rejected record keeps a key that is not text.
pub(super) const BINARY_KEY: &str = "base64 key";
/// The name under which a rejected record keeps the value of a column `{ meta: key }`.
const TEXT_KEY: &str = "key";

/// One field of a decoded key.
#[derive(Debug)]
pub(super) struct KeyField {
    /// The name under which a rejected record keeps the field's JSON.
    pub(super) name: String,
    pointer: PointerTree,
}

impl KeyField {
    pub(super) fn new(pointer: &str) -> KeyField {
        KeyField { name: format!("key at {pointer}"), pointer: PointerTree::of(pointer, ValueTarget::Position) }
    }

    /// Returns the field's JSON, or `None` if the field is missing or `null`.
    pub(super) fn select<'k>(&self, key: &'k str) -> Result<Option<&'k str>, String> {
        Ok(self.pointer.value(key)?.map(|raw| raw.text).filter(|json| *json != "null"))
    }
}

/// Sets a cell of the last row to the value that `json` would have as a field of a record.
pub(super) fn set_from_json(rows: &mut Rows, column: usize, json: &str) -> Option<()> {
    let text;
    let cell = match json.as_bytes().first()? {
        b'"' => {
            text = unquoted(Raw { text: json, escaped: json.contains('\\') })?;
            Cell::Text(&text)
        }
        b'{' | b'[' => Cell::Json(json),
        b't' | b'f' => Cell::Bool(json == "true"),
        _ => Cell::Number(json),
    };
    rows.set(column, cell);
    Some(())
}

impl Rejected {
    /// Returns the key of the record's message, if it was kept and the columns of `sink` need a field that was not.
    pub fn key_to_decode(&self, sink: &Sink) -> Option<Bytes> {
        let kept = &self.context.as_ref().filter(|context| !context.has_hidden_secrets)?.arrival;
        sink.key_pointers().find(|pointer| !kept.contains_key(&KeyField::new(pointer).name))?;
        let value = |name: &str| kept.get(name)?.as_deref();
        match value(BINARY_KEY) {
            Some(encoded) => STANDARD.decode(encoded).ok().map(Bytes::from),
            None => value(TEXT_KEY).map(|text| Bytes::copy_from_slice(text.as_bytes())),
        }
    }

    /// Adds the fields of the [key to decode](Rejected::key_to_decode), so that the record can be replayed. Adds nothing
    /// if the key still cannot be decoded.
    pub fn decode_key_with(&mut self, converter: &dyn Converter, sink: &Sink) {
        let Some(Ok(key)) = self.key_to_decode(sink).map(|key| converter.convert_key(&key)) else { return };
        for field in sink.key_pointers().map(KeyField::new) {
            if let Ok(json) = field.select(&key) {
                self.context_mut().arrival.insert(field.name, json.map(str::to_owned));
            }
        }
    }
}
