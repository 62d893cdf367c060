//! A catalog that reads its list of feeds from a collection on a real MongoDB server.

use mongodb::{
    Client,
    bson::{Decimal128, doc, oid::ObjectId, serialize_to_document},
};
use serde_json::json;
use tenure_fleet::feeds::{FeedPlan, FeedServer};
use tenure_testbed::mongodb::MongoDb;

use super::one_node::{apply, prints, shows};
use crate::support::{
    cluster::Bed,
    node::{Node, increasing},
    person::{
        MARKER, assert_same_rows, assert_sealed, assert_unreadable, becomes, customers, rows, run_from_a_file, says,
        write,
    },
};

/// Number of rows in the catalog. It exceeds the size of a MongoDB cursor's first batch.
const ROWS: usize = 110;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_catalog_starts_a_flow_for_a_new_document_in_its_collection() {
    let server = MongoDb::start(&[]);
    let bed = &mut Bed::new(1, 0, &FeedPlan::new(ROWS + 1)).await;
    run_from_a_file(bed, ROWS).await;
    let from =
        |url: String, collection: &str| json!({ "mongodb": { "url": { "value": url }, "collection": collection } });
    assert_unreadable(bed, from(server.url(), "feeds"), "does not name a database");
    assert_unreadable(bed, from(server.url(), "crm.feeds"), "has no collection");
    assert_unreadable(
        bed,
        from(server.url().replace("//", &format!("//me:{MARKER}@")), "crm.feeds"),
        "Authentication failed",
    );
    assert_unreadable(
        bed,
        from(server.url().replace("//", &format!("//me:{MARKER}/@")), "crm.feeds"),
        "password must be percent-encoded",
    );

    let feeds = Client::with_uri_str(server.url()).await.unwrap().database("crm").collection("feeds");
    let mut all: Vec<_> = rows(bed, ROWS + 1).iter().map(|row| serialize_to_document(row).unwrap()).collect();
    all[0].extend(doc! { "feed_id": 1.0, "port": null });
    all[1].insert("feed_id", "2".parse::<Decimal128>().unwrap());
    let (mut last, id) = (all.pop().unwrap(), ObjectId::new());
    feeds.insert_many(all).await.unwrap();
    assert_same_rows(bed, from(server.url() + "/crm", "feeds"));

    write(bed, "customers.json", customers(bed, from(server.url(), "crm.feeds")));
    says(bed, "apply -f customers.json", 0, "110 rows");
    last.insert("feed_id", id);
    feeds.insert_one(last).await.unwrap();
    becomes(bed, &format!("/v1/flows/c.{id}"), json!({ "state": "running" })).await;
    assert_sealed(bed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn customers_with_arrays_of_tcp_and_websocket_feeds_run_from_one_catalog() {
    let (server, node) = (MongoDb::start(&[]), Node::start().await);
    let feeds = FeedServer::start(&FeedPlan { rate: 5.0, ..FeedPlan::new(5) }).unwrap();
    let (address, url) = (feeds.address().to_string(), format!("ws://{}/", feeds.address()));
    let tcp = |feed: &str| doc! { "feedId": feed, "protocol": "tcp", "address": &address };
    let websocket = |feed: &str| doc! { "feedId": feed, "protocol": "websocket", "url": &url };
    let customers = Client::with_uri_str(server.url()).await.unwrap().database("crm").collection("customers");
    let mistyped = doc! { "feedId": "f003", "protocol": "tpc", "address": &address };
    let documents = [
        doc! { "slug": "acme", "apiKey": MARKER, "feeds": [tcp("f000"), websocket("f001")] },
        doc! { "slug": "globex", "apiKey": MARKER, "feeds": [websocket("f002"), mistyped] },
        doc! { "slug": "initech", "apiKey": MARKER },
    ];
    customers.insert_many(documents).await.unwrap();

    let hello = "SUBSCRIBE {feed} FROM {position|0}\n";
    let columns = json!({ "customer": { "param": "customer" }, "feed": "/feed", "seq": "/seq" });
    let catalog = json!({
        "catalog": "c", "every": "1s", "each": "/feeds", "secrets": ["^/apiKey"],
        "from": { "mongodb": { "url": { "value": server.url() }, "collection": "crm.customers" } },
        "flow": {
            "id": "${^/slug}.${feedId}",
            "params": { "customer": "${^/slug}", "key": "${^/apiKey}", "feed": "${feedId}" },
            "codec": { "ndjson": increasing() },
            "sink": { "sqlite": { "path": "feeds.db", "table": "t", "columns": columns } },
        },
        "templates": [
            { "where": { "protocol": "tcp" }, "flow": { "source": { "tcp": { "address": "${address}", "hello": hello } } } },
            { "where": { "protocol": "websocket" }, "flow": {
                "params": { "url": "${url}" },
                "source": { "websocket": { "url": "{url}", "headers": { "X-Key": "{key}" }, "hello": hello } },
            } },
        ],
    });
    apply(&node, &catalog, "");
    let stores = async |expected: &[&str]| {
        let stored = || node.select("customer || '.' || feed", "t WHERE seq = 1 ORDER BY 1");
        node.until(&format!("{expected:?} are stored"), async || stored() == expected).await;
    };
    stores(&["acme.f000", "acme.f001", "globex.f002"]).await;
    shows(&node, "catalogs/c", json!({ "rows": 4, "running": 3, "bad_rows": 1 })).await;
    prints(&node, "catalog show c", 0, &["globex.f003: the row matches no entry of `templates` (protocol is \"tpc\")"]);
    prints(&node, "explain -f document.json", 0, &["`templates.0`", "`templates.1`", "each element of /feeds"]);
    let flow = node.api.flow("acme.f001").await.unwrap();
    assert!(flow["spec"]["source"]["websocket"].is_object() && !flow.to_string().contains(MARKER), "{flow}");

    let corrected = doc! { "$set": { "feeds.1.protocol": "tcp" } };
    customers.update_one(doc! { "slug": "globex" }, corrected).await.unwrap();
    customers.update_one(doc! { "slug": "initech" }, doc! { "$push": { "feeds": websocket("f004") } }).await.unwrap();
    stores(&["acme.f000", "acme.f001", "globex.f002", "globex.f003", "initech.f004"]).await;
    assert!((0..5).all(|feed| feeds.ledger().visits(feed).len() == 1), "no other feed has reconnected");
}
