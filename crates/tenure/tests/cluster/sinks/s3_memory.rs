//! Many flows that would each collect records for an hour share the node's memory limit.

use futures_util::future::join_all;
use serde_json::json;
use tenure_document::moment::Rng;
use tenure_pipeline::pipeline::memory::MAX_BUFFERED_BYTES;
use tenure_testbed::{
    minio::{ACCESS_KEY, SECRET_KEY},
    size::size,
};
use tokio::{io::AsyncWriteExt, net::TcpListener, time::timeout};

use super::Destination;
use crate::support::{
    cluster::{TIMEOUT, figure},
    node::Node,
};

const RECORD_BYTES: usize = 8 * 1024;
const TOTAL_BYTES: usize = 3 * MAX_BUFFERED_BYTES;
/// The budget counts only the batches. The process also holds backlogs, and the batches that are being encoded.
const MAX_GROWTH_BYTES: usize = MAX_BUFFERED_BYTES * 3 / 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_are_written_early_when_memory_is_short() {
    let (destination, flows) = (Destination::bucket(), size(40, 2_000));
    let env = [("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)];
    let (node, listener) = (Node::start_with(&env, "").await, TcpListener::bind("127.0.0.1:0").await.expect("a port"));
    let source = json!({ "tcp": { "address": listener.local_addr().expect("an address").to_string() } });
    let own = &destination.sink(&json!({}))["s3"];
    let sink = json!({ "s3": { "url": own["url"], "endpoint": own["endpoint"], "every": "1h" } });
    let flow = |n| json!({ "id": format!("f{n}"), "source": source, "codec": { "lines": {} }, "sink": sink });
    assert_eq!(node.api.apply(&Vec::from_iter((0..flows).map(flow))).await.expect("a response").failed, 0);
    let mut readers = Vec::new();
    while readers.len() < flows {
        readers.push(timeout(TIMEOUT, listener.accept()).await.expect("a flow connects").expect("a connection").0);
    }

    let (idle, records) = (node.peak_memory(), TOTAL_BYTES / RECORD_BYTES / flows);
    let mut rng = Rng::from_seed(1);
    for _ in 0..records {
        // Random text does not compress, so the files that wait for their upload are as large as their records.
        let record = String::from_iter((0..RECORD_BYTES / 16).map(|_| format!("{:016x}", rng.next_u64()))) + "\n";
        let sent = timeout(TIMEOUT, join_all(readers.iter_mut().map(|it| it.write_all(record.as_bytes())))).await;
        assert!(sent.expect("the flows keep reading").iter().all(Result::is_ok));
    }
    // A flow whose feed is down would write its records in any case, so keep the feed up while most are stored.
    let stored = async |tenths: usize| {
        let stored =
            async || node.api.metric("tenure_records_settled_total").await.ok().flatten().unwrap_or(0.0) as usize;
        node.until(&format!("{tenths}0% of the records are stored"), async || {
            stored().await * 10 >= records * flows * tenths
        })
        .await;
    };
    let mut feed = Some((listener, readers));
    for tenths in 1..=10 {
        if tenths > 7 {
            drop(feed.take());
        }
        stored(tenths).await;
    }
    let (growth, sent) = (node.peak_memory() - idle, TOTAL_BYTES as u64 >> 20);
    figure(format!("{flows} flows, {sent} MiB of records: memory grew by {growth} MiB from {idle} MiB"));
    assert!(growth <= MAX_GROWTH_BYTES as u64 >> 20, "the node has exceeded its memory budget");
    // The flows would keep reconnecting, which slows down the download of the files.
    drop(node);
    assert_eq!(destination.query("SELECT count(*) FROM trades"), (records * flows).to_string());
}
