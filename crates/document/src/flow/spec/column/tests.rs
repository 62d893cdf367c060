use serde_json::{Value, json};

use super::*;

fn document(source: &Value, column: &Value) -> Result<Document, String> {
    let sink = json!({ "sqlite": { "path": "x.db", "table": "t", "columns": { "c": column } } });
    serde_json::from_value(json!({ "id": "f", "source": source, "codec": { "ndjson": {} }, "sink": sink }))
        .map_err(|error| error.to_string())
}

fn ingest() -> Value {
    json!({ "ingest": { "token": { "env": "TOKEN" } } })
}

fn problem(source: &Value, column: &Value) -> Option<String> {
    document(source, column).and_then(|document| document.check().map_err(|all| all[0].to_string())).err()
}

#[test]
fn columns_that_store_times_metadata_or_headers_are_parsed() {
    for (column, sql_type) in [
        (json!({ "at": "/t", "epoch": "us" }), Some("timestamptz")),
        (json!({ "at": "/t", "type": "date", "format": "%F" }), Some("date")),
        (json!({ "at": "/d", "time_at": "/t", "format": "%F %T" }), Some("timestamptz")),
        (json!({ "meta": "received_at" }), Some("timestamptz")),
        (json!({ "header": "Idempotency-Key" }), None),
    ] {
        let spec = document(&ingest(), &column).unwrap().check().unwrap();
        let parsed = &spec.sink.table().unwrap().columns["c"];
        assert_eq!((serde_json::to_value(parsed).unwrap(), parsed.sql_type()), (column, sql_type));
    }
}

#[test]
fn decimal_and_thousands_separators_are_parsed() {
    for (column, separators) in [
        (json!({ "at": "/n", "decimal": "," }), (',', None)),
        (json!({ "at": "/n", "thousands": "," }), ('.', Some(','))),
        (json!({ "at": "/n", "decimal": ",", "thousands": "." }), (',', Some('.'))),
    ] {
        let spec = document(&ingest(), &column).unwrap().check().unwrap();
        let parsed = &spec.sink.table().unwrap().columns["c"];
        assert_eq!((serde_json::to_value(parsed).unwrap(), parsed.number_separators()), (column, Some(separators)));
    }
}

#[test]
fn an_invalid_column_is_rejected_with_a_specific_error() {
    for (column, expected) in [
        (json!({ "at": "/t", "epoc": "s" }), "unknown field `epoc`"),
        (json!({ "at": "/t", "epoch": "sec" }), "unknown variant `sec`"),
        (json!({ "meta": "topic" }), "the ingest source has no topic"),
        (json!({ "at": "/t", "epoch": "s", "format": "%F" }), "give `epoch` or `format`, not both"),
        (json!({ "at": "/t", "epoch": "s", "date_order": "dmy" }), "give `date_order` or `epoch`, not both"),
        (json!({ "at": "/t", "meta": "received_at" }), "give `at` or `meta`, not both"),
        (json!({ "at": "/t", "meta": "key", "epoch": "s" }), "`epoch` cannot be used for a part of a decoded key"),
        (json!({ "at": "/t", "meta": "key", "base64": true }), "`base64` cannot be used for a part"),
        (json!({ "header": "Date", "format": "%F" }), "`format` requires `at`"),
        (json!({ "at": "/d", "time_at": "/t" }), "`time_at` requires a `format`"),
        (json!({ "epoch": "s" }), "the key `at` is missing"),
        (json!({ "at": "/t", "format": "%F %Q" }), "columns.c.format: %Q is not"),
        (json!({ "at": "/d", "time_at": "/t", "format": "%F" }), "columns.c.format: has no time of day"),
        (json!({ "at": "/d", "time_at": "t", "format": "%F %T" }), "columns.c.time_at: "),
        (json!({ "at": "/t", "type": "BIGINT not null", "epoch": "s" }), "columns.c.type: is a numeric type"),
        (json!({ "at": "/n", "decimal": "comma" }), "columns.c.decimal: must be"),
        (json!({ "at": "/n", "thousands": "" }), "columns.c.thousands: must be"),
        (json!({ "at": "/n", "thousands": "." }), "columns.c.thousands: is also the decimal separator"),
        (json!({ "at": "/n", "decimal": ",", "epoch": "s" }), "give `epoch` or `decimal`, not both"),
        (json!({ "header": "X-Size", "thousands": "," }), "`thousands` requires `at`"),
        (json!({ "header": "X Event" }), "columns.c.header: is not a header name"),
    ] {
        let problem = problem(&ingest(), &column).unwrap_or_default();
        assert!(problem.contains(expected), "{column}: {problem}");
    }
}

#[test]
fn a_column_can_store_only_message_headers_that_contain_no_credentials() {
    let tcp = json!({ "tcp": { "address": "h:1" } });
    assert!(problem(&tcp, &json!({ "header": "X-Event" })).unwrap().contains("no message headers"));
    assert_eq!(problem(&tcp, &json!({ "meta": "received_at" })), None);
    for name in ["AUTHORIZATION", "Proxy-Authorization", "cookie", "X-Api-Key", "x_api_key", "X-Gitlab-Token"] {
        assert!(problem(&ingest(), &json!({ "header": name })).unwrap().contains("credentials"), "{name}");
    }
    assert_eq!(problem(&ingest(), &json!({ "header": "X-Author" })), None);
}

#[test]
fn a_column_with_a_part_of_the_key_needs_a_registry_and_the_current_release() {
    let (mut kafka, part) =
        (json!({ "kafka": { "brokers": "h:1", "topic": "t" } }), json!({ "meta": "key", "at": "/id" }));
    assert!(problem(&kafka, &part).unwrap().contains("columns.c.at: requires `registry`"));

    kafka["kafka"]["registry"] = json!({ "url": "http://h" });
    let sink = json!({ "sqlite": { "path": "x.db", "table": "t", "columns": { "id": part } } });
    let flow = json!({ "id": "f", "source": kafka, "codec": { "ndjson": { "decode": "avro" } }, "sink": sink });
    assert!(serde_json::from_value::<Document>(flow).unwrap().check().is_ok());
}
