//! Broker flows whose `http` sink sends one request for each record.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use serde_json::{Value, json};
use tenure_testbed::upstream::Upstream;

use super::{Topic, messages, reading, while_suspended};
use crate::support::receiver::{Accepted, receiver, sequence};

const ALL: [&str; 5] = ["1", "2", "3", "4", "5"];

fn forwarding(feed: &Topic, receiver: &Upstream) -> Value {
    let mut document = feed.flow(&json!({}));
    document["sink"] = json!({ "http": { "url": receiver.url("http"), "body": "record" } });
    document
}

for_brokers!(a_refused_record_is_retried_without_the_records_before_it: mqtt, nats);
async fn a_refused_record_is_retried_without_the_records_before_it(feed: &Topic) {
    let (receiver, accepted) = receiver(|number, _| if number == 3 { "400 Bad Request" } else { "200 OK" });
    let node = reading(&forwarding(feed, &receiver)).await;
    feed.publish([Vec::from_iter(messages(1..=5)).join("\n")]);
    assert_eq!(sequence(&node, &accepted, 5).await, ALL);
}

/// Starts a receiver that refuses the record `seq` for as long as the returned flag is set.
fn refusing(seq: u64) -> (Upstream, Accepted, Arc<AtomicBool>) {
    let is_down = Arc::new(AtomicBool::new(true));
    let (refuses, field) = (Arc::clone(&is_down), format!(":{seq}}}"));
    let (receiver, accepted) = receiver(move |_, body| {
        if body.contains(&field) && refuses.load(Ordering::Relaxed) { "503 Service Unavailable" } else { "200 OK" }
    });
    (receiver, accepted, is_down)
}

for_brokers!(a_flow_that_stops_within_a_batch_resumes_after_the_last_accepted_message: nats, kafka);
async fn a_flow_that_stops_within_a_batch_resumes_after_the_last_accepted_message(feed: &Topic) {
    let (receiver, accepted, is_down) = refusing(5);
    feed.publish(messages(1..=5));
    let node = reading(&forwarding(feed, &receiver)).await;
    node.until("record 5 is retried", async || receiver.requests().len() >= 6).await;
    while_suspended(&node, || is_down.store(false, Ordering::Relaxed));
    assert_eq!(sequence(&node, &accepted, 5).await, ALL);
}

for_brokers!(a_backlog_starts_with_small_batches_so_that_a_stop_repeats_little: mqtt);
async fn a_backlog_starts_with_small_batches_so_that_a_stop_repeats_little(feed: &Topic) {
    let (receiver, accepted, is_down) = refusing(100);
    let node = reading(&forwarding(feed, &receiver)).await;
    while_suspended(&node, || feed.publish(messages(1..=100)));
    sequence(&node, &accepted, 99).await;
    while_suspended(&node, || is_down.store(false, Ordering::Relaxed));
    node.until("the last record is accepted", async || accepted.lock().unwrap().concat().contains(":100}")).await;
    let resumed: u64 = sequence(&node, &accepted, 100).await[99].parse().unwrap();
    assert!(resumed > 32, "the flow resumed at record {resumed}");
}
