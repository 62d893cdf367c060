//! Kafka brokers that the tests cannot run. A relay in front of Kafka imitates the behaviour in which each differs.

use serde_json::json;
use tenure_testbed::{
    kafka::KafkaCluster,
    proxy::{FaultProxy, Towards},
};

use super::{Topic, messages, reading, stores, while_suspended};

/// The keys of requests.
const FETCH: u8 = 1;
const LIST_OFFSETS: u8 = 2;
const METADATA: u8 = 3;
const API_VERSIONS: u8 = 18;
/// The length of a response to `ApiVersions` before its entries. Each entry has a key, and the oldest and the newest
/// version, in two bytes each.
const VERSIONS_HEADER_BYTES: usize = 14;

/// Returns a loopback address as it appears in a response to `Metadata`.
fn advertised(port: u16) -> Vec<u8> {
    [&b"127.0.0.1"[..], &u32::from(port).to_be_bytes()].concat()
}

/// Starts a relay for a single broker. `newest` has the key and the newest version of each request that it limits.
fn relay(cluster: &KafkaCluster, newest: Vec<(u8, u8)>) -> FaultProxy {
    let port: u16 = cluster.brokers()[0].rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
    FaultProxy::scripted(port, move |link| {
        let (theirs, ours) = (advertised(port), advertised(link.client.local_addr()?.port()));
        // A flow sends one request at a time on each connection.
        let mut request = API_VERSIONS;
        link.forward_frames(
            |bytes| bytes.first_chunk::<4>().map(|length| 4 + u32::from_be_bytes(*length) as usize),
            |towards, frame| {
                match (towards, request) {
                    (Towards::Server, _) => request = frame[5],
                    (Towards::Client, API_VERSIONS) => {
                        for (key, version) in &newest {
                            let mut entries = (VERSIONS_HEADER_BYTES..frame.len()).step_by(6);
                            let at = entries.find(|at| frame[*at + 1] == *key).expect("Kafka has the request");
                            frame[at + 5] = *version;
                        }
                    }
                    (Towards::Client, METADATA) => {
                        let at = frame.windows(theirs.len()).position(|it| it == theirs).expect("the broker's address");
                        frame[at..at + ours.len()].copy_from_slice(&ours);
                    }
                    (Towards::Client, _) => (),
                }
                Ok(())
            },
        )
    })
}

/// Azure Event Hubs has been reported to offer version 6 of `Fetch`. Version 4 is the first that has transactions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_with_only_old_request_versions_is_read_and_resumed() {
    for fetch in [6, 4] {
        let feed = Topic::kafka();
        let Topic::Kafka(cluster, _) = &feed else { unreachable!() };
        let proxy = relay(cluster, vec![(FETCH, fetch), (LIST_OFFSETS, 2), (METADATA, 5)]);
        feed.publish(messages(1..=50));
        let node = reading(&feed.flow(&json!({ "brokers": proxy.address.to_string() }))).await;
        stores(&node, 1..=50).await;
        while_suspended(&node, || feed.publish(messages(51..=60)));
        stores(&node, 1..=60).await;
        assert_eq!(node.select("position", "tenure_flow_fence"), [r#"{"next":{"0":60}}"#]);
    }
}
