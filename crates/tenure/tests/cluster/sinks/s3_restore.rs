//! A bucket whose state object is replaced with an older copy.

use serde_json::json;
use tenure_testbed::feed::RecordFeed;

use super::Destination;
use crate::support::node::Node;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_that_resumes_with_an_older_state_overwrites_no_file() {
    let (destination, feed) = (Destination::bucket(), RecordFeed::live());
    let Destination::Bucket(server, bucket) = &destination else { unreachable!() };
    let mut sink = destination.sink(&json!({ "seq": { "at": "/seq", "type": "bigint" } }));
    sink["s3"]["every"] = "1s".into();
    let source = json!({ "tcp": { "address": feed.upstream.address.to_string() } });
    let node = Node::running(&json!({ "id": "f", "source": source, "codec": { "ndjson": {} }, "sink": sink })).await;
    let store_one = async |connections: usize| {
        node.until("the flow is connected", async || feed.subscriptions() == connections).await;
        feed.send(json!({}));
        let has_files = || server.keys(bucket).iter().any(|key| key.ends_with(".parquet"));
        let is_stored = || destination.query("SELECT max(seq) FROM trades") == feed.sent().to_string();
        node.until("the record is stored", async || has_files() && is_stored()).await;
    };
    let state = format!("{bucket}/trades/_tenure/f/newest.json");

    store_one(1).await;
    node.write("older.json", server.request(&[], &state));
    for _ in 0..3 {
        store_one(1).await;
    }
    assert_eq!(node.cli("flow suspend f").0, 0);
    server.request(&["--upload-file", &node.path("older.json").to_string_lossy()], &state);
    assert_eq!(node.cli("flow resume f").0, 0);
    store_one(2).await;
    assert_eq!(destination.query("SELECT count(*), count(DISTINCT seq) FROM trades"), "5\t5");
}
