//! Tests the sink behind a proxy that enforces the documented restrictions of Amazon DocumentDB 5.0.

use mongodb::{
    Client,
    bson::{Document, doc},
};
use serde_json::json;
use tenure_testbed::mongodb::DocumentDb;

use super::{Mongo, SERVER, records::records};
use crate::support::sinks::{at, claimed, committed, grant, sinks, with_rejected, write};

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_write_uses_only_features_that_documentdb_supports() {
    let (proxy, direct) = (DocumentDb::before(&SERVER), Mongo::named(&SERVER, "documentdb"));
    let (db, sinks) = (Mongo { url: proxy.url("documentdb") }, sinks("a/1"));
    for (flow, on_conflict, rejected) in [("plain", None, 1), ("skip", Some("skip"), 0), ("update", Some("update"), 0)]
    {
        let (sink, g) = db.claim_with(&sinks, flow, on_conflict, json!({})).await;
        let record = json!({ "_id": 1, "v": flow }).to_string();
        assert_eq!(write(&sink, &g, 1, with_rejected(records(&[&record]), "x")).await, committed(1, 1));
        let again = at("p", records(&[&record, r#"{"v": "keyless"}"#]));
        assert_eq!(write(&sink, &g, 2, again).await, committed(2 - rejected, rejected));
        assert_eq!(sink.claim(&grant(flow, 2, 2)).await, claimed(2, Some("p")));
    }
    assert_eq!((direct.values(), proxy.rejected()), ("update keyless keyless keyless".to_owned(), vec![]));
}

/// Tests the proxy itself. Otherwise a proxy that allowed everything would go unnoticed.
#[tokio::test(flavor = "multi_thread")]
async fn the_documentdb_test_proxy_rejects_unsupported_features() {
    let proxy = DocumentDb::before(&SERVER);
    let client =
        Client::with_uri_str(proxy.url("strict").replace("retryWrites=false", "retryWrites=true")).await.unwrap();
    let database = client.default_database().unwrap();
    database.create_collection("t").await.unwrap();
    let (t, missing) = (database.collection::<Document>("t"), database.collection::<Document>("missing"));
    t.insert_one(doc! {}).await.unwrap_err();
    for stage in [
        doc! { "$set": { "a": 1 } },
        doc! { "$project": { "a": "$$NOW" } },
        doc! { "$project": { "a": { "$binarySize": "" } } },
    ] {
        t.aggregate([stage]).await.unwrap_err();
    }
    t.find_one(doc! {}).session(&mut client.start_session().snapshot(true).await.unwrap()).await.unwrap_err();
    let mut causal = client.start_session().await.unwrap();
    t.find_one(doc! {}).session(&mut causal).await.unwrap();
    t.find_one(doc! {}).session(&mut causal).await.unwrap_err();

    let mut session = client.start_session().causal_consistency(false).await.unwrap();
    session.start_transaction().selection_criteria(mongodb::options::ReadPreference::Primary.into()).await.unwrap();
    t.insert_one(doc! {}).session(&mut session).await.unwrap();
    missing.insert_one(doc! {}).session(&mut session).await.unwrap_err();
    database.run_command(doc! { "getMore": 1_i64, "collection": "t" }).session(&mut session).await.unwrap_err();
    session.abort_transaction().await.unwrap();
    let wanted = "retryable writes, $set, $$NOW, $binarySize, snapshot reads, causal consistency, \
        a missing collection in a transaction, cursors in a transaction";
    assert_eq!(proxy.rejected().join(", "), wanted);
}
