//! Catalogs and the commands for operators, with flows that read brokers.

use std::{
    net::TcpListener,
    process::{Command, Stdio},
};

use serde_json::json;

use super::{Topic, messages, reading, runs, stores, succeeds};
use crate::support::node::{Node, flow, program};

for_brokers!(a_catalog_runs_and_can_be_explained_tried_tailed_and_verified: mqtt, nats, kafka);
async fn a_catalog_runs_and_can_be_explained_tried_tailed_and_verified(feed: &Topic) {
    let mut columns = json!({ "seq": "/seq", "customer": { "meta": "topic", "level": 2 } });
    let (settings, row, promise) = match feed {
        Topic::Mqtt(broker) => (
            json!({ "url": "${server}", "topics": "${topic}", "version": "${more}" }),
            format!("{},feed/+,5", broker.url()),
            "at least once",
        ),
        Topic::Nats(server) => {
            columns["place"] = json!({ "meta": "offset" });
            (
                json!({ "url": "${server}", "stream": "${topic}", "subject": "${more}" }),
                format!("{},FEED,feed.*", server.url()),
                "exactly once",
            )
        }
        Topic::Kafka(cluster, topic) => {
            (columns["place"], columns["part"]) = (json!({ "meta": "offset" }), json!({ "meta": "partition" }));
            (
                json!({ "brokers": ["${server}"], "topic": "${topic}", "share": "${more}" }),
                format!("{},{topic},1/1", cluster.brokers()[0]),
                "exactly once",
            )
        }
    };
    let (node, mut template) = (Node::start().await, flow(feed.source(&settings), json!({}), columns));
    template["id"] = "${id}".into();
    node.write("rows.csv", format!("id,server,topic,more\nf,{row}\n"));
    node.write(
        "c.json",
        json!({ "catalog": "c", "from": { "file": { "path": "rows.csv" } }, "flow": template }).to_string(),
    );
    assert!(succeeds(&node, "explain -f c.json").contains(promise));
    succeeds(&node, "apply -f c.json");
    runs(&node).await;

    let mut last = 0;
    for line in ["try c.json --records 2 --timeout 60s", "flow tail f --records 2"] {
        let mut command = Command::new(program());
        command.args(line.split(' ')).env("TENURE_SERVER", node.plan.api.to_string()).current_dir(node.path(""));
        let mut child = command.stdout(Stdio::piped()).spawn().expect("the command starts");
        node.until(&format!("`{line}` has its records"), async || {
            last += 1;
            feed.publish(messages(last..=last));
            child.try_wait().expect("a status").is_some()
        })
        .await;
        let output = child.wait_with_output().expect("the output");
        let text = String::from_utf8_lossy(&output.stdout);
        println!("{text}");
        assert!(output.status.success() && text.contains("acme"), "{line}: {text}");
    }
    stores(&node, 1..=last).await;
    assert!(!node.log().contains("uses the flow's client ID"), "`tenure try` has not taken over the flow's session");
    // MQTT messages have no offsets to check.
    let summary = if matches!(feed, Topic::Mqtt(_)) { "rows: incomplete check" } else { "rows: no violations" };
    assert!(succeeds(&node, "verify -f c.json").contains(summary));
}

for_brokers!(the_latest_position_survives_a_crash_and_a_seek_changes_it: nats, kafka);
async fn the_latest_position_survives_a_crash_and_a_seek_changes_it(feed: &Topic) {
    feed.publish(messages(1..=5));
    let mut node = reading(&feed.flow(&json!({ "start": "latest" }))).await;
    node.signal(rustix::process::Signal::STOP);
    feed.publish(messages(6..=8));
    node.restart_as(program()).await;
    stores(&node, 6..=8).await;

    let (code, output) = node.cli("flow seek f yesterday --yes");
    assert!(code != 0 && output.contains("must be earliest, latest"), "{output}");
    let position = if feed.kind() == "nats" { "3" } else { "0:3" };
    succeeds(&node, &format!("flow seek f {position} --yes"));
    stores(&node, (6..=8).chain(4..=8)).await;
    succeeds(&node, &format!("flow seek f {position}000 --yes"));
    assert!(super::has_reason(&node, "position_lost").await.contains("3000"));
}

for_brokers!(lag_counts_the_messages_that_are_not_committed: mqtt, nats, kafka);
async fn lag_counts_the_messages_that_are_not_committed(feed: &Topic) {
    // MQTT can count only the messages that the flow has received.
    let count = if feed.kind() == "mqtt" { 20 } else { 30_000 };
    let receiver = TcpListener::bind("127.0.0.1:0").expect("a port for a receiver that never responds");
    let mut blocked = feed.flow(&json!({}));
    blocked["sink"] = json!({ "http": { "url": format!("http://{}/", receiver.local_addr().expect("an address")) } });
    let node = reading(&blocked).await;
    feed.publish(messages(1..=count));
    node.until("the lag is shown", async || {
        let metric = node.api.metric("tenure_source_lag_messages").await.ok().flatten();
        node.view().await["lag"] == count && metric == Some(count as f64)
    })
    .await;
    assert!(succeeds(&node, "flow show f").lines().any(|line| line.trim_start().starts_with("lag")));
    drop(receiver);
    node.apply(&feed.flow(&json!({}))).await;
    stores(&node, 1..=count).await;
    node.until("there is no lag", async || node.view().await["lag"] == 0).await;
}
