//! Feeds into a real MongoDB, as a person runs and checks them.

use mongodb::{
    Client,
    bson::{Document, doc},
};
use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::mongodb::MongoDb;

use crate::support::{
    cluster::{Bed, PATIENCE, figure, until},
    person::{says, write},
};

/// Applies a flow for each feed, whose records are the documents.
fn apply(bed: &mut Bed, server: &MongoDb) {
    let url = write(bed, "url", format!("{}/feeds", server.url()));
    let flow = |feed| {
        let mut flow = bed.document(feed);
        flow["sink"] = json!({ "mongodb": { "url": { "file": url }, "collection": "trades" } });
        flow.to_string()
    };
    write(bed, "flows.json", (0..bed.all_feeds().len()).map(flow).collect::<Vec<_>>().join("\n"));
    says(bed, "apply -f flows.json", 0, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feeds_outlive_a_killed_node_and_verify_finds_what_somebody_does_to_them() {
    let server = MongoDb::replica_set();
    let bed = &mut Bed::new(1, 1, &FeedPlan::new(6)).await;
    apply(bed, &server);
    bed.even().await;
    let trades = Client::with_uri_str(server.url()).await.unwrap().database("feeds").collection::<Document>("trades");
    let count = async |filter| trades.count_documents(filter).await.unwrap();
    until("each has ten", PATIENCE, async || count(doc! { "seq": 10 }).await == 6).await;
    bed.kill(1);
    bed.even().await;
    let verify = "verify -f flows.json --sequence seq --per feed";
    says(bed, &format!("{verify} --cluster"), 0, "nothing wrong");
    says(bed, "verify --url-file url --watch 2s", 0, "nothing wrong");
    bed.server.stop_production();
    let sent: u64 = bed.server.produced().values().sum();
    until("all is stored", PATIENCE, async || count(doc! {}).await == sent).await;
    says(bed, verify, 0, &format!("{sent} rows: nothing wrong\n"));
    figure(format!("sent {sent}, stored {sent}"));

    says(bed, "verify -f flows.json --sequence number --per feed", 3, "has a field number");
    says(bed, "verify -f flows.json --install-audit", 1, "needs triggers");
    trades.update_one(doc! { "seq": 4 }, doc! { "$set": { "seq": 7 } }).await.unwrap();
    says(bed, verify, 1, "1 violation and 1 note");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standalone_server_is_refused_with_the_remedy() {
    let server = MongoDb::start(&[]);
    let bed = &mut Bed::new(1, 0, &FeedPlan::new(1)).await;
    apply(bed, &server);
    says(bed, "explain flows.json", 0, "it needs transactions");
    let (api, id) = (bed.api(), bed.server.name(0).to_owned());
    let is_refused = |flow: Value| flow["reason"]["code"] == "sink_refuses";
    until("it is refused", PATIENCE, async || api.flow(&id).await.is_ok_and(is_refused)).await;
    says(bed, &format!("flow why {id}"), 0, "--replSet");
    assert_eq!(bed.server.read_now(), 0);
}
