//! Messages that cannot be stored, and brokers that send invalid data.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use serde_json::json;
use tenure_document::moment::Rng;
use tenure_testbed::{
    mosquitto::PublishOptions,
    proxy::{FaultProxy, ProxyLink, Towards},
    size::size,
};

use super::{Topic, messages, reading, stores, while_suspended};
use crate::support::{
    cluster::figure,
    node::{Node, flow},
};

for_brokers!(bad_and_unwanted_messages_are_counted_and_never_read_again: mqtt, nats, kafka);
async fn bad_and_unwanted_messages_are_counted_and_never_read_again(feed: &Topic) {
    let node =
        reading(&flow(feed.source(&json!({})), json!({ "where": { "/seq": [1, 2] } }), json!({ "seq": "/seq" }))).await;
    let filtered = async || node.api.metric("tenure_records_filtered_total").await.ok().flatten();
    feed.publish([vec![b'x'; 17 << 20]]);
    feed.publish(["{\n  \"seq\": 1\n}"]);
    // Identical records would share a row.
    let bad = |number: u32| [&b"not JSON"[..], b"\xff\xfe\0"].map(|it| [it, number.to_string().as_bytes()].concat());
    feed.publish((0..2_500).flat_map(bad));
    feed.publish([r#"{"seq":0}"#, ""].repeat(2_500));
    node.until("all are counted", async || {
        filtered().await == Some(5_000.0) && node.select("1", "tenure_rejected").len() == 5_001
    })
    .await;
    assert!(node.select("error", "tenure_rejected")[0].contains("17825792 bytes"));
    while_suspended(&node, || feed.publish(messages(2..=2)));
    stores(&node, 1..=2).await;
    while_suspended(&node, || feed.publish(messages(2..=2)));
    stores(&node, [1, 2, 2]).await;
    assert_eq!((filtered().await, node.select("1", "tenure_rejected").len()), (Some(5_000.0), 5_001));
}

/// Forwards a connection, and damages the broker's data. The connection's number seeds the damage.
fn damage(link: &ProxyLink, broker_port: u16) -> io::Result<()> {
    let (mut rng, mut pieces) = (Rng::from_seed(link.number as u64), 0..20);
    link.client.set_write_timeout(Some(Duration::from_secs(1)))?;
    let port = |port: u16| [&b"127.0.0.1"[..], &u32::from(port).to_be_bytes()].concat();
    let (theirs, ours) = (port(broker_port), port(link.client.local_addr()?.port()));
    while !pieces.is_empty() {
        let Some((towards, mut chunk)) = link.receive_timeout(Duration::from_secs(1))? else { break };
        if towards == Towards::Server {
            link.send(towards, &chunk)?;
            continue;
        }
        for (bytes, _) in chunk.chunks_mut(4096).zip(&mut pieces) {
            let length = bytes.len();
            // Kafka sends its own address. Replace it, and leave that response intact so that it names no other server.
            if let Some(at) = bytes.windows(theirs.len()).position(|window| window == theirs) {
                bytes[at..at + ours.len()].copy_from_slice(&ours);
            } else if rng.below(5) == 0 {
                let (at, kind) = (rng.below(length as u64) as usize, rng.below(3));
                let damaged = bytes[at..].iter_mut().take([1, 4, length][kind as usize]);
                damaged.for_each(|byte| *byte = if kind == 1 { 0xff } else { rng.below(256) as u8 });
            }
            link.send(towards, bytes)?;
        }
    }
    Ok(())
}

/// Announces a huge frame, and sends 256 MiB unless the client disconnects.
fn flood(link: &ProxyLink, kind: &str) -> io::Result<()> {
    link.client.set_write_timeout(Some(Duration::from_secs(5)))?;
    let header: &[u8] = match kind {
        "mqtt" => b"\x20\x03\0\0\0\x30\xff\xff\xff\x7f\0\x01t\0",
        "nats" => b"INFO {}\r\nMSG a 1 4000000000\r\n",
        _ => b"\x7f\xff\xff\xff\0\0\0\x01",
    };
    link.send(Towards::Client, header)?;
    let chunk = vec![b'x'; 1 << 20];
    (0..256).try_for_each(|_| link.send(Towards::Client, &chunk))
}

for_brokers!(any_bytes_from_a_broker_cause_no_panic_and_use_bounded_memory: mqtt, nats, kafka);
async fn any_bytes_from_a_broker_cause_no_panic_and_use_bounded_memory(feed: &Topic) {
    let (connections, kind, done) = (size(40, 400) as u64, feed.kind(), Arc::new(AtomicU64::new(0)));
    let (port, setting, scheme) = match feed {
        Topic::Mqtt(broker) => (broker.port(), "url", "mqtt://"),
        Topic::Nats(server) => (server.port(), "url", "nats://"),
        Topic::Kafka(cluster, _) => (cluster.brokers()[0].rsplit(':').next().unwrap().parse().unwrap(), "brokers", ""),
    };
    let counter = Arc::clone(&done);
    let proxy = FaultProxy::scripted(port, move |link| {
        if (link.number as u64) < connections {
            let _closed_by_tenure = if link.number == 0 { flood(link, kind) } else { damage(link, port) };
            counter.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    });
    let settings = json!({ setting: format!("{scheme}{}", proxy.address) });
    let node = Node::start().await;
    let documents = (0..connections / 2).map(|n| {
        let mut document = feed.flow(&settings);
        document["id"] = format!("f{n}").into();
        document
    });
    match feed {
        Topic::Mqtt(broker) => {
            broker.publish_with("feed/a", PublishOptions { retain: true, ..Default::default() }, messages(1..=1))
        }
        Topic::Nats(_) | Topic::Kafka(..) => feed.publish(messages(1..=1)),
    }
    let before = node.peak_memory();
    node.api.apply(&documents.collect::<Vec<_>>()).await.expect("the flows are accepted");
    node.until("the connections have ended", async || {
        feed.publish(messages(1..=3));
        done.load(Ordering::Relaxed) >= connections
    })
    .await;
    let growth = node.peak_memory() - before;
    figure(format!(
        "{kind}: {connections} damaged connections, one with 256 MiB in a frame; peak memory grew by {growth} MiB"
    ));
    assert!(node.api.is_ready().await && !node.log().contains("panic"), "{}", node.plan.last_words(20));
    node.until("some connections got as far as the messages", async || !node.select("seq", "t").is_empty()).await;
    assert!(growth < 128);
}
