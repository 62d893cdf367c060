//! Kafka brokers that the tests cannot run. A relay in front of Kafka imitates the behaviour in which each differs.

use std::{
    io::{self, Write},
    sync::{Arc, Mutex},
};

use flate2::{Compression, Crc, write::GzEncoder};
use serde_json::json;
use tenure_testbed::{
    kafka::KafkaCluster,
    proxy::{FaultProxy, Towards},
};

use super::{Topic, has_reason, messages, reading, stores, while_suspended};
use crate::support::node::flow;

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

/// Starts a relay for broker 1. `newest` has the key and the newest version of each request that it limits.
/// `edit` gets each other response after the key of its request. It may change the response, or close the connection.
pub(super) fn relay(
    cluster: &KafkaCluster,
    newest: Vec<(u8, u8)>,
    edit: impl Fn(u8, &mut Vec<u8>) -> io::Result<()> + Send + Sync + 'static,
) -> FaultProxy {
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
                    (Towards::Client, _) => edit(request, frame)?,
                }
                Ok(())
            },
        )
    })
}

/// Azure Event Hubs has been reported to offer version 6 of `Fetch`. Version 4 is the first that has transactions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_can_read_from_a_broker_that_supports_only_old_api_versions() {
    for fetch in [6, 4] {
        let feed = Topic::kafka();
        let Topic::Kafka(cluster, _) = &feed else { unreachable!() };
        let proxy = relay(cluster, vec![(FETCH, fetch), (LIST_OFFSETS, 2), (METADATA, 5)], |_, _| Ok(()));
        feed.publish(messages(1..=50));
        let node = reading(&feed.flow(&json!({ "brokers": proxy.address.to_string() }))).await;
        stores(&node, 1..=50).await;
        while_suspended(&node, || feed.publish(messages(51..=60)));
        stores(&node, 1..=60).await;
        assert_eq!(node.select("position", "tenure_flow_fence"), [r#"{"next":{"0":60},"epochs":{"0":[0,0]}}"#]);
    }
}

/// Returns `bytes` after their length.
fn sized(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes()[..], bytes].concat()
}

/// Returns a message in format 0 or 1 with the key `k`. Only format 1 has a timestamp.
fn old_message(format: u8, compression: u8, offset: u64, value: &[u8]) -> Vec<u8> {
    let time = 1_700_000_000_123_u64.to_be_bytes().repeat(format.into());
    let body = [vec![format, compression], time, sized(b"k"), sized(value)].concat();
    let mut checksum = Crc::new();
    checksum.update(&body);
    [offset.to_be_bytes().to_vec(), sized(&[checksum.sum().to_be_bytes().to_vec(), body].concat())].concat()
}

/// Returns the offsets 0 to 3 as an old broker stored them: one message in each format, and two in a gzip batch.
fn old_segment() -> Vec<u8> {
    let plain = |format: u8, offset: u64, seq: u64| {
        old_message(format, 0, offset, json!({ "seq": seq }).to_string().as_bytes())
    };
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&[plain(1, 0, 3), plain(1, 1, 4)].concat()).expect("memory");
    [plain(0, 0, 1), plain(1, 1, 2), old_message(1, 1, 3, &gzip.finish().expect("memory"))].concat()
}

/// Kafka 4 cannot write the old formats, so the relay replaces the start of the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_can_read_a_topic_that_contains_old_message_formats() {
    let feed = Topic::kafka();
    let Topic::Kafka(cluster, topic) = &feed else { unreachable!() };
    // A response in version 10 for one partition has 62 bytes besides the topic's name, and then the sized batches.
    let at = 62 + topic.len();
    let proxy = relay(cluster, vec![(FETCH, 10)], move |request, response| {
        let is_from_offset_0 = response.get(at + 4..).is_some_and(|batches| batches.starts_with(&[0; 8]));
        if request == FETCH && is_from_offset_0 {
            *response = sized(&[&response[4..at], &sized(&old_segment())[..]].concat());
        }
        Ok(())
    });
    feed.publish(messages(101..=104));
    feed.publish(messages(5..=6));
    let mut document = feed.flow(&json!({ "brokers": proxy.address.to_string() }));
    document["sink"]["sqlite"]["columns"] =
        json!({ "seq": "/seq", "o": { "meta": "offset" }, "k": { "meta": "key" }, "time": { "meta": "time" } });
    let node = reading(&document).await;
    stores(&node, 1..=6).await;
    assert_eq!(node.select("o", "t"), ["0", "1", "2", "3", "4", "5"]);
    let dated = "k|2023-11-14T22:13:20.123000Z";
    assert_eq!(node.select("concat_ws('|', k, time)", "t WHERE o < 4"), ["k", dated, dated, dated]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_keeps_failing_or_does_not_respond_is_reported() {
    let cluster = KafkaCluster::start(2);
    cluster.create_topic_on("feed", 2, &[&[1], &[2]], &[]);
    let fault = Arc::new(Mutex::new(None));
    let faulty_request = Arc::clone(&fault);
    let proxy = relay(&cluster, Vec::new(), move |request, response| {
        match (request, Some(request) == *faulty_request.lock().unwrap()) {
            (FETCH, true) => return Err(io::ErrorKind::ConnectionReset.into()),
            (_, true) => response.clear(),
            (_, false) => (),
        }
        Ok(())
    });
    let source = json!({ "kafka": { "brokers": proxy.address.to_string(), "topic": "feed" } });
    let node = reading(&flow(source, json!({}), json!({ "seq": "/seq" }))).await;
    cluster.publish("feed", 0, messages(1..=10));
    stores(&node, 1..=10).await;

    // The broker responds to every discovery, so only its fetches show that it is faulty.
    *fault.lock().unwrap() = Some(FETCH);
    node.reports("closed the connection").await;

    while_suspended(&node, || {
        *fault.lock().unwrap() = Some(LIST_OFFSETS);
        cluster.publish("feed", 1, messages(11..=20));
        cluster.publish("feed", 0, messages(21..=30));
    });
    stores(&node, 1..=20).await;
    let detail = has_reason(&node, "notice").await;
    assert!(detail.contains("cannot read partition 0"), "{detail}");
    *fault.lock().unwrap() = None;
    stores(&node, 1..=30).await;
}
