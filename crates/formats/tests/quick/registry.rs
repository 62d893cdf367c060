use base64::{Engine as _, engine::general_purpose::STANDARD};
use prost_reflect::{DescriptorPool, prost::Message as _};
use serde_json::{Value, json};
use tenure_codec::conversion::{Converter, SchemaFormat};
use tenure_formats::JsonConverter;

use crate::{DESCRIPTORS, protobuf::decode};

/// Has `shop.Order.Line` at the indexes 1 and 1, unlike the descriptors.
const SOURCE: &str = r#"
    syntax = "proto3"; // message InComment {}
    package /* message InBlock { */ shop;
    option (note) = "message InString { \" \\";
    option (nested) = { message InOption {} text: '}' };
    enum Side { message = 0; }
    message Refund { message Line {} }
    message Order {
      message Other {};
      message message = 1 [(rule) = { min: 1 }];
      oneof choice { string package = 2; }
      map<string, Line> lines = 3;
      export message Line { string item = 1; }
    }"#;

fn with_schemas(decode: Value) -> JsonConverter {
    let converter = crate::converter(decode, json!({ "registry": { "url": "http://h" } }));
    let file = DescriptorPool::decode(DESCRIPTORS).unwrap().get_file_by_name("order.proto").unwrap();
    converter.add_schema(1, SchemaFormat::Protobuf, SOURCE, &[]);
    converter.add_schema(
        2,
        SchemaFormat::Protobuf,
        &STANDARD.encode(file.file_descriptor_proto().encode_to_vec()),
        &[],
    );
    converter.add_schema(3, SchemaFormat::Avro, r#""string""#, &[]);
    converter.add_schema(4, SchemaFormat::Json, "{}", &[]);
    converter
}

fn enveloped(id: u8, data: &[u8]) -> Vec<u8> {
    [&[0, 0, 0, 0, id], data].concat()
}

#[test]
fn a_protobuf_message_is_converted_only_if_the_registry_gives_it_the_type_of_the_codec() {
    let converter = with_schemas(decode("shop.Order.Line"));
    let convert = |id, indexes: &[u8]| converter.convert(&enveloped(id, &[indexes, b"\x0a\x01x"].concat()), None);
    for (id, indexes) in [(1, [4, 2, 2]), (2, [4, 0, 0])] {
        assert_eq!(convert(id, &indexes).as_deref(), Ok(r#"{"item":"x","count":0}"#));
    }
    for (id, indexes, cause) in [
        (
            1,
            &[4, 0, 0][..],
            "schema 1 gives it the type shop.Refund.Line, but the codec's `message` is shop.Order.Line",
        ),
        (1, &[0], "the type shop.Refund,"),
        (1, &[2, 4], "schema 1 has no type at [2]"),
        (3, &[0], "schema 3 is for another format"),
        (9, &[0], "the registry has no schema 9"),
    ] {
        let error = convert(id, indexes).unwrap_err().0;
        assert!(error.contains(cause), "{error}");
    }
    let without_header = converter.convert(b"\x0a\x01x", None).unwrap_err().0;
    assert!(without_header.contains("does not start with the ID of a schema"), "{without_header}");
    assert_eq!([1, 9].map(|id| converter.missing_schema(&enveloped(id, b""))), [None, Some(9)]);
}

#[test]
fn a_key_is_decoded_in_the_format_of_its_own_schema() {
    let (of_protobuf, of_avro) = (with_schemas(decode("shop.Order")), with_schemas(json!("avro")));
    let line = enveloped(1, b"\x04\x02\x02\x10\x07");
    for (key, expected) in [
        (line.clone(), r#"{"item":"","count":7}"#),
        (enveloped(3, b"\x02a"), r#""a""#),
        (enveloped(4, br#"{"id":1.50}"#), r#"{"id":1.50}"#),
        (b" [1]\n".to_vec(), "[1]"),
    ] {
        assert_eq!(of_protobuf.convert_key(&key).as_deref(), Ok(expected));
    }
    for (converter, key, cause) in [
        (&of_protobuf, enveloped(1, &[0]), "the type shop.Refund; add that type"),
        (&of_avro, line, "has no `descriptors`"),
        (&of_avro, enveloped(4, b"{"), "it is not JSON"),
        (&of_avro, enveloped(9, b""), "has no schema 9"),
        (&of_avro, b"plain".to_vec(), "remove `at`"),
    ] {
        let error = converter.convert_key(&key).unwrap_err().0;
        assert!(error.contains(cause), "{error}");
    }
}
