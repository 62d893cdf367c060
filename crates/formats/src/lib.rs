//! Converts Avro, MessagePack, Protobuf and XML messages to JSON, for the codec's `decode` setting. Does no I/O.
//!
//! This crate is separate from `codec`, so that the cargo feature `decode` does not rebuild the pipeline and the node.

mod avro;
mod json;
mod msgpack;
mod protobuf;
mod schemas;
mod xml;

use encoding_rs::Encoding;
use serde::de::IgnoredAny;
use tenure_codec::{
    conversion::{ConversionError, Converter, SchemaFormat, split_envelope},
    record::max_message_bytes,
};
use tenure_document::flow::{
    Spec,
    spec::{BinaryFormat, KafkaSource},
};

use crate::{
    json::{JsonWriter, Written, invalid},
    protobuf::ProtobufDecoder,
    schemas::{ParsedSchema, Schemas},
};

/// Maximum number of characters of a library's error, which may quote the message.
const MAX_ERROR_CHARS: usize = 300;
/// The JSON of a message may exceed the size limit for messages if it is at most this many times as large as the
/// message. The JSON of a GTFS feed is about five times as large.
const MAX_JSON_FACTOR: usize = 8;
/// Maximum size of such JSON, in bytes. It is the highest `max_line`, so the pipeline and the spool can hold the JSON.
const MAX_JSON_BYTES: usize = 64 * 1024 * 1024;
const NO_SCHEMA_ID: &str = "it does not start with the ID of a schema";

/// Converts the messages of one connection to JSON.
#[derive(Debug)]
pub struct JsonConverter {
    decoder: FormatDecoder,
    has_envelope: bool,
    /// Present if the source has a registry.
    schemas: Option<Schemas>,
    max_message_bytes: usize,
}

#[derive(Debug)]
enum FormatDecoder {
    Avro,
    Msgpack,
    Protobuf(ProtobufDecoder),
    Xml,
}

/// A file of Protobuf descriptors cannot be parsed, or lacks the codec's message type.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidDescriptors(pub String);

impl JsonConverter {
    /// `descriptors` are the contents of the codec's file of that name, if it has one.
    ///
    /// # Errors
    /// Explains why the descriptors are unusable.
    pub fn new(spec: &Spec, format: &BinaryFormat, descriptors: &[u8]) -> Result<JsonConverter, InvalidDescriptors> {
        let decoder = match format {
            BinaryFormat::Avro => FormatDecoder::Avro,
            BinaryFormat::Msgpack => FormatDecoder::Msgpack,
            BinaryFormat::Protobuf(wanted) => {
                FormatDecoder::Protobuf(ProtobufDecoder::new(wanted, descriptors).map_err(InvalidDescriptors)?)
            }
            BinaryFormat::Xml => FormatDecoder::Xml,
        };
        let kafka = spec.source.get::<KafkaSource>();
        Ok(JsonConverter {
            decoder,
            has_envelope: kafka.is_some_and(KafkaSource::has_envelope),
            schemas: kafka.is_some_and(|kafka| kafka.registry.is_some()).then(Schemas::default),
            max_message_bytes: max_message_bytes(&spec.codec) as usize,
        })
    }

    fn decode(&self, message: &[u8], charset: Option<&'static Encoding>, out: &mut JsonWriter) -> Written {
        let envelope = split_envelope(message).filter(|_| self.has_envelope);
        if let Some((schemas, (id, data))) = self.schemas.as_ref().zip(envelope) {
            return match (&self.decoder, &*schemas.get(id)?) {
                (FormatDecoder::Avro, ParsedSchema::Avro(schema)) => schema.decode(id, data, out),
                (FormatDecoder::Protobuf(it), ParsedSchema::Protobuf(types)) => it.decode_by_name(id, types, data, out),
                _ => Err(invalid(format!("schema {id} is for another format; check the codec's `decode`"))),
            };
        }
        let data = envelope.map_or(message, |(_, data)| data);
        match &self.decoder {
            FormatDecoder::Avro => Err(invalid(NO_SCHEMA_ID)),
            // Without the ID, the message's type cannot be checked against the registry.
            FormatDecoder::Protobuf(_) if self.schemas.is_some() => Err(invalid(NO_SCHEMA_ID)),
            FormatDecoder::Msgpack => msgpack::decode(data, out),
            FormatDecoder::Protobuf(decoder) if envelope.is_some() => decoder.decode_by_place(data, out),
            FormatDecoder::Protobuf(decoder) => decoder.decode(data, out),
            FormatDecoder::Xml => xml::decode(data, charset, out),
        }
    }

