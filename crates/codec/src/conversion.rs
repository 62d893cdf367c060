//! Converts binary messages to JSON or to Base64, as a step between the framing and the decoder. Does no I/O.
//!
//! A source supplies the [`Converter`] of each connection, because only the source can read descriptors and schemas.
//! The reader converts each frame at once, so a backlog holds only text and can be decoded without them.

use std::fmt::Debug;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use encoding_rs::Encoding;
use serde::Deserialize;

use crate::record::{MAX_VALID_REJECTED_BYTES, Rejected};

/// A message or its key cannot be converted to text. The message may quote a part of the data.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConversionError(pub String);

/// Converts the messages of one connection to text.
pub trait Converter: Debug + Send + Sync {
    /// Converts one message. `charset` is the encoding that the source declared.
    ///
    /// # Errors
    /// Returns the error of the rejected record.
    fn convert(&self, message: &[u8], charset: Option<&'static Encoding>) -> Result<String, ConversionError>;

    /// Converts the key of a message to JSON. Like a message, a key may have a [missing schema](Self::missing_schema).
    ///
    /// # Errors
    /// Returns the reason why the key cannot be decoded.
    fn convert_key(&self, _key: &[u8]) -> Result<String, ConversionError> {
        Err(ConversionError("the codec has no `decode`".to_owned()))
    }

    /// True if the format is text, so that white space between messages means nothing.
    fn is_text(&self) -> bool {
        false
    }

    /// True if a message that is cut off never converts.
    fn detects_truncation(&self) -> bool {
        false
    }

    /// Returns the ID of the message's schema, if that schema has to be added before the message is converted.
    fn missing_schema(&self, _message: &[u8]) -> Option<u32> {
        None
    }

    /// Adds a schema from a registry. `references` are the schemas that it uses, directly or indirectly.
    fn add_schema(&self, _id: u32, _format: SchemaFormat, _schema: &str, _references: &[String]) {}
}

/// The format that a registry's schema describes. The names are those of the registry's `schemaType`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum SchemaFormat {
    /// An Avro schema.
    Avro,
    /// A `.proto` file.
    Protobuf,
    /// A JSON Schema.
    Json,
    /// A format that a plugin has added to the registry.
    #[serde(other)]
    Other,
}

/// Returns the schema's ID and the rest of a message, if the message starts with the header of a Schema Registry.
pub fn split_envelope(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let ([0, id @ ..], rest) = bytes.split_first_chunk::<5>()? else { return None };
    // A registry has no negative IDs, and responds to one with an error that would block the flow.
    Some((i32::from_be_bytes(*id).try_into().ok()?, rest))
}

/// Converts each message to Base64, for the codec `bytes`.
#[derive(Debug)]
pub struct Base64Converter;

impl Converter for Base64Converter {
    fn convert(&self, message: &[u8], _: Option<&'static Encoding>) -> Result<String, ConversionError> {
        Ok(STANDARD.encode(message))
    }
}

impl Rejected {
    /// True if the record is an intact message that a [`Converter`] has rejected.
    pub fn awaits_conversion(&self) -> bool {
        self.is_complete() && self.context.as_ref().is_some_and(|it| it.is_unconverted && !it.has_hidden_secrets)
    }

    /// Converts a record that [awaits conversion](Rejected::awaits_conversion), so that it can be replayed.
    pub fn convert_with(&mut self, converter: &dyn Converter) {
        self.remove_replay_note();
        match converter.convert(&self.raw, None) {
            Ok(text) => {
                (self.length, self.raw) = (text.len() as u64, text.into());
                self.context_mut().is_unconverted = false;
            }
            Err(error) => self.add_replay_note(&error.0),
        }
    }

    /// Returns to the `stored` message if a replay has rejected its JSON, and a sink could keep only the start of that.
    pub fn revert_if_too_large(&mut self, stored: &Rejected) {
        if self.raw.len() > MAX_VALID_REJECTED_BYTES {
            let converted = std::mem::replace(self, stored.clone());
            self.set_count(converted.count());
            self.remove_replay_note();
            let why = converted.replay_note().unwrap_or(&converted.error);
            self.add_replay_note(&format!("it can be converted, but its JSON is rejected: {why}"));
        }
    }
}
