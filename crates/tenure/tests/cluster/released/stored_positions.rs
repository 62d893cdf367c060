//! This release resumes from the position that earlier releases stored for each broker.

use std::process::Command;

use tenure_testbed::{
    mosquitto::{Mosquitto, MosquittoOptions},
    nats::NatsServer,
};

use crate::{
    brokers::shared_kafka,
    support::{
        cluster::{TIMEOUT, until},
        recorded_flow::{RecordedFlow, records},
        upgraded::{NOW, THEN, WITH_CONNECTOR_FIXTURES, succeeds},
    },
};

async fn assert_continues(flow: &RecordedFlow) {
    flow.assert_continues(&[], |sql| flow.query_sqlite(sql)).await;
    let topics = flow.query_sqlite("SELECT group_concat(DISTINCT quote(topic)) FROM trades");
    assert_eq!(topics, "'feed'", "the replayed records keep their topic");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_mqtt_flow_of_an_earlier_version_resumes_its_session() {
    for version in WITH_CONNECTOR_FIXTURES {
        let (flow, broker) = (RecordedFlow::extract(version, "mqtt"), Mosquitto::start());
        let session = format!("-h 127.0.0.1 -p {} -V 5 -i tenure-f -c -x 3600 -q 1 -t feed -E", broker.port());
        assert!(Command::new("mosquitto_sub").args(session.split(' ')).status().expect("mosquitto_sub runs").success());
        broker.publish("feed", records(THEN + 1..=NOW));
        flow.set_address(&format!("127.0.0.1:{}", broker.port()));
        assert_continues(&flow).await;
    }
}

/// Only the stored position shows that the flow had a session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_mqtt_flow_of_an_earlier_version_reports_a_gap_if_the_broker_has_lost_the_session() {
    for version in WITH_CONNECTOR_FIXTURES {
        let (flow, broker) = (RecordedFlow::extract(version, "mqtt"), Mosquitto::start());
        flow.set_address(&format!("127.0.0.1:{}", broker.port()));
        let fleet = flow.start(&[]).await;
        let is_reported = async || fleet.api(0).flow("f").await.is_ok_and(|flow| flow["reason"]["code"] == "gap");
        until("the flow reports a gap", TIMEOUT, is_reported).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_mqtt_messages_in_a_spool_written_by_0_5_0_are_stored_with_their_topics() {
    let flow = RecordedFlow::extract("0.5.0", "mqtt_spool");
    let broker = Mosquitto::start_with(MosquittoOptions { settings: &["log_type all"], ..MosquittoOptions::default() });
    assert_eq!(flow.query_sqlite("SELECT count(*) || ' rows' FROM trades"), "20 rows");
    flow.set_address(&format!("127.0.0.1:{}", broker.port()));
    let fleet = flow.start_node(&[]).await;
    succeeds(&fleet, "apply -f flow.json");
    // The flow's state proves nothing, because it is `running` while it stores its backlog.
    until("the flow has subscribed", TIMEOUT, async || broker.log().contains("Sending SUBACK")).await;
    broker.publish("feed", records(THEN + 1..=NOW));
    flow.assert_backlog_is_stored().await;
    assert_eq!(flow.query_sqlite("SELECT group_concat(DISTINCT quote(topic)) FROM trades"), "'feed'");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_nats_flow_of_an_earlier_version_resumes_from_its_stored_sequence_number() {
    for version in WITH_CONNECTOR_FIXTURES {
        let (flow, server) = (RecordedFlow::extract(version, "nats"), NatsServer::start());
        server.restore(&flow.path("jetstream"));
        server.publish("feed", records(THEN + 1..=NOW));
        flow.set_address(&format!("127.0.0.1:{}", server.port()));
        assert_continues(&flow).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kafka_flow_of_an_earlier_version_resumes_from_the_offset_of_each_partition() {
    let (cluster, _) = shared_kafka();
    cluster.create_topic("feed", 2, &[]);
    cluster.publish("feed", 0, records(1..=20).chain(records(31..=50)));
    cluster.publish("feed", 1, records(21..=30).chain(records(51..=NOW)));
    for version in WITH_CONNECTOR_FIXTURES {
        let flow = RecordedFlow::extract(version, "kafka");
        // A client cannot choose the ID of a new topic.
        let (metadata, id) = (flow.read("partition.metadata"), cluster.topic_id("feed"));
        let recorded_id = metadata.split_whitespace().last().expect("the topic's ID");
        let update = format!("UPDATE tenure_flow_fence SET position = replace(position, '{recorded_id}', '{id}')");
        assert!(flow.query_sqlite(&format!("{update} RETURNING position")).contains(&id));
        flow.set_address(&cluster.brokers()[0]);
        assert_continues(&flow).await;
    }
}
