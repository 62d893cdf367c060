//! Flows into tables and buckets whose rules the user cannot change.

use serde_json::{Value, json};
use tenure_testbed::{minio::KMS_KEY, mysql::MySqlFlavour, upstream::Upstream};

use super::Destination;
use crate::support::node::{Node, flow, ingest};

/// Starts a flow that reads `records` once, and waits until all of them are settled.
async fn store(sink: Value, records: &[Value]) {
    let feed = Upstream::sending(String::from_iter(records.iter().map(|record| format!("{record}\n"))));
    let node =
        Node::running(&json!({ "id": "f", "source": feed.tcp(), "codec": { "ndjson": {} }, "sink": sink })).await;
    let settled = async || node.api.metric("tenure_records_settled_total").await.ok().flatten();
    node.until("the records are stored", async || settled().await >= Some(records.len() as f64)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_with_object_lock_gets_files_that_are_encrypted_with_its_key() {
    let Destination::Bucket(server, _) = Destination::bucket() else { unreachable!() };
    server.request(&["-X", "PUT", "-H", "x-amz-bucket-object-lock-enabled: true"], "locked");
    let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
        <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    server.request(&["-X", "PUT", "-d", rule], "locked?object-lock=");
    let mut sink = super::s3_sink(&server, "locked", &json!({ "n": "/n" }));
    sink["s3"]["encryption"] = json!({ "kms_key": KMS_KEY });
    store(sink, &[json!({ "n": 1 })]).await;
    let headers = server.request(&["--head"], "locked/trades/f/000000000001.parquet");
    assert!(headers.contains("X-Amz-Server-Side-Encryption: aws:kms") && headers.contains("COMPLIANCE"), "{headers}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_of_latest_values_survives_partial_and_late_records() {
    let number = |at| json!({ "at": at, "type": "bigint" });
    let columns = json!({ "venue": "/venue", "id": "/id", "seq": number("/seq"), "bid": "/bid", "ask": "/ask" });
    let mut document = flow(ingest(), json!({}), columns);
    let sink = &mut document["sink"]["sqlite"];
    (sink["key"], sink["on_conflict"], sink["newer_by"]) = (json!(["venue", "id"]), json!("merge"), json!("seq"));
    let node = Node::running(&document).await;
    for record in [
        json!({ "venue": "a", "id": 1, "seq": 1, "bid": 10, "ask": 11 }),
        json!({ "venue": "b", "id": 1, "seq": 2, "bid": 20, "ask": 21 }),
        json!({ "venue": "a", "id": 1, "seq": 4, "bid": 9 }),
        json!({ "venue": "a", "id": 1, "seq": 3, "bid": 0, "ask": 0 }),
    ] {
        assert_eq!(node.post(record.to_string()).await.0, 204);
    }
    assert_eq!(node.select("venue || ' ' || bid || ' ' || ask", "t ORDER BY venue"), ["a 9 11", "b 20 21"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rounded_values_are_the_same_in_s3_and_on_a_mysql_server_that_requires_primary_keys() {
    let mysql = Destination::database(MySqlFlavour::MySql);
    mysql.query("SET GLOBAL sql_require_primary_key = ON");
    let rounded = |at, sql_type| json!({ "at": at, "type": sql_type, "round": true });
    let columns = json!({ "reading": rounded("/reading", "numeric(6,2)"), "day": rounded("/time", "date") });
    for destination in [mysql, Destination::bucket()] {
        store(destination.sink(&columns), &[json!({ "reading": 1.239, "time": "2026-01-31T23:30:00Z" })]).await;
        let stored = destination.query("SELECT concat(reading, ' ', day) FROM trades");
        assert_eq!(stored, "1.24 2026-01-31", "{}", destination.name());
    }
}
