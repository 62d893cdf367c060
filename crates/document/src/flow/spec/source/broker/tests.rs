use serde_json::{Value, json};

use crate::flow::{Document, Replay, Spec, guarantees::guarantees};

/// Returns a flow with a minimal source of the given kind, to which `settings` are added.
fn flow(kind: &str, settings: &Value, column: &Value) -> Result<Spec, String> {
    let mut source = match kind {
        "mqtt" => json!({ "url": "mqtt://h", "topics": "a/#" }),
        "nats" => json!({ "url": "nats://h", "stream": "S" }),
        _ => json!({ "brokers": "h", "topic": "t" }),
    };
    source.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
    let sink = json!({ "sqlite": { "path": "x.db", "table": "t", "columns": { "c": column } } });
    let document = json!({ "id": "f", "source": { kind: source }, "codec": { "ndjson": {} }, "sink": sink });
    let document: Document = serde_json::from_value(document).map_err(|error| error.to_string())?;
    document.check().map_err(|all| all[0].to_string())
}

#[test]
fn common_forms_of_a_broker_address_are_accepted() {
    for (kind, settings, address, replay) in [
        ("mqtt", json!({ "version": 5, "session_expiry": "30d" }), "h:1883", Replay::Repeats),
        ("mqtt", json!({ "url": "MQTTS://[::1]/", "version": "3.1.1" }), "[::1]:8883", Replay::Repeats),
        ("mqtt", json!({ "url": "ssl://h:1" }), "h:1", Replay::Repeats),
        ("nats", json!({ "url": "tls://h", "subject": "a.*.>" }), "h:4222", Replay::Resumes),
        ("nats", json!({ "inbox_prefix": "_INBOX.acme" }), "h:4222", Replay::Resumes),
        ("kafka", json!({ "brokers": "a, b:1,", "share": "2 / 4" }), "a:9092", Replay::Resumes),
    ] {
        let spec = flow(kind, &settings, &json!("/a")).unwrap();
        assert_eq!(spec.source.settings().unwrap().addresses()[0], address);
        assert_eq!(guarantees(&spec).replay, replay);
    }
}

#[test]
fn an_invalid_broker_source_is_rejected_with_a_specific_error() {
    let secret = json!({ "env": "X" });
    for (kind, settings, expected) in [
        ("mqtt", json!({ "url": "h:1883" }), "url: must be mqtt://host:port"),
        ("mqtt", json!({ "url": "mqtt://me:pw@h" }), "url: cannot contain a login"),
        ("mqtt", json!({ "topics": [] }), "topics: must have 1 to"),
        ("mqtt", json!({ "topics": "a/#/b" }), "is not a topic filter"),
        ("mqtt", json!({ "topics": "m/+/p, m/+/q, m/a/#" }), "\"m/+/p\" and \"m/a/#\" can match the same topic"),
        ("mqtt", json!({ "topics": "$share/g/m/#, m/a" }), "can match the same topic"),
        ("mqtt", json!({ "topics": "$share/g/m, $queue/m" }), "can match the same topic"),
        ("mqtt", json!({ "tls_ca": "ca.pem" }), "has no effect without an mqtts:// or wss:// URL"),
        ("mqtt", json!({ "password": secret }), "requires `user`"),
        ("mqtt", json!({ "session_expiry": "0s" }), "at least 1s"),
        ("mqtt", json!({ "version": 4 }), "must be 5 or 3.1.1"),
        ("nats", json!({ "stream": "a 0\r\nPUB x" }), "stream: must have"),
        ("nats", json!({ "stream": "orders.>" }), "use `subject`"),
        ("nats", json!({ "subject": "a.>.b" }), "is not a subject filter"),
        ("nats", json!({ "inbox_prefix": "_INBOX_a.>" }), "is not a subject without wildcards"),
        ("nats", json!({ "inbox_prefix": "_INBOX_a." }), "is not a subject without wildcards"),
        ("nats", json!({ "token": secret, "credentials": secret }), "set only one"),
        ("kafka", json!({ "brokers": ["SSL://h:1"] }), "without a scheme"),
        ("kafka", json!({ "topic": "^a.*" }), "one topic's name"),
        ("kafka", json!({ "share": "0/4" }), "is not a share"),
    ] {
        let problem = flow(kind, &settings, &json!("/a")).unwrap_err();
        assert!(problem.contains(expected), "{settings}: {problem}");
    }
}

#[test]
fn an_invalid_metadata_column_is_rejected_with_a_specific_error() {
    for (kind, column, expected) in [
        ("mqtt", json!({ "meta": "offset" }), "it has topic, headers, received_at"),
        ("nats", json!({ "meta": "key" }), "the nats source has no key"),
        ("kafka", json!({ "meta": "key", "level": 1 }), "requires `meta: topic`"),
        ("kafka", json!({ "meta": "topic", "level": 0 }), "count from 1"),
        ("kafka", json!({ "meta": "offset", "base64": true }), "`base64` requires"),
        ("kafka", json!({ "at": "/a", "base64": true }), "`base64` requires"),
    ] {
        let problem = flow(kind, &json!({}), &column).unwrap_err();
        assert!(problem.contains(expected), "{column}: {problem}");
    }
    flow("kafka", &json!({}), &json!({ "header": "ce:token id", "base64": true })).unwrap();
}
