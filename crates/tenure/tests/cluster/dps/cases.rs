//! The ten synchronous push cases of the Data Plane Signaling test kit, plus checks that the kit leaves out: repeated
//! requests, invalid requests, and the delivered data.

use std::{cell::Cell, time::Duration};

use futures_util::future::join_all;
use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;

use crate::support::{
    cluster::{TIMEOUT, figure, until},
    plane::{ControlPlane, data_plane},
};

/// The cases of the Data Plane Signaling test kit. Each case has a name and a list of steps to run after the transfer
/// has started. A step is a request and the state expected after it. Every case runs once as a consumer and once as a
/// provider.
const CASES: [(&str, &[(&str, &str)]); 5] = [
    ("01-01", &[]),
    ("01-02", &[("terminate", "TERMINATED")]),
    ("02-01", &[("suspend", "SUSPENDED"), ("resume", "STARTED")]),
    ("02-02", &[("suspend", "SUSPENDED"), ("terminate", "TERMINATED")]),
    ("03-01", &[("completed", "COMPLETED")]),
];

/// Converts `message` to the field names used by release candidate number `candidate` of the protocol.
fn for_release_candidate(mut message: Value, candidate: usize) -> Value {
    let members = message.as_object_mut().unwrap();
    for (_, new, old) in
        [(4, "dataFlowId", "processId"), (3, "profile", "transferType")].into_iter().filter(|it| candidate < it.0)
    {
        let value = members.remove(new).unwrap();
        members.insert(old.to_owned(), value);
    }
    members
        .extend((candidate == 2).then(|| ("callbackAddress".to_owned(), json!("http://left-at-its-default.invalid"))));
    message
}

