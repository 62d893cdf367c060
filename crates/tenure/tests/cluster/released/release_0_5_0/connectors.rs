//! A flow moves between nodes of both releases, so each release continues from what the other one has stored. A test
//! of a broker also covers a sink, so that every server is started only once.

use reqwest::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::{mongodb::MongoDb, mysql::MySqlFlavour};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpListener,
    time::timeout,
};

use super::{NEW, OLD, VERSION, mixed_cluster};
use crate::{
    brokers::Topic,
    sinks::{
        Destination, catch_up,
        s3_lake::{apply_lake_flows, assert_each_row_once},
    },
    support::{
        cluster::{Bed, TIMEOUT, figure, program, released, until},
        person::{command, move_to, says, write},
        upgraded::get,
    },
    verify_bed,
};

fn columns() -> Value {
    json!({ "seq": { "at": "/seq", "type": "bigint" }, "day": { "at": "/on", "type": "date", "date_order": "mdy" } })
}

/// Each holder stores nine records and rejects one. The older release then replays the rejected records of both.
async fn move_back_and_forth(feed: &Topic, sink: Value) {
    let mut bed = mixed_cluster().await;
    let document = json!({ "id": "f", "source": feed.source(&json!({})), "codec": { "ndjson": {} }, "sink": sink });
    write(&bed, "f.json", &document);
    says(&mut bed, "apply -f f.json", 0, "created");

    for (round, (holder, other)) in [("n1", NEW), ("n2", OLD), ("n1", NEW)].into_iter().enumerate() {
        move_to(&mut bed, "f", holder).await;
        let record =
            |n| json!({ "seq": round * 10 + n, "on": if n == 10 { "13/01/2026" } else { "01/01/2026" } }).to_string();
        feed.publish((1..=10).map(record));
        let (api, total) = (bed.fleet.api(other), format!("\"total\":{}", round + 1));
        until(&format!("{holder} has rejected its last record"), TIMEOUT, async || {
            api.call(Method::GET, "/v1/flows/f/rejected", None).await.is_ok_and(|page| page.contains(&total))
        })
        .await;
        until("the ledger has a closed gap for each move", TIMEOUT, async || {
            let history = get(api, "/v1/flows/f/gaps").await;
            let gaps = history["gaps"].as_array().expect("gaps");
            gaps.iter().filter(|gap| gap["kind"] == "planned" && !gap["ended_at"].is_null()).count() >= round
        })
        .await;
    }

    let corrected = document.to_string().replace("mdy", "dmy").parse().expect("JSON");
    bed.fleet.api(NEW).put(&corrected).await.expect("the document is accepted");
    let replay = command(&bed, NEW, "flow rejected f --replay").output().expect("the command runs");
    assert!(String::from_utf8_lossy(&replay.stdout).contains("3 replayed, 0 rejected again"), "{replay:?}");
    // The table has no column for offsets, so only the sequence is checked.
    says(&mut bed, "verify -f f.json --sequence seq", 0, "30 rows: incomplete check (1 unchecked item)");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_from_kafka_to_mariadb_can_move_between_old_and_new_nodes() {
    let destination = Destination::database(MySqlFlavour::MariaDb);
    move_back_and_forth(&Topic::kafka(), destination.sink(&columns())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_from_nats_to_s3_can_move_between_old_and_new_nodes() {
    let destination = Destination::bucket();
    move_back_and_forth(&Topic::nats(), destination.sink(&columns())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_from_mqtt_to_mongodb_can_move_between_old_and_new_nodes() {
    let server = MongoDb::replica_set();
    let mut fields = columns();
    fields["seq"] = json!("/seq");
    let sink = json!({ "url": { "value": server.url() + "/d" }, "collection": "trades", "fields": fields });
    move_back_and_forth(&Topic::mqtt(), json!({ "mongodb": sink })).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s3_flows_store_each_row_once_during_a_rolling_upgrade() {
    let Destination::Bucket(server, bucket) = &Destination::bucket() else { unreachable!() };
    let bed = &mut Bed::without_nodes(&[], &FeedPlan { rate: 200.0, ..FeedPlan::new(4) });
    for role in ["all", "worker"] {
        let node = bed.plan(role);
        bed.fleet.plan_mut(node).program = released(VERSION);
        bed.start(node).await;
    }
    apply_lake_flows(bed, server, bucket, &json!({})).await;
    for (node, signal) in [(1, Signal::KILL), (0, Signal::TERM)] {
        bed.even().await;
        catch_up(bed, None).await;
        bed.end(node, signal).await;
        bed.fleet.plan_mut(node).program = program();
        bed.start(node).await;
    }
    catch_up(bed, None).await;
    bed.server.stop_production();
    catch_up(bed, None).await;
    let rows = assert_each_row_once(bed, |sql| server.query(bucket, sql));
    figure(format!("an upgrade from {VERSION} under load: {rows} rows in S3, each once"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_node_resumes_a_flow_from_its_packed_position() {
    let (database, upstream) = (verify_bed::Db::new(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let _dead_holder = database.fill_packed().await;
    let mut flow = verify_bed::document("a", &verify_bed::Bed::sink(&database));
    flow["source"]["tcp"]["address"] = json!(upstream.local_addr().unwrap().to_string());
    let mut bed = Bed::without_nodes(&[], &FeedPlan::new(1));
    let node = bed.plan("all");
    bed.fleet.plan_mut(node).program = released(VERSION);
    bed.start(node).await;
    let body = Some(("application/x-ndjson", flow.to_string()));
    bed.fleet.api(node).call(Method::POST, "/v1/flows", body).await.unwrap();

    let (connection, _) = timeout(TIMEOUT, upstream.accept()).await.unwrap().unwrap();
    assert_eq!(BufReader::new(connection).lines().next_line().await.unwrap().as_deref(), Some("FROM 30"));
}