    /// Unlike a message, a key may have any of the registry's formats.
    fn decode_key(&self, key: &[u8], out: &mut JsonWriter) -> Written {
        let Some((schemas, (id, data))) = self.schemas.as_ref().zip(split_envelope(key)) else {
            let why = "it is not JSON, and does not start with the ID of a schema; remove `at` from its column";
            return out.raw(as_json(key).ok_or_else(|| invalid(why))?);
        };
        match (&*schemas.get(id)?, &self.decoder) {
            (ParsedSchema::Avro(schema), _) => schema.decode(id, data, out),
            (ParsedSchema::Json, _) => out.raw(as_json(data).ok_or_else(|| invalid("it is not JSON"))?),
            (ParsedSchema::Protobuf(types), FormatDecoder::Protobuf(decoder)) => {
                decoder.decode_key(id, types, data, out)
            }
            (ParsedSchema::Protobuf(_), _) => Err(invalid("it is Protobuf, but the codec has no `descriptors`")),
        }
    }

    /// Returns the JSON that `decode` writes for `input`, or a short and printable form of its error.
    fn json_of(&self, input: &[u8], decode: impl FnOnce(&mut JsonWriter) -> Written) -> Result<String, String> {
        let mut out = JsonWriter::new((input.len() * MAX_JSON_FACTOR).min(MAX_JSON_BYTES).max(self.max_message_bytes));
        decode(&mut out).map(|()| out.finish()).map_err(|error| {
            error.to_string().chars().take(MAX_ERROR_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect()
        })
    }
}

fn as_json(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes).ok().filter(|text| serde_json::from_str::<IgnoredAny>(text).is_ok()).map(str::trim)
}

impl Converter for JsonConverter {
    fn convert(&self, message: &[u8], charset: Option<&'static Encoding>) -> Result<String, ConversionError> {
        // Many binary feeds send their confirmations and errors as JSON. No message of these formats starts with a brace.
        if let Some(json) = (message.first() == Some(&b'{')).then(|| as_json(message)).flatten() {
            return Ok(json.to_owned());
        }
        let name = match self.decoder {
            FormatDecoder::Avro => "Avro",
            FormatDecoder::Msgpack => "MessagePack",
            FormatDecoder::Protobuf(_) => "Protobuf",
            FormatDecoder::Xml => "XML",
        };
        let json = self.json_of(message, |out| self.decode(message, charset, out));
        json.map_err(|why| ConversionError(format!("cannot decode the message as {name}: {why}")))
    }

    fn convert_key(&self, key: &[u8]) -> Result<String, ConversionError> {
        self.json_of(key, |out| self.decode_key(key, out)).map_err(ConversionError)
    }

    fn is_text(&self) -> bool {
        matches!(self.decoder, FormatDecoder::Xml)
    }

    fn detects_truncation(&self) -> bool {
        !matches!(self.decoder, FormatDecoder::Protobuf(_))
    }

    fn missing_schema(&self, message: &[u8]) -> Option<u32> {
        let schemas = self.schemas.as_ref()?;
        split_envelope(message).map(|(id, _)| id).filter(|id| !schemas.contains(*id))
    }

    fn add_schema(&self, id: u32, format: SchemaFormat, schema: &str, references: &[String]) {
        if let Some(schemas) = &self.schemas {
            schemas.add(id, format, schema, references);
        }
    }
}
