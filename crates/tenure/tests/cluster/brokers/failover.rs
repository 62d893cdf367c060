//! Kills, freezes and moves the holders of all three sources, and restarts their brokers, while messages are published.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::{kafka::KafkaCluster, size::size};

use super::{Topic, messages};
use crate::support::{
    cluster::{Bed, LONG_SESSIONS, TIMEOUT, figure, until},
    node::records,
    person::{move_to, says, write},
};

/// Publishes numbered messages to feeds until it is dropped.
struct Load {
    /// The last number that every broker has confirmed. Holding the lock pauses the load.
    published: Arc<Mutex<u64>>,
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Load {
    fn start(feeds: &Arc<Vec<Topic>>, burst: u64) -> Load {
        let (published, is_over) = (Arc::new(Mutex::new(0)), Arc::new(AtomicBool::new(false)));
        let (feeds, last, ends) = (Arc::clone(feeds), Arc::clone(&published), Arc::clone(&is_over));
        let thread = thread::spawn(move || {
            while !ends.load(Ordering::Relaxed) {
                // This pause sets the rate of the load.
                thread::sleep(Duration::from_millis(20));
                let mut last = last.lock().expect("no panic");
                feeds.iter().for_each(|feed| feed.publish(messages(*last + 1..=*last + burst)));
                *last += burst;
            }
        });
        Load { published, is_over, thread: Some(thread) }
    }

    fn published(&self) -> u64 {
        *self.published.lock().expect("no panic")
    }

    fn finish(mut self) -> u64 {
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.take().expect("a thread").join().expect("the brokers confirm every message");
        self.published()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

/// Applies a flow that writes to a table of its own name. The table has no unique key, so it would accept a duplicate.
fn apply(bed: &mut Bed, id: &str, source: &Value) {
    bed.postgres.sql(&bed.url, &format!("CREATE TABLE {id} (seq bigint); CREATE INDEX ON {id} (seq)"));
    let sink = json!({ "postgres": { "url": { "env": "PG_URL" }, "table": id, "columns": { "seq": "/seq" } } });
    write(bed, "flow.json", json!({ "id": id, "source": source, "codec": { "ndjson": {} }, "sink": sink }));
    says(bed, "apply -f flow.json", 0, "created");
}

fn number(bed: &Bed, query: &str) -> u64 {
    bed.postgres.sql(&bed.url, query).parse().unwrap_or_default()
}

async fn reaches(bed: &Bed, id: &str, seq: u64) {
    let query = format!("SELECT max(seq) FROM {id}");
    until(&format!("{id} has stored record {seq}"), TIMEOUT, || async { number(bed, &query) >= seq }).await;
}

/// Asserts that the records 1 to `last` are stored, and returns the number of repeated ones.
async fn repeats(bed: &Bed, id: &str, last: u64) -> u64 {
    reaches(bed, id, last).await;
    assert_eq!(number(bed, &format!("SELECT count(DISTINCT seq) FROM {id}")), last, "{id} has every record");
    number(bed, &format!("SELECT count(*) FROM {id}")) - last
}

async fn holder(bed: &mut Bed, id: &str) -> usize {
    let name = bed.even().await[id].node.clone().expect("a holder");
    bed.fleet.number(&name).expect("a node")
}

fn restart(feed: &Topic) {
    match feed {
        Topic::Mqtt(broker) => {
            broker.stop();
            broker.start_again();
        }
        Topic::Nats(server) => {
            server.stop();
            server.start_again();
        }
        Topic::Kafka(cluster, _) => {
            cluster.stop_broker(1);
            cluster.start_broker(1);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_message_is_lost_when_nodes_fail_or_brokers_restart() {
    let (faults, kafka) = (size(4, 50), KafkaCluster::start(1));
    kafka.create_topic("feed", 1, &[]);
    let feeds = Arc::new(vec![Topic::mqtt(), Topic::nats(), Topic::Kafka(Arc::new(kafka), "feed".into())]);
    // Two workers run the flows, and take turns to fail. Every fault therefore hits all three flows.
    let bed = &mut Bed::new(1, 1, &FeedPlan::new(1)).await;
    says(bed, "node cordon n1", 0, "");
    feeds.iter().for_each(|feed| apply(bed, feed.kind(), &feed.source(&json!({}))));
    let api = bed.api();
    let run_on = async |node: &str| {
        let runs = async |feed: &Topic| {
            api.flow(feed.kind()).await.is_ok_and(|it| it["state"] == "running" && it["node"] == node)
        };
        for feed in feeds.iter() {
            until(&format!("{} runs on {node}", feed.kind()), TIMEOUT, || runs(feed)).await;
        }
    };
    run_on("n2").await;
    bed.add("worker").await;
    let load = Load::start(&feeds, 20);
    let mut restarts = 0;
    for fault in 0..faults {
        let (victim, is_freeze) = (1 + fault % 2, fault % 3 == 1);
        let (name, other) = (bed.fleet.name(victim).to_owned(), bed.fleet.name(3 - victim).to_owned());
        move_to(bed, "mqtt nats kafka", &name).await;
        for feed in feeds.iter() {
            reaches(bed, feed.kind(), load.published() + 1).await;
        }
        if is_freeze { bed.fleet.freeze(victim) } else { bed.fleet.kill(victim) }.expect("the signal is sent");
        run_on(&other).await;
        if is_freeze {
            bed.fleet.thaw(victim).expect("the node continues");
        } else {
            bed.start(victim).await;
        }
        if fault % 16 == 2 {
            let _paused = load.published.lock().expect("no panic");
            feeds.iter().for_each(restart);
            restarts += 1;
        }
    }
    let last = load.finish();
    for id in feeds.iter().map(Topic::kind) {
        let repeated = repeats(bed, id, last).await;
        figure(format!(
            "{id}: {faults} kills and freezes, {restarts} broker restarts: {last} messages, none missing, {repeated} repeated"
        ));
        assert!(repeated == 0 || id == "mqtt" && repeated < last);
    }
    assert_eq!(number(bed, "SELECT count(*) FROM tenure_rejected"), 0, "no loss is reported");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handover_of_a_busy_mqtt_flow_stores_no_duplicates() {
    // An expired session would cause a failover, after which MQTT may repeat messages.
    let bed = &mut Bed::with_arguments(&["all", "worker"], LONG_SESSIONS, &FeedPlan::new(1)).await;
    let (feeds, moves) = (Arc::new(vec![Topic::mqtt()]), size(4, 20));
    let flows = [("v5", "5"), ("v311", "3.1.1")];
    flows.iter().for_each(|(id, version)| apply(bed, id, &feeds[0].source(&json!({ "version": version }))));
    let first = [holder(bed, "v5").await, holder(bed, "v311").await];
    let load = Load::start(&feeds, 20);
    for turn in 1..=moves {
        for ((id, _), first) in flows.iter().zip(first) {
            reaches(bed, id, number(bed, &format!("SELECT max(seq) FROM {id}")) + 100).await;
            let next = bed.fleet.name((first + turn) % 2).to_owned();
            move_to(bed, id, &next).await;
        }
    }
    let last = load.finish();
    for (id, version) in flows {
        assert_eq!(repeats(bed, id, last).await, 0, "version {version}");
        figure(format!("MQTT {version}: {moves} moves, {last} messages, each stored once"));
    }
}

for_brokers!(a_kill_within_a_message_wider_than_the_window_stores_its_records_once: mqtt, nats, kafka);
async fn a_kill_within_a_message_wider_than_the_window_stores_its_records_once(feed: &Topic) {
    const RECORDS: u64 = 20_000;
    let bed = &mut Bed::new(1, 0, &FeedPlan::new(1)).await;
    apply(bed, "wide", &feed.source(&json!({})));
    let lock = bed.database().await;
    let trigger = "CREATE FUNCTION wait_for_the_test() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NEW; END';
        CREATE TRIGGER near_the_end BEFORE INSERT ON wide FOR EACH ROW WHEN (NEW.seq = 19000)
            EXECUTE FUNCTION wait_for_the_test();
        SELECT pg_advisory_lock(1)";
    lock.batch_execute(trigger).await.expect("the lock is taken");
    bed.even().await;
    feed.publish([records(1..=RECORDS)]);
    let waiting = "FROM pg_locks WHERE locktype = 'advisory' AND objid = 1 AND NOT granted";
    until("the write is near its end", TIMEOUT, || async { number(bed, &format!("SELECT count(*) {waiting}")) > 0 })
        .await;
    bed.kill(0);
    // The server may already have received the commit. It would run it, and MQTT would then rightly repeat the message.
    bed.postgres.sql(&bed.url, &format!("SELECT pg_terminate_backend(pid, 60000) {waiting}"));
    drop(lock);
    assert_eq!(number(bed, "SELECT count(*) FROM wide"), 0, "no part of the message is committed");
    bed.start(0).await;
    feed.publish([records([RECORDS + 1])]);
    assert_eq!(repeats(bed, "wide", RECORDS + 1).await, 0);
}
