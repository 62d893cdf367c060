//! Converts messages without a node.

mod avro;
mod protobuf;
mod registry;
mod xml;

use serde_json::{Value, json};
use tenure_document::flow::Document;
use tenure_formats::JsonConverter;

const DESCRIPTORS: &[u8] = include_bytes!("../../../tenure/tests/samples/kinds.desc");

/// Returns the converter of a Kafka flow. `kafka` has further settings of the source.
fn converter(decode: Value, mut kafka: Value) -> JsonConverter {
    (kafka["brokers"], kafka["topic"]) = (json!("h:1"), json!("t"));
    let codec = json!({ "ndjson": { "decode": decode } });
    let flow = json!({ "id": "a", "source": { "kafka": kafka }, "codec": codec, "sink": { "stdout": {} } });
    let spec = serde_json::from_value::<Document>(flow).unwrap().check().unwrap();
    JsonConverter::new(&spec, spec.codec.binary_format().unwrap(), DESCRIPTORS).unwrap()
}
