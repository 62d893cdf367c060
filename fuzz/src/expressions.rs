//! Computed columns.

use serde_json::{Value, json};
use tenure_codec::{decoder::Decoder, record::Batch};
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
