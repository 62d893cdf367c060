//! Tests of decoding and replaying records for a sink with several tables.

use serde_json::{Value, json};
use tenure_document::flow::{Document, Spec};
use tenure_flow_rules::vitals::ColumnSet;

use super::{Arrival, Decoded, Decoder, Replayer};
use crate::record::{Batch, Position, Rejected, Rows, routing::Routing};

fn flow(codec: &Value, mut sink: Value) -> Spec {
    sink["path"] = json!("x");
    let flow =
        json!({ "id": "f", "source": { "tcp": { "address": "h:1" } }, "codec": codec, "sink": { "sqlite": sink } });
    serde_json::from_value::<Document>(flow).unwrap().check().unwrap()
}

fn routed(codec: &Value, tables: &Value) -> Spec {
    flow(codec, json!({ "tables": tables }))
}

/// Returns a flow that stores `/p` of a trade and `/b` of a quote, with these additional columns for trades.
fn market(mut trade_columns: Value) -> Spec {
    trade_columns["p"] = trade_columns.get("p").cloned().unwrap_or(json!("/p"));
    let tables = json!([
        { "table": "trades", "where": { "/T": "t" }, "columns": trade_columns },
        { "table": "quotes", "where": { "/T": "q" }, "columns": { "b": "/b" } },
    ]);
    routed(&json!({ "ndjson": { "position": "/n" } }), &tables)
}

fn decode(spec: &Spec, feed: &str) -> (Decoder, Batch, Decoded) {
    let (mut decoder, mut batch, mut total) = (Decoder::new(spec, None), Batch::default(), Decoded::default());
    decoder.frames.arrive(Arrival { unix_micros: 1, metadata: None });
    let feed = format!("{feed}\n");
    let mut rest = feed.as_bytes();
    while let Some(decoded) = decoder.next(&mut rest, &mut batch) {
        total += decoded;
    }
    (decoder, batch, total)
}

fn shown(spec: &Spec, rows: &Rows) -> Vec<String> {
    let routing = Routing::of(&spec.sink).unwrap();
    rows.iter().map(|row| routing.readable(row)).collect()
}

#[test]
fn a_record_that_matches_no_table_is_filtered_and_advances_the_position() {
    let spec = market(json!({}));
    let (_, batch, decoded) =
        decode(&spec, "{\"T\":\"q\",\"n\":1,\"b\":2,\"p\":3}\n{\"ping\":1}\n{\"T\":\"x\",\"n\":2}");
    assert_eq!(shown(&spec, &batch.rows), [r#"{"quotes.b":2}"#]);
    assert_eq!((decoded.filtered, decoded.rejected, batch.position), (2, 0, Some(Position("2".into()))));
}

#[test]
fn only_the_columns_of_a_matching_table_can_reject_a_record() {
    let spec = market(json!({ "at": { "at": "/d", "time_at": "/h", "format": "%F %T" } }));
    let feed = [r#"{"T":"q","b":1,"d":"no","h":"no"}"#, r#"{"T":"t","p":1,"d":"no","h":"no"}"#, r#"{"T":"q","p":1}"#];
    let (_, batch, _) = decode(&spec, &feed.join("\n"));
    assert_eq!(shown(&spec, &batch.rows), [r#"{"quotes.b":1}"#]);
    let errors = Vec::from_iter(batch.rejected.iter().map(|it| &*it.error));
    assert!(errors[0].starts_with("column trades.at: "), "{errors:?}");
    assert_eq!(errors[1..], ["the record contains none of the fields that the columns of quotes map to"]);
}

#[test]
fn conditions_work_on_enclosing_messages_and_on_text_formats() {
    let tables =
        |pointer: &str| json!([{ "table": "a", "where": { pointer: 1 }, "columns": { "v": "/v" } }, { "table": "b" }]);
    let each = "{\"k\":1.0,\"all\":[{\"v\":\"x\"}]}\n{\"all\":[{\"k\":1,\"v\":\"y\"}]}";
    for (codec, pointer, feed) in [
        (json!({ "ndjson": { "each": "/all" } }), "^/k", each),
        (json!({ "csv": { "header": true } }), "/k", "k,v\n1,x\n2,y"),
        (json!({ "regex": { "pattern": "(?P<k>[0-9]) (?P<v>[a-z])" } }), "/k", "1 x\n2 y"),
    ] {
        let spec = routed(&codec, &tables(pointer));
        let rows = shown(&spec, &decode(&spec, feed).1.rows);
        assert!(
            rows[0].starts_with(r#"{"a.v":"x","b.record":{"#) && rows[1].starts_with(r#"{"b.record":{"#),
            "{rows:?}"
        );
    }
}

#[test]
fn a_column_counts_as_empty_only_in_the_records_of_its_table() {
    let spec = market(json!({ "typo": "/missing" }));
    let (mut decoder, ..) = decode(&spec, &"{\"T\":\"q\",\"b\":1}\n".repeat(1000));
    assert_eq!(decoder.frames.findings(), None);
    assert_eq!(decoder.frames.monitor().columns.unfilled(), ColumnSet::of([0, 1]));
    let (decoder, ..) = decode(&spec, &"{\"T\":\"q\",\"b\":1}\n{\"T\":\"t\",\"p\":1}\n".repeat(1000));
    let notice = decoder.frames.findings().unwrap().problems(Default::default(), &spec).pop().unwrap().detail;
    assert!(notice.starts_with("column trades.typo was empty"), "{notice}");
}

/// Replays a row that a table has rejected. Returns the resulting row or error.
fn replay(spec: &Spec, raw: &str, rows: &Rows) -> String {
    let mut batch = Batch::default();
    assert_eq!(Replayer::new(spec).replay(Rejected::of_row("bad", raw.as_bytes(), rows, 0), &mut batch), 0);
    shown(spec, &batch.rows).into_iter().chain(batch.rejected.iter().map(|it| it.error.to_string())).collect()
}

#[test]
fn a_rejected_row_is_replayed_into_its_tables_with_or_without_its_original() {
    let (raw, (_, batch, _)) = (r#"{"trades.p":5}"#, decode(&market(json!({})), r#"{"T":"t","p":5,"s":6}"#));
    let (wider, repointed) = (market(json!({ "s": "/s" })), market(json!({ "p": "/price", "s": "/s" })));
    assert_eq!(replay(&wider, raw, &batch.rows), r#"{"trades.p":5,"trades.s":6}"#);
    assert_eq!(replay(&repointed, raw, &batch.rows), r#"{"trades.p":5,"trades.s":6}"#);
    assert_eq!(replay(&wider, raw, &Rows::default()), r#"{"trades.p":5,"trades.s":null}"#);
    let error = replay(&wider, r#"{"gone.p":5}"#, &Rows::default());
    assert!(error.starts_with("bad; not replayed: its row was made for none of the sink's current tables"), "{error}");
}

#[test]
fn a_row_that_was_rejected_before_the_sink_had_several_tables_is_routed_by_its_original() {
    let single = flow(&json!({ "ndjson": {} }), json!({ "table": "trades", "columns": { "p": "/p", "s": "/s" } }));
    let (_, batch, _) = decode(&single, r#"{"T":"t","p":5}"#);
    let row = replay(&market(json!({ "s": "/s" })), r#"{"p":5,"s":null}"#, &batch.rows);
    assert_eq!(row, r#"{"trades.p":5,"trades.s":null}"#);
}
