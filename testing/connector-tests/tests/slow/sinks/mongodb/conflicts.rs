//! Tests `on_conflict`, which handles records whose key is already in the collection.

use mongodb::bson::{Bson, Document, doc};
use serde_json::{Value, json};
use tenure_codec::record::{Batch, Cell};
use tenure_connector::sink::{ClaimError, Written};
use tenure_sinks::registry::Sinks;

use super::{Mongo, SERVER, records::records};
use crate::support::{
    conflicts::overlapping_handle,
    sinks::{
        Claim, Database, assert_refuses, claim_failure, committed, first_claim, grant, open, rows, sinks, spec, write,
    },
};

impl Mongo {
    fn sink_with(&self, on_conflict: Option<&str>, fields: Value) -> Value {
        let mut sink = self.sink(fields);
        sink["mongodb"]["on_conflict"] = json!(on_conflict);
        sink
    }

    pub(super) async fn claim_with(
        &self,
        sinks: &Sinks,
        flow: &str,
        on_conflict: Option<&str>,
        fields: Value,
    ) -> Claim {
        let (sink, g) = (open(sinks, &spec(flow, self.sink_with(on_conflict, fields))), grant(flow, 1, 1));
        sink.claim(&g).await.unwrap();
        (sink, g)
    }

    fn unique_index(&self, mut index: Document) {
        index.extend(doc! { "name": index.get_document("key").unwrap().keys().next().unwrap(), "unique": true });
        self.command(doc! { "createIndexes": "t", "indexes": [index] });
    }

    /// Returns the field `v` of every document, ordered by `_id`.
    pub(super) fn values(&self) -> String {
        self.documents("t").iter().map(|it| it.get_str("v").unwrap_or("-")).collect::<Vec<_>>().join(" ")
    }

    fn errors(&self) -> Vec<String> {
        self.documents("tenure_rejected").iter().map(|it| it.get_str("error").unwrap().to_owned()).collect()
    }
}

