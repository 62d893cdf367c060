//! Binary messages from brokers, and topics that use a Schema Registry.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use serde_json::{Value, json};
use tenure_testbed::{
    kafka::Record,
    upstream::{Upstream, header},
};

use super::{Topic, reading, shared_kafka, succeeds};
use crate::support::{
    node::{Node, flow},
    samples::{AVRO, AVRO_JSON, AVRO_SCHEMAS, PROTOBUF, PROTOBUF_JSON, protobuf, varint},
};

fn enveloped(id: u8, data: &[u8]) -> Vec<u8> {
    [&[0, 0, 0, 0, id], data].concat()
}

fn document(feed: &Topic, source: &Value, ndjson: Value) -> Value {
    flow(feed.source(source), ndjson, json!({ "raw": "" }))
}

for_brokers!(the_bytes_codec_stores_each_message_as_one_value: mqtt, nats, kafka);

async fn the_bytes_codec_stores_each_message_as_one_value(feed: &Topic) {
    let mut document = document(feed, &json!({}), json!({}));
    document["codec"] = json!({ "bytes": {} });
    let node = reading(&document).await;
    feed.publish([&b"\n\0\xff\n"[..], b" \n"]);
    assert_eq!(node.rows("raw", 2).await, ["CgD/Cg==", "IAo="]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_header_of_a_schema_registry_is_removed_from_json_and_protobuf() {
    let (feed, envelope) = (Topic::kafka(), json!({ "envelope": "confluent" }));
    feed.publish([enveloped(10, br#"{"a":1}"#), br#"{"a":2}"#.to_vec()]);
    let node = reading(&document(&feed, &envelope, json!({}))).await;
    assert_eq!(node.rows("raw", 2).await, [r#"{"a":1}"#, r#"{"a":2}"#]);

    // The first message of a file has the single index 0, and a message with only default values has no data.
    node.apply(&document(&feed, &envelope, json!({ "decode": protobuf("shop.Order") }))).await;
    succeeds(&node, "flow restart f");
    let with_indexes = |indexes: &[u8], data: &[u8]| enveloped(10, &[indexes, data].concat());
    feed.publish([with_indexes(&[0], PROTOBUF), with_indexes(&[2, 0], PROTOBUF), with_indexes(&[0], b"")]);
    feed.publish([with_indexes(&[4, 0, 0], PROTOBUF)]);
    let rows = node.rows("raw", 5).await;
    assert_eq!(rows[2..4], [PROTOBUF_JSON; 2]);
    assert!(rows[4].starts_with(r#"{"seq":0,"#), "{}", rows[4]);
    let errors = || node.select("error", "tenure_rejected");
    node.until("a message of the type Order.Line is rejected", async || !errors().is_empty()).await;
    assert!(errors()[0].contains("the type at [0, 0] in its .proto file, but shop.Order is at [0]"));
}

/// A registry with the Avro schema 1, the Protobuf schemas 11 and 12, and the schemas 21 and 22 of a key. It also has the
/// schemas 2 and 23 while `has_second` is set.
fn registry(is_up: &Arc<AtomicBool>, has_second: &Arc<AtomicBool>) -> Upstream {
    let (is_up, has_second) = (Arc::clone(is_up), Arc::clone(has_second));
    Upstream::start(move |mut client| {
        let request = client.request();
        let references = json!([{ "name": "common.Money", "subject": "common/money", "version": 3 }]);
        let order = json!({ "schema": AVRO_SCHEMAS[0], "references": references });
        let key_with = |more: Value| {
            let mut fields = vec![json!({ "name": "id", "type": "long" }), json!({ "name": "shop", "type": "string" })];
            fields.extend(more.as_array().into_iter().flatten().cloned());
            json!({ "schema": json!({ "type": "record", "name": "Key", "fields": fields }).to_string() })
        };
        let imports = json!([{ "name": "missing.proto", "subject": "missing", "version": 1 }]);
        let of_protobuf = |schema: &str| json!({ "schema": schema, "schemaType": "PROTOBUF", "references": imports });
        let (status, body) = match request.split([' ', '?']).nth(1).unwrap_or_default() {
            _ if !is_up.load(Ordering::SeqCst) => ("404 Not Found", json!("a proxy has no route")),
            _ if header(&request, "authorization") != Some("Basic a2V5OnNlY3JldA==") => ("401 No", json!({})),
            "/schemas/ids/1" => ("200 OK", order),
            "/schemas/ids/2" if has_second.load(Ordering::SeqCst) => ("200 OK", order),
            "/schemas/ids/21" => ("200 OK", key_with(json!([]))),
            "/schemas/ids/22" => ("200 OK", key_with(json!([{ "name": "added", "type": "null" }]))),
            "/schemas/ids/23" if has_second.load(Ordering::SeqCst) => ("200 OK", key_with(json!([]))),
            "/schemas/ids/11" => ("200 OK", of_protobuf("package shop; message Order {}")),
            "/schemas/ids/12" => ("200 OK", of_protobuf("package shop; message Refund {}")),
            "/subjects/common%2Fmoney/versions/3" => ("200 OK", json!({ "schema": AVRO_SCHEMAS[1] })),
            _ => ("404 Not Found", json!({ "error_code": 40403, "message": "Schema not found" })),
        };
        client.respond(&format!("{status}\r\nconnection: close"), body.to_string());
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn avro_waits_for_its_registry_and_keeps_the_messages_that_it_cannot_decode() {
    let (feed, is_up, has_second) = (Topic::kafka(), Arc::default(), Arc::default());
    let registry = registry(&is_up, &has_second);
    // The sample ends with its empty array and its absent parent.
    let start = &AVRO[..AVRO.len() - 2];
    let huge = enveloped(1, &[start, &varint(1 << 40)].concat());
    let deep = enveloped(1, &[start, &[0, 2]].concat().repeat(5_000));
    let messages = [enveloped(1, AVRO), enveloped(2, AVRO), b"\n\xffplain".to_vec(), huge, deep, enveloped(1, AVRO)];
    feed.publish(&messages);

    let node = Node::limited(&format!("--as={}", 1 << 30)).await;
    let with = |url: String| {
        let source = json!({ "registry": { "url": url, "user": "key", "password": { "value": "secret" } } });
        document(&feed, &source, json!({ "decode": "avro" }))
    };
    node.apply(&with(format!("http://{}", tenure_testbed::port::free_address()))).await;
    assert_eq!(node.reports("cannot get schema 1 from the registry").await["code"], "source_unreachable");
    node.apply(&with(registry.url("http"))).await;
    node.reports("it responded with 404").await;
    assert_eq!(node.select("1", "tenure_rejected").len() + node.select("1", "t").len(), 0);

    is_up.store(true, Ordering::SeqCst);
    assert_eq!(node.rows("raw", 2).await, [AVRO_JSON; 2]);
    assert_eq!(
        node.select("hex(raw)", "tenure_rejected"),
        Vec::from_iter(messages[1..5].iter().map(hex::encode_upper))
    );
    let causes = ["has no schema 2", "does not start with the ID", "MiB of memory", "levels deep"];
    for (error, cause) in node.select("error", "tenure_rejected").iter().zip(causes) {
        assert!(error.to_lowercase().contains(&cause.to_lowercase()), "{error}");
    }
    has_second.store(true, Ordering::SeqCst);
    succeeds(&node, "flow rejected f --replay --yes");
    assert_eq!(node.rows("raw", 3).await, [AVRO_JSON; 3]);
}

fn with_login(registry: &Upstream) -> Value {
    json!({ "registry": { "url": registry.url("http"), "user": "key", "password": { "value": "secret" } } })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_protobuf_type_is_rejected_with_a_registry_and_reported_without_one() {
    let (feed, registry) = (Topic::kafka(), registry(&Arc::new(true.into()), &Arc::default()));
    let messages = [11, 12, 11].map(|id| enveloped(id, &[&[0], PROTOBUF].concat()));
    feed.publish(&messages);
    let with = |source: Value| document(&feed, &source, json!({ "decode": protobuf("shop.Order") }));
    let node = Node::running(&with(json!({ "envelope": "confluent" }))).await;
    assert_eq!(node.reports("the schema IDs 11 and 12").await["code"], "notice");
    node.rows("raw", 3).await;

    node.apply(&with(with_login(&registry))).await;
    succeeds(&node, "flow restart f");
    node.until("the warning ends", async || !node.view().await.to_string().contains("several_schemas")).await;
    feed.publish(&messages);
    assert_eq!(node.rows("raw", 5).await, [PROTOBUF_JSON; 5]);
    assert_eq!(node.select("hex(raw)", "tenure_rejected"), [hex::encode_upper(&messages[1])]);
    assert!(node.select("error", "tenure_rejected")[0].contains("schema 12 gives it the type shop.Refund"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_decoded_key_identifies_its_row_across_schemas_tombstones_and_replays() {
    let ((cluster, topic), has_second) = (shared_kafka(), Arc::<AtomicBool>::default());
    let registry = registry(&Arc::new(true.into()), &has_second);
    cluster.create_topic(&topic, 1, &[]);
    // Each key has an `id`, and the `shop` 7 as a string.
    let key = |schema: u8, id: u8| enveloped(schema, &[id * 2, 2, b'7']);
    let order = |schema, id| Record::new(&topic, enveloped(1, AVRO)).key(key(schema, id));
    let tombstone = |schema, id| Record::tombstone(&topic, key(schema, id));
    cluster.send([order(21, 1), order(21, 2), order(21, 3), order(22, 1), tombstone(22, 2)]);
    cluster.send([tombstone(23, 3), order(23, 4), order(21, 5)]);

    let columns = json!({
        "id": { "meta": "key", "at": "/id" }, "shop": { "meta": "key", "at": "/shop" }, "o": { "meta": "offset" },
        "side": "/side",
    });
    let mut latest =
        flow(Topic::Kafka(cluster, topic).source(&with_login(&registry)), json!({ "decode": "avro" }), columns);
    latest["source"]["kafka"]["tombstones"] = json!("store");
    let sink = &mut latest["sink"]["sqlite"];
    (sink["key"], sink["on_conflict"]) = (json!(["id"]), json!("merge"));
    let node = Node::start().await;
    let database = rusqlite::Connection::open(node.path("feeds.db")).unwrap();
    let table = "CREATE TABLE t (id UNIQUE, shop, o, side); CREATE TABLE closed AS SELECT 5 AS id;
        CREATE TRIGGER refuse BEFORE INSERT ON t WHEN new.id IN closed BEGIN SELECT raise(ABORT, 'closed'); END";
    database.execute_batch(table).unwrap();
    node.apply(&latest).await;
    let errors = || node.select("error", "tenure_rejected");
    node.until("two keys and one row are rejected", async || errors().len() == 3).await;
    let rows = || node.select("concat_ws(' ', quote(id), quote(shop), o, side)", "t ORDER BY id");
    assert_eq!(rows(), ["1 '7' 3 SELL", "2 '7' 4", "3 '7' 2 SELL"]);
    let is_about_key = |error: &&String| error.contains("key cannot be decoded: the registry has no schema 23");
    assert_eq!(errors().iter().filter(is_about_key).count(), 2, "{:?}", errors());

    has_second.store(true, Ordering::SeqCst);
    database.execute_batch("DELETE FROM closed").unwrap();
    succeeds(&node, "flow rejected f --replay --yes");
    assert_eq!(rows(), ["1 '7' 3 SELL", "2 '7' 4", "3 '7' 5", "4 '7' 6 SELL", "5 '7' 7 SELL"]);
    assert_eq!(errors(), [""; 0]);
}

for_brokers!(an_empty_protobuf_message_is_a_record_with_default_values: mqtt, nats);
async fn an_empty_protobuf_message_is_a_record_with_default_values(feed: &Topic) {
    let node = reading(&document(feed, &json!({}), json!({ "decode": protobuf("shop.Order") }))).await;
    feed.publish([&b""[..], PROTOBUF]);
    let rows = node.rows("raw", 2).await;
    assert!(rows[0].starts_with(r#"{"seq":0,"#) && rows[1] == PROTOBUF_JSON, "{rows:?}");
}
