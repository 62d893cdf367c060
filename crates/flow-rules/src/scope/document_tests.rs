//! Tests which changes to a document change the scope of its position.

use serde_json::{Value, json};
use tenure_document::flow::Document;

use super::{PositionChange, PositionEffect, ScopeHistory, changes_table, scope_of};

fn document(kind: &str, mut sink: Value) -> Document {
    sink["url"] = json!({ "env": "DB" });
    let (source, codec) = (json!({ "tcp": { "address": "h:1" } }), json!({ "ndjson": { "position": "/n" } }));
    serde_json::from_value(json!({ "id": "f", "source": source, "codec": codec, "sink": { kind: sink } })).unwrap()
}

fn listing(names: &[&str]) -> Document {
    document("postgres", json!({ "tables": Vec::from_iter(names.iter().map(|name| json!({ "table": name }))) }))
}

fn polling(http: &Value) -> Document {
    let flow = json!({ "id": "a", "source": { "http": http }, "codec": { "ndjson": { "position": "/id" } },
                           "sink": { "stdout": {} } });
    serde_json::from_value(flow).unwrap()
}

#[test]
fn an_update_that_keeps_a_table_is_predicted_to_keep_the_position() {
    let single = document("postgres", json!({ "table": "a" }));
    assert_eq!(scope_of(&listing(&["a"])), scope_of(&single));
    for (old, new, expected) in [
        (listing(&["a", "b"]), listing(&["b", "a"]), None),
        (single.clone(), listing(&["b", "a"]), Some(PositionEffect::Kept)),
        (listing(&["a", "b"]), listing(&["b", "c"]), Some(PositionEffect::Kept)),
        (single, listing(&["b", "c"]), Some(PositionEffect::StartsAgain)),
    ] {
        let change = PositionChange::between(&old, &new, &ScopeHistory::default(), false);
        assert_eq!(change.map(|change| change.effect), expected);
        assert_eq!(changes_table(&old, &new), expected == Some(PositionEffect::StartsAgain));
    }
}

#[test]
fn a_link_is_kept_only_if_the_request_stays_the_same() {
    let scope = |mut http: Value| {
        http["next"] = json!("link");
        scope_of(&polling(&http))
    };
    let first = scope(json!({ "url": "http://h/a" }));
    assert_eq!(scope(json!({ "url": "https://other/a" })), first);
    for changed in [
        json!({ "url": "http://h/a?b" }),
        json!({ "url": "http://h/a", "path": "b" }),
        json!({ "url": "http://h/a", "body": "b" }),
    ] {
        assert_ne!(scope(changed), first);
    }
}
