//! Tests the `prefix` setting of the `ndjson` codec.

use serde_json::{Value, json};
use tenure_document::flow::{Document, Spec};
use tenure_flow_rules::symptom::SymptomKind;

use super::{Decoder, Replayer};
use crate::record::{Batch, Cell};

fn flow(codec: Value) -> Spec {
    let flow = json!({ "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": { "ndjson": codec },
                       "sink": { "stdout": {} } });
    serde_json::from_value::<Document>(flow).unwrap().check().unwrap()
}

fn decode(spec: &Spec, line: &str) -> (Batch, Decoder) {
    let (mut decoder, mut batch) = (Decoder::new(spec, None), Batch::default());
    assert_eq!(decoder.next(&mut format!("{line}\n").as_bytes(), &mut batch).unwrap().records(), 1);
    (batch, decoder)
}

#[test]
fn the_prefix_is_removed_and_a_message_without_it_is_filtered() {
    for (prefix, line, record) in [
        ("42", r#"42["trade",{"n":1}]"#, Some(r#"["trade",{"n":1}]"#)),
        ("42", r#"40{"sid":"42"}"#, None),
        (r"<\d+>\w+ .*?:", r#"<13>Zürich app[7]: {"a": "b: c"}"#, Some(r#"{"a": "b: c"}"#)),
        ("(data: )?", r#"{"n":1}"#, Some(r#"{"n":1}"#)),
    ] {
        let (batch, decoder) = decode(&flow(json!({ "prefix": prefix })), line);
        assert_eq!(batch.rows.iter().next().map(|row| row.cell(0)), record.map(Cell::Json), "{line}");
        let symptom = decoder.frames.symptom().map(|symptom| symptom.kind);
        assert_eq!((batch.rejected.len(), symptom), (0, record.is_none().then_some(SymptomKind::Filtered)), "{line}");
    }
}

#[test]
fn indented_json_after_a_prefix_is_one_record() {
    let (mut decoder, mut batch) = (Decoder::new(&flow(json!({ "prefix": "42" })), None), Batch::default());
    assert_eq!(decoder.message(b"42[\n  1\n]", &mut batch).map(|decoded| decoded.rows), Some(1));
}

#[test]
fn a_replay_removes_a_prefix_only_if_the_rejected_record_still_has_it() {
    let with_prefix = json!({ "prefix": ".*?: " });
    for (codec, line, row) in
        [(&json!({}), r#"app: {"a": 1}"#, Some(r#"{"a": 1}"#)), (&with_prefix, r#"app: {"a": {}"#, None)]
    {
        let (rejected, _) = decode(&flow(codec.clone()), line);
        let mut batch = Batch::default();
        Replayer::new(&flow(with_prefix.clone())).replay(rejected.rejected[0].clone(), &mut batch);
        assert_eq!(batch.rows.iter().next().map(|row| row.cell(0)), row.map(Cell::Json));
        assert_eq!(batch.rows.len() + batch.rejected.len(), 1);
    }
}
