//! Tests the predictions for a list of tables against the decisions of the sink.

use serde_json::json;
use tenure_document::flow::Document;

use super::{PositionChange, PositionEffect, ScopeHistory, ScopeSwitch, scope_of};

fn document(tables: &[&str]) -> Document {
    let tables = Vec::from_iter(tables.iter().map(|table| json!({ "table": table })));
    let (source, codec) = (json!({ "tcp": { "address": "h:1" } }), json!({ "ndjson": { "position": "/n" } }));
    let sink = json!({ "sqlite": { "path": "x", "tables": tables } });
    serde_json::from_value(json!({ "id": "f", "source": source, "codec": codec, "sink": sink })).unwrap()
}

/// Applies the lists one after the other, and returns the last prediction and the history.
fn apply(lists: [&[&str]; 3], is_stopped: bool) -> (PositionChange, ScopeHistory) {
    let (mut history, mut last) = (ScopeHistory::default(), None);
    for pair in lists.map(document).windows(2) {
        let change = PositionChange::between(&pair[0], &pair[1], &history, false).unwrap();
        history = history.after(&pair[0], &pair[1], &change, is_stopped);
        last = Some(change);
    }
    (last.unwrap(), history)
}

#[test]
fn the_position_is_kept_if_the_list_changes_twice_between_two_claims() {
    for is_stopped in [true, false] {
        let (change, history) = apply([&["a"], &["a", "b"], &["b"]], is_stopped);
        let [from, to] = ["a", "b"].map(|table| scope_of(&document(&[table])));
        let switch =
            ScopeSwitch { from: &from, position: Some("7"), to: &to, carried: &history.carried, is_reset: false };
        assert_eq!((change.effect, switch.decide(Vec::new()).position.as_deref()), (PositionEffect::Kept, Some("7")));
    }
}

#[test]
fn a_return_to_a_table_that_was_removed_from_the_list_is_predicted() {
    assert_eq!(apply([&["a", "b"], &["a"], &["b"]], false).0.effect, PositionEffect::ResumesEarlier);
}

#[test]
fn adding_a_table_in_which_the_flow_has_run_is_pointed_out() {
    let warns =
        |added| apply([&["a"], &["b"], &[added, "b"]], false).0.to_string().contains("has run in an added table");
    assert_eq!(["a", "c"].map(warns), [true, false]);
}
