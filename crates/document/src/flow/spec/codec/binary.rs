//! The `decode` setting, and the checks for every codec whose messages are converted before they are read.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Codec, RecordFraming};
use crate::flow::spec::{Document, HttpSource, KafkaSource, ProblemList};

/// A format whose messages are converted to JSON.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum BinaryFormat {
    /// Avro, with the schemas from the `registry` of a `kafka` source.
    Avro,
    /// MessagePack.
    Msgpack,
    /// XML. The keys of attributes start with `@`, and repeated elements become an array.
    Xml,
    /// Protocol Buffers.
    Protobuf(ProtobufType),
}

/// The type of a feed's Protobuf messages.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ProtobufType {
    /// Path of a descriptor set on the node, as written by `protoc --include_imports --descriptor_set_out=FILE`. It is
    /// read again for each connection.
    pub descriptors: String,
    /// The full name of the message, such as `transit_realtime.FeedMessage`.
    pub message: String,
}

impl Codec {
    /// Returns the `decode` setting.
    pub fn binary_format(&self) -> Option<&BinaryFormat> {
        if let Codec::Ndjson(json) = self { json.decode.as_deref() } else { None }
    }

    /// Returns the path of the Protobuf descriptors, if the codec has any.
    pub fn descriptors(&self) -> Option<&str> {
        if let BinaryFormat::Protobuf(protobuf) = self.binary_format()? { Some(&protobuf.descriptors) } else { None }
    }

    /// True if each message or frame is converted to text as a whole, instead of being split into lines.
    pub fn converts_messages(&self) -> bool {
        self.binary_format().is_some() || matches!(self, Codec::Bytes(_))
    }
}

impl BinaryFormat {
    pub(super) fn check(&self, document: &Document, problems: &mut ProblemList) {
        const PATH: &str = "codec.ndjson.decode";
        let Codec::Ndjson(json) = &document.codec else { return };
        let (is_text, http) = (*self == BinaryFormat::Xml, document.source.get::<HttpSource>());
        let framing = json.framing.as_deref();
        let has_registry = document.source.get::<KafkaSource>().is_some_and(|kafka| kafka.registry.is_some());
        let rules = [
            (json.prefix.is_some(), "cannot be combined with `prefix`; remove one of them"),
            (json.charset.is_some(), "cannot be combined with `charset`, because the format defines its encoding"),
            (
                !is_text && matches!(framing, Some(RecordFraming::Delimiter(_))),
                "cannot be combined with a delimiter, which may occur in binary data; use `framing.length_prefix`",
            ),
            (
                framing.is_none() && document.source.capabilities().is_byte_stream,
                "requires `framing`, because this source does not mark the end of a message",
            ),
            (http.is_some_and(|http| http.events), "cannot be combined with `events`, which are read as JSON"),
            (
                http.is_some_and(|http| http.next.is_some()),
                "cannot be combined with `next`; use `has_more` with a cursor",
            ),
            (*self == BinaryFormat::Avro && !has_registry, "avro requires a kafka source with `registry`"),
        ];
        rules.into_iter().filter(|(applies, _)| *applies).for_each(|(_, problem)| problems.add(PATH, problem));
        if let BinaryFormat::Protobuf(ProtobufType { descriptors, message }) = self {
            if descriptors.is_empty() || descriptors.ends_with(".proto") {
                let fix =
                    "must be a compiled file; run `protoc --include_imports --descriptor_set_out=FILE feed.proto`";
                problems.add(format!("{PATH}.protobuf.descriptors"), fix);
            }
            if message.is_empty() {
                problems.add(format!("{PATH}.protobuf.message"), "is empty; write a name such as shop.Order");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::features::Features;

    fn document(source: &Value, ndjson: Value) -> Document {
        let flow = json!({ "id": "a", "source": source, "codec": { "ndjson": ndjson }, "sink": { "stdout": {} } });
        serde_json::from_value(flow).unwrap()
    }

    #[test]
    fn decode_is_refused_if_the_flow_cannot_find_the_end_or_the_schema_of_a_message() {
        let (tcp, socket) = (json!({ "tcp": { "address": "h:1" } }), json!({ "websocket": { "url": "ws://h" } }));
        let (length, line) = (json!({ "length_prefix": { "bytes": 4 } }), json!({ "delimiter": "\n" }));
        let source_file = json!({ "protobuf": { "descriptors": "feed.proto", "message": "a.B" } });
        for (source, ndjson, expected) in [
            (&socket, json!({ "decode": "msgpack" }), ""),
            (&tcp, json!({ "decode": "msgpack", "framing": length }), ""),
            (&tcp, json!({ "decode": "xml", "framing": line }), ""),
            (&tcp, json!({ "decode": "msgpack" }), "requires `framing`"),
            (&tcp, json!({ "decode": "msgpack", "framing": line }), "may occur in binary data"),
            (&socket, json!({ "decode": "avro" }), "with `registry`"),
            (&socket, json!({ "decode": source_file }), "--descriptor_set_out"),
        ] {
            let flow = document(source, ndjson);
            assert_eq!(Features::of_flow(&flow).to_string(), "decode");
            let found: String = flow.check().err().into_iter().flatten().map(|it| it.to_string()).collect();
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{found}");
        }
    }

    #[test]
    fn a_registry_is_accepted_only_with_avro_or_protobuf() {
        let kafka = json!({ "kafka": { "brokers": "h:1", "topic": "t", "registry": { "url": "http://h" } } });
        let protobuf = json!({ "protobuf": { "descriptors": "feed.desc", "message": "a.B" } });
        for decode in [json!("avro"), protobuf] {
            assert!(document(&kafka, json!({ "decode": decode })).check().is_ok(), "{decode}");
        }
        assert!(document(&kafka, json!({ "decode": "xml" })).check().is_err());
    }
}
