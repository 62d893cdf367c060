//! Computed columns, and the `redact` setting.

use std::sync::LazyLock;

use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tenure_codec::{
    decoder::{Decoder, FrameSplitter},
    record::Batch,
};
use tenure_document::{
    flow::{Document, Spec},
    text::is_unprintable,
};

use crate::draw::Draw;

fn spec(codec: &Value, column: &Value) -> Option<Spec> {
    let sink = json!({ "sqlite": { "path": "x", "table": "t", "columns": { "c": column } } });
    let source = json!({ "tcp": { "address": "h:1" } });
    let flow = json!({ "id": "a", "source": source, "codec": { "ndjson": codec }, "sink": sink });
    serde_json::from_value::<Document>(flow).expect("a document").check().ok()
}

/// The input is an expression and a value in JSON, separated by NUL. The record becomes a row or is rejected.
pub(crate) fn expression(data: &[u8]) {
    let mut draw = Draw::new(data);
    let (expr, value) = (draw.text(), draw.text());
    let Some(spec) = spec(&json!({}), &json!({ "at": "/v", "with": { "n": "/n" }, "expr": expr })) else { return };
    let value = serde_json::from_str(&value).unwrap_or(json!(value));
    let (line, mut batch) = (format!("{}\n", json!({ "v": value, "n": 3 })), Batch::default());
    let decoded = Decoder::new(&spec, None).next(&mut line.as_bytes(), &mut batch).expect("a line");
    assert_eq!((decoded.rows + decoded.rejected, batch.rows.len() + batch.rejected.len()), (1, 1));
    assert!(batch.rejected.iter().all(|it| it.error.len() < 4096 && !it.error.contains(is_unprintable)));
}

pub(crate) fn expression_seeds() -> Vec<Vec<u8>> {
    [
        "value == 'unavailable' ? null : double(value) * 1.5e3\x0021.5",
        "parseHex(value) % n - -1\x000x1b4",
        "int(value.extract(r'\\((\\d+)')) + size(value)\x00/Date(155+0000)/",
        "has(value.a) && !value.a[0].matches('^x') || 2u in [1, 2]\x00{\"a\":[\"y\"]}",
        "{'k': hmac(value, \"key\"), 'l': value.split('').size(), 't': type(value) == string}\x00ab",
        "value.substring(1, n).charAt(0).replace('é', 'e').trim().reverse().lowerAscii() + string(b'\\x41')\x00aébc",
    ]
    .map(Vec::from)
    .into()
}

/// The input is a feed. Each intact frame is JSON, in which no object has the removed field.
pub(crate) fn redaction(mut data: &[u8]) {
    static SPEC: LazyLock<Spec> = LazyLock::new(|| {
        let redact = json!({ "remove": ["/e", "^/*/1"], "hash": ["/u/*/h"], "key": { "env": "K" } });
        spec(&json!({ "redact": redact }), &json!("")).expect("a valid flow")
    });
    let mut splitter = FrameSplitter::new(&SPEC);
    splitter.hash_with("key");
    while let Some(frame) = splitter.next(&mut data) {
        if frame.defect.is_none() {
            serde_json::from_slice::<IgnoredAny>(&frame.bytes).expect("JSON");
            assert!(!serde_json::from_slice(&frame.bytes).is_ok_and(|json| has_removed_field(&json)));
        }
    }
    splitter.cut_off();
}

fn has_removed_field(json: &Value) -> bool {
    match json {
        Value::Array(items) => items.iter().any(has_removed_field),
        Value::Object(members) => members.contains_key("e") || members.values().any(has_removed_field),
        _ => false,
    }
}

pub(crate) fn redaction_seeds() -> Vec<Vec<u8>> {
    vec![br#"{"e":1,"a":[[0,{"\u0065":"x"}]],"u":{"7":{"h":[1.5,"a",null]}},"p":"{\"e\":true}"}"#.iter().chain(b"\n[{").copied().collect()]
}