async fn case(plane: &ControlPlane, topic: &str, round: usize, provides: bool, (name, steps): (&str, &[(&str, &str)])) {
    let id = format!("DP_{}_PUSH_{name}-{round}", if provides { 'P' } else { 'C' });
    let (mut message, ends_itself) = (plane.start_message(&id, topic), provides && name == "03-01");
    let callback_path = format!("transfers/{id}/dataflow/completed");
    if ends_itself {
        message["profile"] = json!("count-push");
        plane.partner.state().statuses.insert(callback_path.clone(), vec![404]);
    } else if !provides {
        message["dataAddress"].take();
    }
    let (verb, state) = if provides { ("start", "STARTED") } else { ("prepare", "PREPARED") };
    let response = plane.ok(round, verb, &for_release_candidate(message, 2 + round % 3)).await;
    assert_eq!(
        (&response["state"], &response["dataFlowId"], response["dataAddress"].is_null()),
        (&json!(state), &json!(id), provides)
    );
    if ends_itself {
        let notifications = plane.partner.gets(&callback_path, 2).await;
        assert!(
            notifications[0].1 == notifications[1].1 && notifications[0].1.contains(r#""state":"COMPLETED""#),
            "{notifications:?}"
        );
        let numbers = plane.partner.numbers(&id);
        assert!((1..=500).all(|number| numbers.contains(&number)));
        return assert_eq!(plane.tell(round, &id, "status").await, "COMPLETED");
    }
    for (n, (verb, state)) in [(if provides { "status" } else { "started" }, "STARTED")].iter().chain(steps).enumerate()
    {
        assert_eq!(plane.tell(round + n, &id, verb).await, *state, "{id}");
        assert_eq!(plane.tell(round + n + 1, &id, "status").await, *state, "{id}");
    }
}

async fn all(plane: &ControlPlane, topic: &str, round: usize) -> usize {
    join_all([false, true].into_iter().flat_map(|provides| CASES.map(|it| case(plane, topic, round, provides, it))))
        .await
        .len()
}

#[tokio::test]
async fn push_passes_on_one_node_in_each_spelling() {
    let (bed, plane) = data_plane(&["all"], &FeedPlan::new(1), true).await;
    for round in 0..3 {
        figure(format!("one node, RC{}: {} passed", round + 2, all(&plane, bed.server.name(0), round).await));
    }
}

#[tokio::test]
async fn push_passes_on_three_nodes_of_which_one_is_killed_every_ten_seconds() {
    let (mut bed, plane) = data_plane(&["all"; 3], &FeedPlan::new(1), true).await;
    let (topic, is_over) = (bed.server.name(0).to_owned(), Cell::new(false));
    let kills = async {
        let mut turn =
            tokio::time::interval_at(tokio::time::Instant::now() + Duration::from_secs(1), Duration::from_secs(10));
        for node in 0..3 {
            turn.tick().await;
            bed.kill(node);
            bed.start(node).await;
        }
        is_over.set(true);
    };
    let rounds = async {
        let mut passed = Vec::new();
        while !is_over.get() {
            passed.push(all(&plane, &topic, passed.len()).await);
        }
        figure(format!("three nodes, each killed once: {} passed, {} times", passed[0], passed.len()));
    };
    tokio::join!(kills, rounds);
}

#[tokio::test]
async fn one_cluster_plays_both_sides_and_each_row_lands_once_though_nodes_die() {
    let (mut bed, plane) = data_plane(&["all", "worker", "worker"], &FeedPlan::new(6), true).await;
    let feeds = bed.server.names().map(str::to_owned).collect::<std::collections::BTreeSet<_>>();
    for feed in &feeds {
        let prepare = plane.start_message(&format!("in-{feed}"), "");
        let mut start = plane.start_message(&format!("out-{feed}"), feed);
        start["dataAddress"] = plane.ok(0, "prepare", &prepare).await["dataAddress"].take();
        assert_eq!(plane.ok(0, "prepare", &prepare).await["dataAddress"], start["dataAddress"]);
        plane.ok(0, "start", &start).await;
    }
    bed.even().await;
    until("rows", TIMEOUT, async || bed.rows().await.values().filter(|rows| **rows > 7).count() == 6).await;
    bed.kill(1);
    bed.kill(2);
    bed.even().await;
    let produced = bed.server.produced();
    until("more rows", TIMEOUT, async || bed.rows().await.iter().all(|(feed, rows)| *rows as u64 > produced[feed]))
        .await;
    bed.close(&feeds).await;
}

#[tokio::test]
async fn repeats_change_nothing_and_wrong_calls_are_named() {
    let (mut bed, plane) = data_plane(&["all"], &FeedPlan::new(1), true).await;
    let start = plane.start_message("t", bed.server.name(0));
    let with = |name: &str, value: Value| {
        let mut message = start.clone();
        message[name] = value;
        message
    };
    let first = plane.ok(0, "start", &start).await;
    assert_eq!(plane.partner.gets("t", 1).await[0].0["authorization"], "Bearer MARKER");
    assert!(!bed.api().flow("dps.t").await.unwrap().to_string().contains("MARKER"));
    assert_eq!(bed.api().tell("dps.t", "suspend").await.unwrap_err().code().unwrap(), "owned");
    assert_eq!(plane.ok(0, "start", &with("messageId", json!("after a crash"))).await["state"], "STARTED");
    plane.tell(0, "t", "suspend").await;
    plane.ok(0, "t/resume", &plane.start_message("moved", "")).await;
    plane.partner.gets("moved", 1).await;
    assert_eq!(plane.partner.numbers("moved")[0], plane.partner.numbers("t").len() as i64 + 1);
    plane.tell(0, "t", "terminate").await;
    bed.kill(0);
    bed.start(0).await;
    assert_eq!(plane.ok(0, "start", &start).await, first);
    for (path, message, status, words) in [
        ("start", with("datasetId", json!("other")), 409, "different content"),
        ("start", with("dataFlowId", json!(7)), 400, "dataFlowId must be a string"),
        ("start", json!([]), 400, "not a JSON object"),
        ("t/resume", json!({}), 409, "is TERMINATED"),
        ("u/status", json!({}), 404, "no transfer"),
        ("../../dataflows/t/status", json!({}), 404, "no such route"),
    ] {
        let response = plane.call(0, path, &message).await;
        assert!(response.0 == status && response.1.to_string().contains(words), "{path}: {response:?}");
    }
    plane.ok(0, "start", &with("dataFlowId", json!("urn:ä/ 1"))).await;
    assert_eq!(plane.tell(0, "urn:%C3%A4%2F%201", "terminate").await, "TERMINATED");
}
