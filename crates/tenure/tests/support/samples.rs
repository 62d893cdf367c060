//! One message in each binary format, as written by `tests/samples/encode.py`, and the JSON that it must become.

use serde_json::{Value, json};

pub(crate) const PROTOBUF: &[u8] = include_bytes!("../samples/order.pb");
pub(crate) const PROTOBUF_JSON: &str = concat!(
    r#"{"seq":18446744073709551615,"smallest":-9223372036854775808,"price":0.1,"ratio":0.1,"side":"BUY","token":"CgD/","#,
    r#""lines":[{"item":"Käse","count":0}],"stock":{"a":-1,"b":2},"placed_at":"2026-01-05T15:04:05.123456Z","#,
    r#""limit":9007199254740993,"extra":{"type_url":"type.googleapis.com/shop.Order.Line","#,
    r#""value":{"item":"x","count":3}},"flags":[]}"#
);
pub(crate) const MSGPACK: &[u8] = include_bytes!("../samples/order.msgpack");
pub(crate) const MSGPACK_JSON: &str = concat!(
    r#"{"seq":18446744073709551615,"smallest":-9223372036854775808,"price":0.1,"odd":["NaN",null,true,"Käse\n"],"#,
    r#""token":"CgD/","7":{"type":5,"data":"eA=="},"#,
    r#""times":["2026-01-05T15:04:05.123456Z","2026-01-05T15:04:05Z","1969-12-31T23:59:59.000000005Z"]}"#
);
pub(crate) const XML: &[u8] = include_bytes!("../samples/order.xml");
pub(crate) const XML_JSON: &str = concat!(
    r#"{"order":{"@seq":"18446744073709551615","item":["Käse & <Brot> €",null],"#,
    r##""total":{"@currency":"EUR","#text":"12345678901234567890.10"}}}"##
);
pub(crate) const AVRO: &[u8] = include_bytes!("../samples/order.avro");
pub(crate) const AVRO_JSON: &str = concat!(
    r#"{"seq":9223372036854775807,"total":{"amount":-12345678901234567890.123456789012345678},"fee":0.05,"#,
    r#""side":"SELL","placed_at":"2026-01-05T15:04:05.123456Z","valid_until":"9999-12-31","stock":{"a":-1,"b":2},"#,
    r#""gaps":[],"parent":null}"#
);
/// The schema of [`AVRO`], and the schema that it refers to.
pub(crate) const AVRO_SCHEMAS: [&str; 2] =
    [include_str!("../samples/order.avsc"), include_str!("../samples/money.avsc")];

/// Returns the `decode` setting for a message of `order.proto`.
pub(crate) fn protobuf(message: &str) -> Value {
    let descriptors = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/samples/order.desc");
    json!({ "protobuf": { "descriptors": descriptors, "message": message } })
}

/// Encodes a number as Protobuf does.
pub(crate) fn varint(mut number: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}