#[tokio::test]
async fn on_conflict_decides_whether_the_first_or_last_record_with_a_key_is_kept() {
    // Test field names that are empty or contain a dot or a dollar sign, because the sink uses a separate code path for
    // them.
    for extra in [r#""x": {"$inc": 1, "a.b": 2}"#, r#""a.b": 1"#, r#""$set": {"v": "operator"}"#, r#""": 1"#] {
        for (on_conflict, wanted) in [("skip", "old first old first a b"), ("update", "new last new last a b")] {
            let db = Mongo::on(&SERVER);
            db.unique_index(doc! { "key": { "k.n": 1, "feed": -1 }, "sparse": true });
            db.run(r#"{"insert": "t", "documents": [{"_id": 1, "v": "old", "mine": 1}, {"_id": 3, "k": {"n": 1}, "feed": "f", "v": "old"}]}"#);
            let (sink, g) = db.claim_with(&sinks("a/1"), "f", Some(on_conflict), json!({})).await;
            let all = [
                r#""_id": 1, "v": "new""#,
                r#""_id": 2, "v": "first""#,
                r#""k": {"n": 1}, "feed": "f", "v": "new""#,
                r#""_id": 4, "k": {"n": 2}, "feed": "f", "v": "first""#,
                r#""v": "a""#,
                r#""_id": 2, "v": "last""#,
                r#""k": {"n": 2}, "feed": "f", "v": "last""#,
                r#""k": {"n": 2}, "feed": "g", "v": "b""#,
            ]
            .map(|members| format!("{{{extra}, {members}}}"));
            assert_eq!(
                write(&sink, &g, 1, records(&all.each_ref().map(String::as_str))).await,
                committed(8, 0),
                "{extra}"
            );
            // The last two records may sort in either order, because the driver generates one `_id` and MongoDB
            // generates the other.
            assert_eq!(db.values().replace("b a", "a b"), wanted, "{extra}");
            let stored = db.documents("t");
            assert_eq!(
                stored[0].contains_key("mine"),
                on_conflict == "skip",
                "an update without mapped fields replaces the whole document"
            );
            assert!(stored[1].contains_key(extra.split('"').nth(1).unwrap()) && stored[1].len() == 3, "{}", stored[1]);
        }
    }
}

#[tokio::test]
async fn on_conflict_update_changes_only_the_fields_that_the_flow_defines() {
    for key in ["_id", "k"] {
        let db = Mongo::on(&SERVER);
        db.unique_index(doc! { "key": { "k": 1 } });
        db.run(r#"{"insert": "t", "documents": [{"_id": 1, "k": 1, "v": "old", "mine": true}]}"#);
        let (sink, g) = db.claim_with(&sinks("a/1"), "f", Some("update"), json!({ key: "/k", "v": "/v" })).await;
        let batch = [("1", "new"), ("2", "first"), ("2", "$last")].map(|(k, v)| [Cell::Number(k), Cell::Text(v)]);
        assert_eq!(
            write(&sink, &g, 1, Batch { rows: batch.into_iter().collect(), ..Batch::default() }).await,
            committed(3, 0)
        );
        assert_eq!(
            (db.values(), db.documents("t")[0].get("mine")),
            ("new $last".to_owned(), Some(&Bson::Boolean(true)))
        );
    }
}

#[tokio::test]
async fn a_key_value_is_never_interpreted_as_a_query_operator() {
    for on_conflict in ["skip", "update"] {
        let db = Mongo::on(&SERVER);
        db.run(r#"{"create": "t", "validator": {"price": {"$ne": 0}}}"#);
        db.unique_index(doc! { "key": { "k": 1 }, "sparse": true });
        db.run(r#"{"insert": "t", "documents": [{"_id": 1, "k": 1, "v": "old"}]}"#);
        let (sink, g) = db.claim_with(&sinks("a/1"), "f", Some(on_conflict), json!({})).await;
        let batch = records(&[
            r#"{"_id": 2, "v": "good"}"#,
            r#"{"_id": {"$gt": 0}, "v": "bad"}"#,
            r#"{"k": {"$gt": 0}, "v": "literal"}"#,
            r#"{"_id": 3, "price": 0}"#,
            r#"{"_id": [1], "v": "bad"}"#,
            r#"{"_id": 4, "price": 0, "a.b": 1}"#,
            r#"{"_id": 5, "v": "good"}"#,
            // This record's `_id` is new, but its key `k` already exists.
            r#"{"_id": 6, "k": 1, "v": "other"}"#,
        ]);
        assert_eq!(write(&sink, &g, 1, batch).await, committed(3, 5), "{:?}", db.errors());
        assert_eq!(db.values(), "old good good literal");
        for (error, words) in db.errors().iter().zip(["$gt", "$ne", "_id", "$ne", "does not apply to this key"]) {
            assert!(error.contains(words), "{error}");
        }
    }
}

#[tokio::test]
async fn on_conflict_skip_drops_only_records_that_violate_a_unique_index() {
    let db = Mongo::on(&SERVER);
    db.run(r#"{"create": "t", "collation": {"locale": "en", "strength": 2}}"#);
    db.unique_index(doc! { "key": { "partial": 1 }, "partialFilterExpression": { "is_live": true } });
    db.unique_index(doc! { "key": { "exact": 1 }, "sparse": true, "collation": { "locale": "simple" } });
    db.unique_index(doc! { "key": { "name": 1 }, "sparse": true });
    let (sink, g) = db.claim_with(&sinks("a/1"), "f", Some("skip"), json!({})).await;
    let different =
        [r#"{"partial": 1}"#, r#"{"partial": 1}"#, r#"{"exact": "a"}"#, r#"{"exact": "A"}"#, r#"{"name": null}"#];
    let same = [r#"{"name": "a"}"#, r#"{"name": "A"}"#];
    assert_eq!(write(&sink, &g, 1, records(&[&different[..], &same].concat())).await, committed(7, 0));
    assert_eq!(db.documents("t").len(), different.len() + 1);
}

#[tokio::test]
async fn flows_with_different_on_conflict_settings_can_share_a_collection() {
    let (db, sinks) = (Mongo::on(&SERVER), sinks("a/1"));
    db.run(r#"{"insert": "t", "documents": [{"_id": 0, "v": "old"}, {"_id": 1, "v": "old"}, {"_id": 2, "v": "old"}]}"#);
    let mut writes = Vec::new();
    for (id, on_conflict) in [None, Some("skip"), Some("update")].into_iter().enumerate() {
        let (sink, g) = db.claim_with(&sinks, &format!("f{id}"), on_conflict, json!({})).await;
        let [known, new] = [id, id + 10].map(|id| json!({ "_id": id, "v": "new" }).to_string());
        writes.push(async move { write(&sink, &g, 1, records(&[&known, &new])).await });
    }
    assert_eq!(futures_util::future::join_all(writes).await, [committed(1, 1), committed(2, 0), committed(2, 0)]);
    assert_eq!(db.values(), "old old new new new new");
}

#[tokio::test]
async fn a_batch_may_exceed_the_size_limit_of_a_mongodb_command() {
    let db = Mongo::on(&SERVER);
    let (sink, g) = db.claim_with(&sinks("a/1"), "f", Some("update"), json!({})).await;
    let large = |id: Value, mib: usize| format!(r#"{{"_id": {id}, "v": "{}"}}"#, "x".repeat(mib << 20));
    let all =
        [large(json!(1), 6), large(json!(2), 6), large(json!(3), 6), large(json!({ "$a": 1 }), 0), large(json!(4), 16)];
    assert_eq!(write(&sink, &g, 1, records(&all.each_ref().map(String::as_str))).await, committed(3, 2));
    assert_eq!(db.command(doc! { "count": "t" }).get_i32("n").unwrap(), 3);
}

#[tokio::test]
async fn errors_about_unique_keys_explain_their_cause() {
    let (db, sinks) = (Mongo::on(&SERVER), sinks("a/1"));
    let keyless = open(&sinks, &spec("keyless", db.sink_with(Some("update"), json!({ "n": "/n" }))));
    let (sink, g) = db.claim_with(&sinks, "f", None, json!({ "_id": "/n" })).await;
    let Err(ClaimError::Failed(reason)) = keyless.claim(&grant("keyless", 1, 1)).await else { panic!() };
    assert!(reason.detail.contains("no unique index on the flow's fields"), "{reason}");

    assert_eq!(write(&sink, &g, 1, rows(0..100)).await, committed(100, 0));
    let Written::Failed(reason) = write(&sink, &g, 2, rows(0..100)).await else { panic!() };
    assert!(reason.detail.contains("`on_conflict: skip`"), "{reason}");
}

#[tokio::test]
async fn a_flow_with_continuity_requires_a_unique_index_on_its_collection() {
    let db = Mongo::on(&SERVER);
    let sink = overlapping_handle(&db, &sinks("a/1"), json!({}));
    db.unique_index(doc! { "key": { "partial": 1 }, "partialFilterExpression": { "is_live": true } });
    let causes = "the key (_id) includes _id, which the flow does not fill; the key (partial) is a partial index";
    assert_refuses(&claim_failure(&sink, 1).await, causes);

    db.unique_index(doc! { "key": { "k.n": 1 }, "sparse": true });
    let (sink, g) = first_claim(sink).await;
    let batch = records(&[r#"{"k": {"n": 1}, "v": "first"}"#, r#"{"k": {"n": 1}, "v": "repeat"}"#, r#"{"v": "none"}"#]);
    assert_eq!((write(&sink, &g, 1, batch).await, db.values()), (committed(1, 1), "first".to_owned()));
    assert!(db.errors()[0].starts_with("there is no value for k.n,"), "{:?}", db.errors());
}
