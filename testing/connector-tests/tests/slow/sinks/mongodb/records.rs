//! Tests how records are stored in MongoDB, and which ones are rejected.

use std::sync::Arc;

use mongodb::bson::{Decimal128, doc};
use serde_json::json;
use tenure_codec::record::{Batch, Cell, MAX_REJECTED_PER_FLOW};
use tenure_connector::sink::{ClaimError, FlowSink, Written};
use tenure_sinks::registry::Sinks;

use super::{Mongo, SERVER};
use crate::support::{
    eventually,
    sinks::{Database, at, claimed, committed, first_claim, grant, open, rows, sinks, spec, unreadable, write},
};

pub(super) fn records(all: &[&str]) -> Batch {
    Batch { rows: all.iter().map(|record| [Cell::Json(record)]).collect(), ..Batch::default() }
}

fn whole_record_sink(db: &Mongo, sinks: &Sinks, flow: &str) -> Arc<dyn FlowSink> {
    open(sinks, &spec(flow, db.sink(json!({}))))
}

#[tokio::test]
async fn a_record_is_stored_unchanged_and_its_field_names_are_not_interpreted_as_operators() {
    let db = Mongo::on(&SERVER);
    let (sink, g) = first_claim(whole_record_sink(&db, &sinks("a/1"), "f")).await;
    let record =
        r#"{"_id": 1, "z": 0, "z": [1.5, null, true, "ü\u0000"], "a.b": {"$date": "x"}, "u": 18446744073709551616}"#;
    assert_eq!(write(&sink, &g, 1, at("$seq", records(&[record, "[7]"]))).await, committed(2, 0));
    let large: Decimal128 = "18446744073709551616".parse().unwrap();
    let wanted = doc! { "_id": 1_i64, "z": [1.5, null, true, "ü\0"], "a.b": { "$date": "x" }, "u": large };
    let stored = db.documents("t");
    assert!(stored[0].iter().eq(&wanted), "{stored:?}");
    assert_eq!(stored[1].get_array("record").unwrap(), &[7_i64.into()]);
    assert_eq!(sink.claim(&g).await, claimed(1, Some("$seq")));
}

#[tokio::test]
async fn duplicate_and_invalid_records_are_rejected_without_stopping_any_flow() {
    let (db, sinks) = (Mongo::on(&SERVER), sinks("a/1"));
    db.run(r#"{"create": "t", "validator": {"price": {"$ne": 0}}}"#);
    db.run(r#"{"createIndexes": "t", "indexes": [{"name": "at", "key": {"at": "2dsphere"}}]}"#);
    let (f, gf) = first_claim(whole_record_sink(&db, &sinks, "f")).await;
    let (other, go) = (whole_record_sink(&db, &sinks, "other"), grant("other", 1, 1));
    other.claim(&go).await.unwrap();
    let bad = [
        (r#"{"_id": 1 }"#, "duplicate key"),
        (r#"{"price": 0}"#, "failed validation"),
        (r#"{"_id": [2]}"#, "_id"),
        (r#"{"_id": {"$gt": 0}}"#, "$gt"),
        (r#"{"at": [999, 999]}"#, "geo"),
        (r#"{"\u0000": 1}"#, "NUL"),
        (r#"{"n": 1e99999}"#, "type: string"),
    ];
    let mixed = records(&[&[r#"{"_id": 1}"#][..], &bad.map(|(record, _)| record), &["{}"]].concat());
    let written = tokio::join!(write(&f, &gf, 1, mixed), write(&other, &go, 1, records(&["{}"])));
    assert_eq!(written, (committed(2, 7), committed(1, 0)));
    let rejected = db.documents("tenure_rejected");
    assert_eq!((db.documents("t").len(), rejected.len()), (3, 7));
    for (kept, (record, why)) in rejected.iter().zip(bad) {
        assert!(kept.get_str("raw").unwrap() == record && kept.get_str("error").unwrap().contains(why), "{kept}");
    }
}

#[tokio::test]
async fn a_collection_that_rejects_every_record_stops_its_flow_without_losing_records() {
    let db = Mongo::on(&SERVER);
    db.run(r#"{"create": "t", "validator": {"n": -1}}"#);
    let (sink, g) = first_claim(db.handle(&sinks("a/1"), "f")).await;
    let Written::Failed(reason) = write(&sink, &g, 1, at("p", rows(0..150))).await else { panic!() };
    assert!(reason.detail.contains("failed validation"), "{reason}");
    assert_eq!((sink.claim(&g).await, db.documents("tenure_rejected").len()), (claimed(0, None), 0));
}

#[tokio::test]
async fn a_flow_cannot_write_to_a_time_series_collection() {
    let (db, sinks) = (Mongo::on(&SERVER), sinks("a/1"));
    db.run(r#"{"create": "series", "timeseries": {"timeField": "at"}}"#);
    let (series, plain) = (open(&sinks, &spec("s", db.other_table("series", json!({})))), db.handle(&sinks, "f"));
    let (refused, taken) = tokio::join!(series.claim(&grant("s", 1, 1)), plain.claim(&grant("f", 1, 1)));
    assert!(
        matches!(&refused, Err(ClaimError::Failed(it)) if it.detail.contains("series is a timeseries")),
        "{refused:?}"
    );
    assert_eq!(taken, claimed(0, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_newest_rejected_records_of_a_flow_are_kept() {
    let db = Mongo::on(&SERVER);
    let (sink, g) = first_claim(db.handle(&sinks("a/1"), "f")).await;
    db.command(doc! { "aggregate": "tenure_flow_fence", "cursor": {}, "writeConcern": { "w": "majority" }, "pipeline": [
        { "$project": { "n": { "$range": [0, MAX_REJECTED_PER_FLOW as i32] } } }, { "$unwind": "$n" },
        { "$project": { "_id": { "$toObjectId": { "$concat": ["00000000000000000", { "$toString": { "$add": ["$n", 1_000_000] } }] } }, "flow": "f", "length": { "$literal": 1 } } },
        { "$out": "tenure_rejected" },
    ] });
    assert_eq!(write(&sink, &g, 1, unreadable(3)).await, committed(0, 3));
    let count = |query| db.command(doc! { "count": "tenure_rejected", "query": query }).get_i32("n").unwrap() as usize;
    eventually("the three oldest records are pruned", || count(doc! { "flow": "f" }) == MAX_REJECTED_PER_FLOW).await;
    assert_eq!(count(doc! { "error": "bad" }), 3);
}
