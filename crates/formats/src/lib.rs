//! Converts Avro, MessagePack, Protobuf and XML messages to JSON, for the codec's `decode` setting. Does no I/O.
//!
//! This crate is separate from `codec`, so that the cargo feature `decode` does not rebuild the pipeline and the node.

mod avro;
mod json;
mod msgpack;
mod protobuf;
mod xml;

use encoding_rs::Encoding;
use serde::de::IgnoredAny;
use tenure_codec::{
    conversion::{Converter, split_envelope},
    record::max_message_bytes,
};
use tenure_document::flow::{
    Spec,
    spec::{BinaryFormat, KafkaSource},
};

use crate::{
    avro::AvroSchemas,
    json::{DecodeError, JsonWriter},
    protobuf::ProtobufDecoder,
};

/// Maximum number of characters of a library's error, which may quote the message.
const MAX_ERROR_CHARS: usize = 300;
/// The JSON of a message may exceed the size limit for messages if it is at most this many times as large as the
/// message. The JSON of a GTFS feed is about five times as large.
const MAX_JSON_FACTOR: usize = 8;
/// Maximum size of such JSON, in bytes. It is the highest `max_line`, so the pipeline and the spool can hold the JSON.
const MAX_JSON_BYTES: usize = 64 * 1024 * 1024;

/// Converts the messages of one connection to JSON.
#[derive(Debug)]
pub struct JsonConverter {
    decoder: FormatDecoder,
    has_envelope: bool,
    max_message_bytes: usize,
}

#[derive(Debug)]
enum FormatDecoder {
    Avro(AvroSchemas),
    Msgpack,
    Protobuf(ProtobufDecoder),
    Xml,
}

impl JsonConverter {
    /// `descriptors` are the contents of the codec's file of that name, if it has one.
    ///
    /// # Errors
    /// Explains why the descriptors are unusable.
    pub fn new(spec: &Spec, format: &BinaryFormat, descriptors: &[u8]) -> Result<JsonConverter, String> {
        let decoder = match format {
            BinaryFormat::Avro => FormatDecoder::Avro(AvroSchemas::new()),
            BinaryFormat::Msgpack => FormatDecoder::Msgpack,
            BinaryFormat::Protobuf(wanted) => FormatDecoder::Protobuf(ProtobufDecoder::new(wanted, descriptors)?),
            BinaryFormat::Xml => FormatDecoder::Xml,
        };
        let has_envelope = spec.source.get::<KafkaSource>().is_some_and(KafkaSource::has_envelope);
        Ok(JsonConverter { decoder, has_envelope, max_message_bytes: max_message_bytes(&spec.codec) as usize })
    }
}

impl Converter for JsonConverter {
    fn convert(&self, message: &[u8], charset: Option<&'static Encoding>) -> Result<String, String> {
        // Many binary feeds send their confirmations and errors as JSON. No message of these formats starts with a brace.
        let text = (message.first() == Some(&b'{')).then(|| std::str::from_utf8(message).ok()).flatten();
        if let Some(json) = text.filter(|text| serde_json::from_str::<IgnoredAny>(text).is_ok()) {
            return Ok(json.trim_end().to_owned());
        }
        let envelope = split_envelope(message).filter(|_| self.has_envelope);
        let data = envelope.map_or(message, |(_, data)| data);
        let mut out = JsonWriter::new((data.len() * MAX_JSON_FACTOR).min(MAX_JSON_BYTES).max(self.max_message_bytes));
        let (name, result) = match &self.decoder {
            FormatDecoder::Avro(schemas) => ("Avro", schemas.decode(envelope, &mut out)),
            FormatDecoder::Msgpack => ("MessagePack", msgpack::decode(data, &mut out)),
            FormatDecoder::Protobuf(decoder) => ("Protobuf", decoder.decode(data, envelope.is_some(), &mut out)),
            FormatDecoder::Xml => ("XML", xml::decode(data, charset, &mut out)),
        };
        result.map(|()| out.finish()).map_err(|error: DecodeError| {
            let why = error.to_string();
            let shown = why.chars().take(MAX_ERROR_CHARS).map(|c| if c.is_control() { ' ' } else { c });
            format!("cannot decode the message as {name}: {}", String::from_iter(shown))
        })
    }

    fn is_text(&self) -> bool {
        matches!(self.decoder, FormatDecoder::Xml)
    }

    fn detects_truncation(&self) -> bool {
        !matches!(self.decoder, FormatDecoder::Protobuf(_))
    }

    fn missing_schema(&self, message: &[u8]) -> Option<u32> {
        let FormatDecoder::Avro(schemas) = &self.decoder else { return None };
        split_envelope(message).map(|(id, _)| id).filter(|id| !schemas.contains(*id))
    }

    fn add_schema(&self, id: u32, schema: &str, references: &[String]) {
        if let FormatDecoder::Avro(schemas) = &self.decoder {
            schemas.add(id, schema, references);
        }
    }
}
