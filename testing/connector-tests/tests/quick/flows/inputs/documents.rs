//! Tests of which flow documents are rejected.

use serde_json::{Value, json};
use tenure_document::flow::Document;

use super::flow;

fn with(mut document: Value, pointer: &str, value: Value) -> Value {
    *document.pointer_mut(pointer).unwrap() = value;
    document
}

#[test]
fn an_invalid_document_is_rejected_with_its_cause() {
    let token = json!({ "env": "TOKEN" });
    let columns = |columns| flow(json!({ "ingest": { "token": token } }), json!({}), columns);
    let column_type = |sql| columns(json!({ "a": { "at": "/a", "type": sql } }));
    let ingest = |settings| flow(json!({ "ingest": settings }), json!({}), json!({}));
    let signature = |header| json!({ "header": header, "secret": token });
    let bytes_as_records = json!({
        "id": "f", "source": { "http": { "url": "http://127.0.0.1:1/" }, "finite": true }, "codec": { "bytes": {} },
        "sink": { "http": { "url": "http://127.0.0.1:1/", "body": "record" } },
    });
    for (document, cause) in [
        (with(columns(json!({ "lat": "/lat" })), "/codec", json!({ "lines": {} })), "would always be NULL"),
        (column_type("text, extra int"), "is not a type name"),
        (column_type("int) inherits (other"), "is not a type name"),
        (with(columns(json!({})), "/sink/sqlite/table", json!("TENURE_FLOW_FENCE")), "Tenure's own"),
        (columns(json!({ "a": "/a".repeat(30_000) })), "at most 127 levels deep"),
        (ingest(json!({})), "exactly one of token and signature"),
        (ingest(json!({ "token": token, "signature": signature("X") })), "exactly one of token and signature"),
        (ingest(json!({ "signature": signature("X-Signature: sha256=") })), "not a valid header name"),
        (bytes_as_records, "sink.http.body"),
    ] {
        let error = match serde_json::from_str::<Document>(&document.to_string()) {
            Ok(document) => format!("{:?}", document.check().unwrap_err()),
            Err(error) => error.to_string(),
        };
        assert!(error.contains(cause), "{cause}: {error:.500}");
    }
}
