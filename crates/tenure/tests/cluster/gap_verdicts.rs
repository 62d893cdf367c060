//! Tests when a gap starts, and how later evidence and an operator revise it.

use std::{thread, time::Duration};

use serde_json::{Value, json};
use tenure_testbed::{feed::RecordFeed, server::Postgres, upstream::Upstream};

use crate::support::{
    cluster::program,
    node::{Node, flow, increasing, records},
};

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

/// Waits until the flow reports this many missing records, or no problem at all.
async fn warns_of(node: &Node, missing: Option<u64>) {
    let expected = missing.map(|count| format!("{count} records went missing in the last 24 hours"));
    node.until(&format!("the flow's warning is {expected:?}"), async || {
        let view = node.view().await;
        view["state"] == "running" && view["reason"]["detail"].as_str() == expected.as_deref()
    })
    .await;
}

fn totals(node: &Node) -> Value {
    let all = history(node, "");
    json!([all["missing"], all["unknown_gaps"]])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewind_that_fetches_the_missing_records_settles_their_gap() {
    // The second case reconnects between the rewind and the gap.
    for (command, first) in [("flow restart f --from-start --yes", 1), ("flow seek f 1 --yes", 2)] {
        let upstream = Upstream::start(move |mut client| match (client.number, client.position()) {
            (0, _) => drop(client.send(records(1..=5))),
            (1, _) => client.send(records(8..=10)).wait(),
            (_, 1) => drop(client.send(records(first..=3))),
            (_, position) => client.send(records(position + 1..=12)).wait(),
        });
        let node = Node::running(&document(upstream.tcp())).await;
        warns_of(&node, Some(2)).await;
        assert_eq!(node.cli(command).0, 0);
        node.until("no gap has lost records", async || totals(&node) == json!([0, 0])).await;
        warns_of(&node, None).await;
        assert_eq!(node.select("count(DISTINCT seq)", "t"), ["12"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_flow_that_first_waits_for_a_privilege_has_no_unknown_gap() {
    let (postgres, feed) = (Postgres::start(), RecordFeed::resuming());
    let url = postgres.database();
    postgres.sql(&url, "CREATE ROLE writer LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC");
    let node = Node::start_with(&[("PG_URL", &url.replace("//postgres@", "//writer@"))], "").await;
    let mut document = document(feed.upstream.tcp());
    document["sink"] =
        json!({ "postgres": { "url": { "env": "PG_URL" }, "table": "t", "columns": { "seq": "/seq" } } });
    (0..3).for_each(|_| feed.send(json!({})));
    node.apply(&document).await;
    node.until("the flow waits", async || node.view().await["reason"]["code"] == "sink_refuses").await;
    postgres.sql(&url, "GRANT CREATE ON SCHEMA public TO writer");
    let has_ended = async || postgres.psql(&url, "SELECT position_after FROM tenure_gaps").is_ok_and(|it| it == "1");
    node.until("the flow has read its feed from the start", has_ended).await;
    node.until("no gap may have lost records", async || totals(&node) == json!([0, 0])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acknowledged_loss_causes_no_warning_after_a_restart_but_a_later_loss_does() {
    let upstream = Upstream::start(|mut client| match client.position() {
        0 => drop(client.send(records(1..=3))),
        3 => client.send(records(6..=8)).wait(),
        _ => client.send(records(14..=16)).wait(),
    });
    let mut document = document(upstream.tcp());
    document["labels"] = json!({ "customer": "acme" });
    let mut node = Node::running(&document).await;
    warns_of(&node, Some(2)).await;
    let (code, output) = node.cli("flow acknowledge f --note reported");
    assert_eq!((code, output.as_str()), (0, "f: acknowledged the missing records of 1 gap\n"));
    warns_of(&node, None).await;
    assert_eq!(node.cli("flow acknowledge f").1, "f has no loss to acknowledge\n");
    assert_eq!((totals(&node), upstream.connections()), (json!([2, 0]), 2));
    let (_, shown) = node.cli("flow show f");
    assert!(shown.lines().any(|line| line.contains("acknowledged") && line.contains("reported")), "{shown}");

    node.restart_as(program()).await;
    warns_of(&node, Some(5)).await;
    let (_, output) = node.cli("flow acknowledge -l customer=acme --output json");
    assert_eq!(serde_json::from_str::<Value>(&output).expect("JSON")["acknowledged_gaps"], 1, "{output}");
    warns_of(&node, None).await;
    assert_eq!(totals(&node), json!([7, 0]));
}
