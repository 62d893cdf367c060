//! Tests what is particular to MongoDB about the gap ledger and about reading rejected records.

use mongodb::bson::{DateTime, Document, doc, oid::ObjectId};
use tenure_connector::sink::{archive::RejectedOrder, ledger::LedgerError};
use tenure_testbed::mongodb::{DocumentDb, MongoDb};

use super::{Mongo, SERVER};
use crate::support::{
    archive::{self, after_failure, gaps_when, id, rejected, replaying, texts},
    eventually,
    sinks::{Database, committed, first_claim, first_claims, grant, rows, sinks, write},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_records_its_gap_even_if_its_future_is_dropped() {
    archive::a_claim_records_its_gap_even_if_its_future_is_dropped(&Mongo::on(&SERVER)).await;
}

/// Returns a rejected record from a node whose clock showed `seconds`.
fn record(raw: &str, epoch: i64, seconds: u32) -> Document {
    doc! {
        "_id": ObjectId::from_parts(seconds, [0; 5], [0; 3]), "flow": "f", "lineage": 1_i64, "epoch": epoch,
        "attempt": 0_i64, "seq": epoch, "at": DateTime::now(), "error": "bad", "raw": raw, "length": 1_i64,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_records_from_an_earlier_release_are_sorted_by_fencing_token() {
    let db = Mongo::on(&SERVER);
    let index = doc! { "name": "tenure_rejected", "key": { "flow": 1, "_id": 1 } };
    db.command(doc! { "createIndexes": "tenure_rejected", "indexes": [index] });
    db.command(doc! { "insert": "tenure_rejected", "documents": [record("a", 1, 300), record("b", 2, 100), record("c", 3, 200)] });
    let (sink, g) = (db.handle(&sinks("a/1"), "f"), grant("f", 4, 1));
    sink.claim(&g).await.unwrap();
    let stored = rejected(&sink, "f", RejectedOrder::OldestFirst).await;
    assert_eq!(texts(&stored), ["a", "b", "c"]);
    let before = |at: usize| RejectedOrder::NewestFirst { before: Some(stored[at].id.clone()) };
    assert_eq!(texts(&rejected(&sink, "f", RejectedOrder::NewestFirst { before: None }).await), ["c", "b", "a"]);
    assert_eq!(texts(&rejected(&sink, "f", before(2)).await), ["b", "a"]);

    assert_eq!(write(&sink, &g, 1, replaying(&stored[2..], rows([1]))).await, committed(1, 0));
    assert_eq!(texts(&rejected(&sink, "f", before(2)).await), ["b"], "only the ID of a deleted record is known");
    eventually("the replay has created its index", || db.list(doc! { "listIndexes": "tenure_rejected" }).len() == 3)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_record_with_an_unusable_id_is_named_in_the_error() {
    let db = Mongo::on(&SERVER);
    let (sink, _) = first_claim(db.handle(&sinks("a/1"), "f")).await;
    let mut imported = record("a", 1, 0);
    imported.insert("_id", "imported");
    db.command(doc! { "insert": "tenure_rejected", "documents": [imported] });
    let reason = sink.archive().unwrap().rejected(&id("f"), RejectedOrder::OldestFirst, 10).await.unwrap_err();
    assert!(reason.detail.contains(r#"the document "imported" in tenure_rejected"#), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reading_gaps_or_rejected_records_does_not_scan_the_collection() {
    let db = Mongo::on(&SERVER);
    let (sink, g) = first_claims(&db, &sinks("a/1"), 1).await.remove(0);
    sink.claim(&after_failure("f0", 2)).await.unwrap();
    let gap = gaps_when(&sink, &[g.flow.as_str()], |gaps| gaps.len() == 1).await.gaps.remove(0);
    let mut stored = db.documents("tenure_gaps").remove(0);
    assert_eq!(stored.get_datetime("started_at").unwrap().timestamp_millis(), gap.started_at);
    stored.remove("_id");
    let copy = |part: i64| stored.clone().into_iter().chain([("part".to_owned(), part.into())]).collect::<Document>();
    db.command(doc! { "insert": "tenure_gaps", "documents": (1..900).map(copy).collect::<Vec<_>>() });
    let records: Vec<Document> = (0..2_000).map(|n| record("x", (n % 7).into(), n)).collect();
    db.command(doc! { "insert": "tenure_rejected", "documents": records });

    db.command(doc! { "profile": 2 });
    sink.archive().unwrap().rejected(&id("f"), RejectedOrder::OldestFirst, 64).await.unwrap();
    sink.ledger().unwrap().claimed(&after_failure("f0", 3), None);
    let examined = |command: &str, collection: &str| {
        let filter = doc! { format!("command.{command}"): collection };
        let profile = db.list(doc! { "find": "system.profile", "filter": filter });
        profile.first().map(|entry| entry.get("docsExamined").unwrap().to_string().parse::<u64>().unwrap())
    };
    eventually("the ledger has read the latest gap", || examined("aggregate", "tenure_gaps").is_some()).await;
    assert_eq!((examined("find", "tenure_rejected"), examined("aggregate", "tenure_gaps")), (Some(64), Some(1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flow_writes_records_even_without_privileges_on_the_gap_ledger() {
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key, "between0members").unwrap();
    let server = MongoDb::start(&["--replSet", "rs0", "--keyFile", key.path().to_str().unwrap()]).initiated();
    let user = |name: &str, database: &str| Mongo {
        url: server.url().replace("//", &format!("//{name}:pw@"))
            + &format!("/{database}?authSource=admin&directConnection=true"),
    };
    Mongo::admin(&server).run(r#"{"createUser": "root", "pwd": "pw", "roles": ["root"]}"#);
    let privileges = ["t", "tenure_flow_fence", "tenure_rejected"]
        .map(|name| doc! { "resource": { "db": "d", "collection": name }, "actions": ["find", "insert", "update", "remove"] });
    let root = user("root", "admin");
    root.command(doc! { "createRole": "limited", "privileges": privileges, "roles": [] });
    root.run(r#"{"createUser": "me", "pwd": "pw", "roles": ["limited"]}"#);

    let (sink, g) = (user("me", "d").handle(&sinks("a/1"), "f"), after_failure("f", 1));
    sink.claim(&g).await.unwrap();
    assert_eq!(write(&sink, &g, 1, rows(0..1)).await, committed(1, 0));
    let Err(LedgerError::Unavailable(why)) = sink.archive().unwrap().gaps(vec![id("f")], 1000, 10).await else {
        panic!()
    };
    assert!(why.contains("tenure_gaps") && why.contains("readWrite"), "{why}");
}

#[tokio::test(flavor = "multi_thread")]
async fn gaps_and_replays_use_only_features_that_documentdb_supports() {
    let proxy = DocumentDb::before(&SERVER);
    let db = |name: &str| Mongo { url: proxy.url(name) };
    archive::only_the_newest_gaps_of_a_flow_are_kept(&db("documentdb_gaps")).await;
    archive::rejected_records_are_paged_and_counted(&db("documentdb_rejected")).await;
    let (sink, g) = first_claim(db("documentdb_replay").handle(&sinks("a/1"), "f")).await;
    assert_eq!(write(&sink, &g, 1, archive::rejecting(&["a"], rows([]))).await, committed(0, 1));
    let stored = rejected(&sink, "f", RejectedOrder::OldestFirst).await;
    assert_eq!(write(&sink, &g, 2, replaying(&stored, rows([1]))).await, committed(1, 0));
    assert_eq!(proxy.rejected(), [""; 0]);
}
