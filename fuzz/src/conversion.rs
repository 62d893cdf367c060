//! The binary formats: any message or key becomes valid JSON, or is rejected with a short and printable error.

use std::sync::LazyLock;

use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tenure_codec::conversion::{ConversionError, Converter, SchemaFormat};
use tenure_document::flow::Document;
use tenure_formats::JsonConverter;

macro_rules! sample {
    ($name:literal) => {
        &include_bytes!(concat!("../../crates/tenure/tests/samples/", $name))[..]
    };
}

fn converter_for(decode: Value) -> JsonConverter {
    converter_with(decode == "avro", decode)
}

fn converter_with(has_registry: bool, decode: Value) -> JsonConverter {
    let mut kafka = json!({ "brokers": "h:1", "topic": "t", "envelope": "confluent" });
    if has_registry {
        kafka["registry"] = json!({ "url": "http://h" });
    }
    let codec = json!({ "ndjson": { "decode": decode } });
    let flow = json!({ "id": "a", "source": { "kafka": kafka }, "codec": codec, "sink": { "stdout": {} } });
    let spec = serde_json::from_value::<Document>(flow).expect("a document").check().expect("a valid document");
    let format = spec.codec.binary_format().expect("the document has `decode`");
    let converter = JsonConverter::new(&spec, format, sample!("kinds.desc")).expect("valid descriptors");
    let [schema, reference] = [sample!("order.avsc"), sample!("money.avsc")].map(String::from_utf8_lossy);
    converter.add_schema(1, SchemaFormat::Avro, &schema, &[reference.into()]);
    converter
}

fn protobuf_type(message: &str) -> Value {
    json!({ "protobuf": { "descriptors": "kinds.desc", "message": message } })
}

fn check(converter: &dyn Converter, message: &[u8]) {
    for converted in [converter.convert(message, None), converter.convert_key(message)] {
        match converted {
            Ok(json) => assert!(serde_json::from_str::<IgnoredAny>(&json).is_ok(), "{json}"),
            Err(ConversionError(error)) => {
                assert!(error.len() < 2048 && !error.contains(char::is_control), "{error:?}")
            }
        }
    }
}

/// The text up to the first NUL is a schema, and the rest is the data of a message with that schema.
pub(crate) fn registry_schema(input: &[u8]) {
    static CONVERTERS: LazyLock<[JsonConverter; 2]> =
        LazyLock::new(|| [json!("avro"), protobuf_type("shop.Order")].map(|decode| converter_with(true, decode)));
    let mut parts = input.splitn(2, |byte| *byte == 0);
    let schema = String::from_utf8_lossy(parts.next().unwrap_or_default());
    let message = [b"\0\0\0\0\x02", parts.next().unwrap_or_default()].concat();
    for (converter, format) in CONVERTERS.iter().zip([SchemaFormat::Avro, SchemaFormat::Protobuf]) {
        converter.add_schema(2, format, &schema, &[String::from_utf8_lossy(sample!("money.avsc")).into()]);
        check(converter, &message);
    }
}

pub(crate) fn schema_seeds() -> Vec<Vec<u8>> {
    vec![
        [sample!("order.avsc"), b"\0", sample!("order.avro")].concat(),
        [sample!("order.proto"), b"\0\0", sample!("order.pb")].concat(),
    ]
}

macro_rules! format_targets {
    ($($target:ident, $seeds:ident: $decode:expr, $($seed:expr),+;)*) => {$(
        pub(crate) fn $target(data: &[u8]) {
            static CONVERTER: LazyLock<JsonConverter> = LazyLock::new(|| converter_for($decode));
            check(&*CONVERTER, data);
        }

        pub(crate) fn $seeds() -> Vec<Vec<u8>> {
            let (converter, seeds) = (converter_for($decode), vec![$($seed.to_vec()),+]);
            assert!(seeds.iter().all(|seed| converter.convert(seed, None).is_ok()), "the seeds are valid");
            seeds
        }
    )*};
}

format_targets! {
    avro, avro_seeds: json!("avro"), [b"\0\0\0\0\x01", sample!("order.avro")].concat();
    msgpack, msgpack_seeds: json!("msgpack"), sample!("order.msgpack");
    protobuf, protobuf_seeds: protobuf_type("shop.Order"), sample!("order.pb");
    protobuf_kinds, kinds_seeds: protobuf_type("kinds.All"), sample!("kinds.pb");
    xml, xml_seeds: json!("xml"), sample!("order.xml"),
        b"<!DOCTYPE a [<!ENTITY nbsp '&#160;'>]><a b='?c&d=&euro;'>&nbsp;R & D;</a>",
        b"<\0a\0/\0>\0", b"<\0\0\0a\0\0\0/\0\0\0>\0\0\0";
}
