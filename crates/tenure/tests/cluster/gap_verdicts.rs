//! Tests when a gap starts, and how later evidence and an operator revise it.

use std::{thread, time::Duration};

use serde_json::{Value, json};
use tenure_testbed::upstream::Upstream;

use crate::support::node::{Node, flow, increasing, records};

/// How long a feed is silent before its flow notices a failure.
const SILENCE: Duration = Duration::from_secs(6);

fn document(source: Value) -> Value {
    flow(source, increasing(), json!({ "seq": "/seq" }))
}

fn history(node: &Node, id: &str) -> Value {
    serde_json::from_str(&node.cli(&format!("flow history {id} --output json")).1).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gap_starts_at_the_last_data_unless_the_upstream_has_closed_the_connection() {
    // Closing a socket that has unread input resets the connection. A flow sees that like a failed TCP keepalive.
    let ends_after_silence = |reads_hello: bool| {
        Upstream::start(move |mut client| {
            if client.number > 0 {
                return client.send(records(10..=12)).wait();
            }
            if reads_hello {
                client.line();
            }
            client.send(records(1..=3));
            thread::sleep(SILENCE);
        })
    };
    let [resuming, live, closed] = [false, false, true].map(ends_after_silence);
    let idle = Upstream::start(|mut client| client.send(records([client.number as u64 + 1])).wait());
    let mut flows = [
        ("resuming", document(resuming.tcp())),
        ("live", document(json!({ "tcp": { "address": live.address.to_string(), "hello": "GO\n" } }))),
        ("closed", document(closed.tcp())),
        ("idle", document(idle.tcp())),
    ];
    // The record is committed only when the flow gives up on its connection.
    flows[3].1["supervision"] = json!({ "reconnect": format!("{}s", SILENCE.as_secs()) });
    flows[3].1["sink"]["sqlite"]["linger"] = json!("1m");
    let node = Node::start().await;
    for (id, document) in &mut flows {
        document["id"] = json!(id);
        node.apply(document).await;
    }
    for (id, _) in flows {
        let starts = || node.select("unixepoch(started_at)", &format!("tenure_gaps WHERE flow = '{id}' ORDER BY 1"));
        node.until("the interruption is recorded", async || starts().len() > 1).await;
        let (view, is_closed) = (history(&node, id), id == "closed");
        let (gap, first_start) = (&view["gaps"][0], view["recorded_since_ms"].as_u64().expect("a time"));
        let worked = Duration::from_millis(gap["started_at_ms"].as_u64().expect("a time") - first_start);
        assert_eq!((worked > SILENCE / 2, &gap["is_start_exact"]), (is_closed, &json!(is_closed)), "{id}: {view}");
    }
}
